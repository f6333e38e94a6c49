//! An end-to-end test: one device with a spool, and three sites, each with a machine, a sink and a database.
//!
//! The test runs in rounds called acts. In each act, processes are killed at random while the device writes. Then one
//! site stays offline until the cluster has compacted changes that the site lacks. The site returns while more
//! processes are killed. After each act, all databases must have the same rows. Each reading must appear exactly once,
//! in the order of the device's timestamps.
//!
//! `QUORATE_SEED` chooses the kills, and `QUORATE_ACTS` sets the number of acts. Timing is not reproduced.

use std::fmt::Write as _;
use std::time::Duration;

use quorate_harness::postgres::Postgres;
use quorate_harness::{Daemon, Fleet, stderr, wait_until};
use quorate_protocol::seeded::SeededRng;

use super::device::{Device, KEY};

const SITES: usize = 3;

/// The size limit of the store's history. It is large enough for all readings of one series of kills, so every change
/// reaches at least one database before it is compacted.
const HISTORY_BYTES: usize = 1 << 20;

/// The number of kills in one series. An act has three series.
const KILLS: usize = 10;

/// Payloads that PostgreSQL rejects as text or as `jsonb`, or that have a special meaning in SQL or COPY.
const HOSTILE: [&[u8]; 9] = [
    br#"{"text": "\u0000"}"#,
    br#"{"celsius": 1e1000000}"#,
    b"1e1000000",
    b"\xff\xfe no text",
    b"a\0b",
    br#""\ud83d""#,
    b"'); DROP TABLE changes; --",
    b"\\.",
    b"",
];

#[derive(Clone, Copy, Debug)]
enum Victim {
    Device,
    Machine(usize),
    Sink(usize),
    Database(usize),
}

struct Scene {
    random: SeededRng,
    /// All readings written so far: first those that the spool has made durable, then those that it may still lose.
    readings: Vec<Vec<u8>>,
    /// The number of readings that the spool was observed to have stored.
    durable: usize,
    /// The site that is currently kept offline.
    away: Option<usize>,
    device: Device,
    sinks: [Daemon; SITES],
    databases: Vec<Postgres>,
    fleet: Fleet,
}

#[test]
fn three_sites_have_each_reading_once_whatever_is_killed() {
    let number = |name| std::env::var(name).map_or(1, |text| text.parse::<u64>().unwrap());
    let seed = number("QUORATE_SEED");
    let acts = number("QUORATE_ACTS");
    eprintln!("QUORATE_SEED={seed} QUORATE_ACTS={acts} .ci/test sites::scene");
    let mut scene = Scene::start(seed);
    for act in 1..=acts {
        scene.kill_at_random();
        let site = scene.random.below(SITES as u64) as usize;
        scene.take_away(site);
        scene.kill_at_random();
        scene.push_out_of_history();
        let gaps = scene.sinks[site].log().matches("recorded a gap").count();
        scene.away = None;
        scene.kill_at_random();
        scene.settle();
        assert!(scene.sinks[site].log().matches("recorded a gap").count() > gaps);
        wait_until("the gaps are filled", || {
            scene.databases.iter().all(|database| database.query("SELECT * FROM gaps").is_empty())
        });
        scene.check();
        eprintln!("act {act}: all sites have all {} readings", scene.readings.len());
    }
}

impl Scene {
    fn start(seed: u64) -> Self {
        let starting = [(); SITES].map(|()| std::thread::spawn(Postgres::start));
        let databases = starting.map(|thread| thread.join().unwrap()).into();
        let fleet = Fleet::founded(SITES);
        let mut scene = Self {
            random: SeededRng::new(seed),
            readings: Vec::new(),
            durable: 0,
            away: None,
            device: start_device(&fleet),
            sinks: std::array::from_fn(|site| {
                Daemon::new(fleet.dir().join(format!("sink-{site}")))
            }),
            databases,
            fleet,
        };
        scene.write_some();
        scene.settle();
        // From here on, only the sinks' cursors keep the history.
        scene.fleet.run_ok(&["settings", "set", "history_bytes_min", "0B"]);
        scene.fleet.run_ok(&["settings", "set", "history_keep", "0ms"]);
        scene.fleet.run_ok(&["settings", "set", "history_bytes", &format!("{HISTORY_BYTES}B")]);
        scene
    }

    fn kill_at_random(&mut self) {
        for kill in 1..=KILLS {
            for victim in self.present() {
                if self.random.below(2) == 0 {
                    self.revive(victim);
                }
            }
            let victim = match self.random.below(4) {
                0 => Victim::Device,
                _ => *self.random.pick(&self.present()).unwrap(),
            };
            // Write readings just before the kill, so that some are in flight when the process dies.
            for _ in 0..=self.random.below(10) {
                self.write_some();
                std::thread::sleep(Duration::from_micros(self.random.below(8_000)));
            }
            self.kill(victim);
            // Let the cluster recover after every fourth kill. Otherwise most kills would hit a cluster that is still
            // unavailable.
            if kill % 4 == 0 {
                self.publish_all();
            }
        }
    }

    fn take_away(&mut self, site: usize) {
        eprintln!("site {site} goes away");
        self.settle();
        self.write_some();
        self.kill(Victim::Sink(site));
        self.kill(Victim::Database(site));
        self.kill(Victim::Machine(site));
        self.away = Some(site);
    }

