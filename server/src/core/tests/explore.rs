//! Random scripts: no order of events may break an invariant.
//!
//! `SEED=n cargo test -p quorate-server explore` runs only that seed, and prints its script if it fails.

use quorate_protocol::view::View;

use super::*;

/// The number of seeds in each of the two tests, which run in parallel.
const SEEDS: u64 = 200;
const STEPS: usize = 400;

/// Returns a random command, which refers to nodes and epochs from the durable state.
fn command(runner: &Runner, rng: &mut SeededRng) -> String {
    let state = &runner.durable;
    let nodes: Vec<NodeId> = state.directory.keys().copied().collect();
    let node = rng.pick(&nodes).copied().unwrap_or(NodeId(1));
    let some: Vec<NodeId> = nodes.into_iter().filter(|_| rng.below(2) == 0).collect();
    let list: String = some.iter().map(|node| format!(" {node}")).collect();
    // Not every caller has heard of the newest epoch.
    let active = state.active.as_ref().filter(|_| rng.below(2) == 0);
    let Promise { epoch, coordinator } = active.map_or(state.newest, View::promise);
    let process = rng.below(40);
    let is_rare = rng.below(4) == 0;
    match rng.below(20) {
        0..=2 if let Some((Ticket(ticket), _)) = rng.pick(&runner.issued) => {
            format!("persisted {ticket}")
        }
        3 | 4 => format!("wait {}", one_of(rng, "10|100|600|2000")),
        // Some answers are late.
        5 if is_rare => format!("answer{list} survey={}", runner.survey.0.saturating_sub(1)),
        6 if is_rare => {
            format!("answer {node} {}", one_of(rng, "marked=|leaving=|unregistered=|disk=z"))
        }
        5..=7 => {
            format!("answer{list} promised={} ", state.newest)
        }
        8 => format!("{}{list}", one_of(rng, "no_listener|timeout")),
        9 => format!("accept {epoch}"),
        10 => format!("refuse {epoch} {}", one_of(rng, "no_listener|timeout|stopping")),
        // A disk that is already known registers as if it had forgotten its node id and its data.
        11 if is_rare || state.directory.len() < 4 => {
            format!("register {} process={process}", one_of(rng, "a|b|c|d|e|f|g"))
        }
        12 if let Some(known) = state.directory.get(&node) => {
            let disk_id = char::from(u8::try_from(known.disk_id.0).unwrap());
            let floor = known.floor;
            let flag = if is_rare { one_of(rng, "marked=|gone=") } else { "" };
            let process = format!("process={process} {flag}");
            format!("register {disk_id} as={node} position={floor} {process}")
        }
        13 if rng.below(8) == 0 => "restart".to_owned(),
        13 if rng.below(10) == 0 => format!("remove {node}"),
        14 => format!("propose {epoch} {coordinator} {coordinator}{list}"),
        15 => {
            let reporters = some.iter().chain([&node]);
            reporters.map(|reporter| format!("report {epoch} {reporter} {node}\n")).collect()
        }
        16 => {
            let floor = EntryId::new(epoch.0, runner.now.0);
            format!("live {epoch} {coordinator} {coordinator}={floor} {node}={floor}")
        }
        17 if is_rare => format!("resign {epoch} {coordinator} {}", one_of(rng, "|leaving=")),
        18 => format!("progress {epoch} {coordinator}"),
        19 if is_rare => "status".to_owned(),
        _ => format!("activate {epoch} {coordinator}"),
    }
}

fn one_of<'a>(rng: &mut SeededRng, words: &'a str) -> &'a str {
    let words: Vec<_> = words.split('|').collect();
    rng.pick(&words).copied().unwrap_or_default()
}

#[test]
fn no_order_of_events_breaks_a_promise() {
    explore(0);
}

#[test]
fn no_order_of_events_breaks_a_promise_with_further_seeds() {
    explore(SEEDS);
}

fn explore(first: u64) {
    let alone = std::env::var("SEED").ok().map(|seed| seed.parse::<u64>().unwrap());
    let mut activated = BTreeSet::new();
    for seed in alone.map_or(first..first + SEEDS, |seed| seed..seed + 1) {
        println!("SEED={seed}");
        let mut runner = Runner::new();
        let mut rng = SeededRng::new(seed);
        for _ in 0..STEPS {
            runner.hold = true;
            // After a pause of the server, several timeouts may have expired at once.
            runner.now = runner.now + Millis(if rng.below(50) == 0 { 2_000 } else { 0 });
            let line = command(&runner, &mut rng);
            if alone.is_some() {
                println!("{line}");
            }
            let output = goldenscript::generate(&mut runner, &format!("{line}\n---\n")).unwrap();
            assert!(
                !output.contains("stop: another process reported"),
                "nothing was lost: {output}"
            );
            activated.extend(runner.durable.active.as_ref().map(|view| (seed, view.epoch)));
        }
    }
    let count = activated.len() as u64;
    assert!(alone.is_some() || count > 2 * SEEDS, "the exploration got nowhere: {count}");
}
