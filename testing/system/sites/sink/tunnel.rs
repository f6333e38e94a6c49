//! A spool and a sink that reach their cluster through one forwarded port.

use quorate_harness::{Outside, Process, succeeds};

use super::site::{PREFIX, Site};

#[test]
fn a_reading_passes_a_spool_and_a_sink_behind_a_tunnel() {
    let site = Site::start();
    let mut outside = Outside::create();
    let tunnel = outside.forward(&site.fleet.addresses[0]);
    let url = site.postgres.url();
    let database = url.split(['@', '/']).find(|part| part.starts_with("127.")).unwrap();
    let url = url.replace(database, &outside.forward(database));
    let input = site.fleet.dir().join("input");
    std::fs::write(&input, "21.5\n").unwrap();

    let mut sink = site.sink(&url, &[]);
    let mut spool = site.fleet.command(&[
        "spool",
        &format!("{PREFIX}boiler"),
        "--dir",
        "spool",
        "--wait",
        "1m",
    ]);
    spool.stdin(std::fs::File::open(input).unwrap());
    outside.run(|| {
        let _sink = Process::spawn(sink.env("QUORATE_SERVER", &tunnel));
        succeeds(spool.env("QUORATE_SERVER", &tunnel));
    });
    let values = site.postgres.query("SELECT value_text FROM readings");
    assert_eq!(values, "21.5");
}