    /// Writes large readings until the cluster has dropped changes that came after a site went away.
    fn push_out_of_history(&mut self) {
        self.settle();
        let at = self.databases[self.present_sites()[0]].query("SELECT revision - 1 FROM sink");
        for _ in 0..5 {
            self.write(format!("\"{}\"", "x".repeat(HISTORY_BYTES / 4)).into_bytes());
            self.settle();
        }
        wait_until("the history is dropped", || {
            stderr(&self.fleet.run(&["read", KEY, "--at", &at]))
                .contains("the oldest available revision")
        });
    }

    /// Starts all processes except those of the offline site, and waits until their databases have the spool's last
    /// position.
    fn settle(&mut self) {
        self.present().into_iter().for_each(|victim| self.revive(victim));
        self.publish_all();
        let position = self.fleet.run_ok(&["read", &format!("{KEY}.spool")]);
        let sql = format!(
            "SELECT count(*) FROM current WHERE key_text = '{KEY}.spool' AND value_text = '{}'",
            position.trim()
        );
        for site in self.present_sites() {
            wait_until(&format!("site {site} has caught up"), || {
                self.assert_sink_runs(site);
                self.databases[site].try_query(&sql).is_ok_and(|count| count == "1")
            });
        }
    }

    fn publish_all(&mut self) {
        let present = self.present().into_iter();
        present.for_each(|it| self.revive(it));
        self.device.wait_for(self.readings.len() as u64, 0);
        self.durable = self.readings.len();
    }

    fn check(&self) {
        // Large readings are compared by their length and their beginning.
        let value = "length(value) || ' ' || encode(substring(value FOR 64), 'hex')";
        let brief = |reading: &Vec<u8>| {
            let mut text = format!("{} ", reading.len());
            reading.iter().take(64).for_each(|byte| write!(text, "{byte:02x}").unwrap());
            text
        };
        let expected: Vec<_> = self.readings.iter().map(brief).collect();
        let sql = format!("SELECT {value} FROM readings ORDER BY device_time");
        for (site, database) in self.databases.iter().enumerate() {
            let found = database.query(&sql);
            let found: Vec<_> = found.lines().collect();
            for (index, expected) in expected.iter().enumerate() {
                assert_eq!(found.get(index), Some(&&**expected), "site {site}, row {index}");
            }
            assert_eq!(found.len(), expected.len(), "site {site}");
            for table in ["changes", "current"] {
                let sql = format!("SELECT md5(row::text) FROM {table} AS row ORDER BY 1");
                let is_same = database.query(&sql) == self.databases[0].query(&sql);
                assert!(is_same, "sites 0 and {site} differ in {table}");
            }
        }
    }

    fn write_some(&mut self) {
        for _ in 0..=self.random.below(4) {
            let reading = match self.random.below(5) {
                0 => self.random.pick(&HOSTILE).unwrap().to_vec(),
                _ => format!(r#"{{"number": {}}}"#, self.readings.len()).into_bytes(),
            };
            self.write(reading);
        }
    }

    fn write(&mut self, reading: Vec<u8>) {
        self.device.write([reading.as_slice(), b"\n"].concat());
        self.readings.push(reading);
    }

    fn present_sites(&self) -> Vec<usize> {
        (0..SITES).filter(|site| Some(*site) != self.away).collect()
    }

    /// The processes of the sites that are not away.
    fn present(&self) -> Vec<Victim> {
        let sites = self.present_sites().into_iter();
        sites.flat_map(|it| [Victim::Machine(it), Victim::Database(it), Victim::Sink(it)]).collect()
    }

    /// Kills a process if it is running. The device is restarted immediately.
    fn kill(&mut self, victim: Victim) {
        eprintln!("killing {victim:?} after {} readings", self.readings.len());
        match victim {
            Victim::Device => {
                self.device.kill();
                let kept = self.device.status()["read"].as_u64().unwrap() as usize;
                assert!((self.durable..=self.readings.len()).contains(&kept), "{kept} are kept");
                self.durable = kept;
                self.device = start_device(&self.fleet);
                // Write the readings that were still in the pipe again.
                self.readings.split_off(kept).into_iter().for_each(|reading| self.write(reading));
            }
            Victim::Machine(site) if !self.fleet.has_ended(site) => self.fleet.kill(site),
            Victim::Database(site) if self.databases[site].is_running() => {
                self.databases[site].kill();
            }
            Victim::Sink(site) if self.sinks[site].is_started() => {
                self.assert_sink_runs(site);
                self.sinks[site].kill();
            }
            _ => {}
        }
    }

    /// Restarts a process unless it is running.
    fn revive(&mut self, victim: Victim) {
        match victim {
            Victim::Machine(site) if self.fleet.has_ended(site) => {
                self.fleet.start(site, SITES, &[]);
            }
            Victim::Database(site) if !self.databases[site].is_running() => {
                self.databases[site].restart();
            }
            Victim::Sink(site) if !self.sinks[site].is_started() => {
                let url = self.databases[site].url();
                let mut sink =
                    self.fleet.command(&["sink", "postgres", &url, "--prefix", "boiler/"]);
                for sibling in (0..SITES).filter(|other| *other != site) {
                    sink.args(["--fill-from", &self.databases[sibling].url()]);
                }
                self.sinks[site].start(&mut sink);
            }
            _ => {}
        }
    }

    #[track_caller]
    fn assert_sink_runs(&mut self, site: usize) {
        let ended = self.sinks[site].process_mut().exit();
        assert_eq!(ended, None, "the sink of site {site} has ended by itself");
    }
}

/// Starts the device, with a timeout so short that some batches get no response.
fn start_device(fleet: &Fleet) -> Device {
    let args = ["spool", KEY, "--dir", "spool", "--offline-after", "200ms", "--timeout", "500ms"];
    Device::spawn(fleet, "spool", fleet.command(&args))
}
