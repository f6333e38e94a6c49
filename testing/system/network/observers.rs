//! Observers at the end of a slow link.

use std::time::{Duration, Instant};

use quorate_client::Client;
use quorate_client::router::command::Txn;
use quorate_client::router::{ChangeOptions, Level, QueryResult, ReadOptions};
use quorate_harness::within;

use super::address::{HUB, Host};
use super::cluster::HEAL_TIMEOUT;
use super::proxy::Faults;
use super::scene::Scene;

/// Hosts that no node of this scenario uses.
const NEAR: Host = Host(15);
const FAR: Host = Host(16);

/// The delay in each direction between the far observer and the cluster.
const DELAY: Duration = Duration::from_millis(100);

const READS: usize = 500;

async fn read(client: &Client, level: Level) -> QueryResult {
    client
        .router()
        .query(Txn::get("site"), ReadOptions::default().level(level).timeout(HEAL_TIMEOUT))
        .await
        .unwrap()
}

async fn timed_read(client: &Client, level: Level) -> Duration {
    let begun = Instant::now();
    read(client, level).await;
    begun.elapsed()
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times[times.len() / 2]
}

/// Waits until a stale read has this value, and an age in this range. Returns the age.
async fn wait_for(client: &Client, value: &str, age_ms: impl std::ops::RangeBounds<u64>) -> u64 {
    within(HEAL_TIMEOUT, &format!("the observer has '{value}'"), async || {
        let found = read(client, Level::Stale).await;
        let age = found.heard_ms_ago.filter(|age| age_ms.contains(age));
        age.filter(|_| found.value() == Some(&value.into())).ok_or_else(|| format!("{found:?}"))
    })
    .await
}

pub(crate) async fn stale_reads_stay_fast_behind_a_slow_link_and_a_cut_one(scene: &mut Scene) {
    let cluster = &scene.cluster;
    let network = &scene.cluster.network;
    let set_links = |host: Host, faults: Faults| {
        for other in cluster.all() {
            network.proxy().set(host, other, faults);
            network.proxy().set(other, host, faults);
        }
    };
    let slow = Faults { delay_ms: DELAY.as_millis() as u64, ..Faults::default() };
    let dead = Faults { is_dead: true, ..Faults::default() };

    // From now on, no client reaches the cluster.
    set_links(HUB, dead);
    set_links(FAR, slow);
    let _observers = [cluster.observe(NEAR).await, cluster.observe(FAR).await];
    let near = Client::connect([NEAR.address()]).await.unwrap();
    let far = Client::connect([FAR.address()]).await.unwrap();
    far.router()
        .txn_with(Txn::put("site", "slow"), ChangeOptions::default().timeout(HEAL_TIMEOUT))
        .await
        .unwrap();
    wait_for(&near, "slow", ..1_000).await;
    let age = wait_for(&far, "slow", ..1_000).await;

    // Alternate between the observers, so that both see the same load on the machine.
    let mut near_times = Vec::new();
    let mut far_times = Vec::new();
    let mut majority_times = Vec::new();
    for _ in 0..READS {
        near_times.push(timed_read(&near, Level::Stale).await);
        far_times.push(timed_read(&far, Level::Stale).await);
    }
    for _ in 0..3 {
        majority_times.push(timed_read(&far, Level::Linearizable).await);
    }
    let [near_time, far_time, majority_time] = [near_times, far_times, majority_times].map(median);
    eprintln!(
        "  median stale read: {near_time:.2?} near, {far_time:.2?} far, where it is {age} ms old and \
         a majority read takes {majority_time:.0?}"
    );
    assert!(majority_time >= 2 * DELAY, "the link is not slow");
    assert!(far_time < 3 * near_time + DELAY / 20);

    set_links(FAR, dead);
    near.write("site", "cut").await.unwrap();
    let mut ages = vec![wait_for(&far, "slow", ..).await];
    for least in [2_000, 6_000] {
        ages.push(wait_for(&far, "slow", least..).await);
    }
    let mut cut_times = Vec::new();
    for _ in 0..READS {
        cut_times.push(timed_read(&far, Level::Stale).await);
    }
    let cut_time = median(cut_times);
    assert!(cut_time < DELAY / 2);
    let briefly = ReadOptions::default().timeout(Duration::from_millis(300));
    far.router()
        .query(Txn::get("site"), briefly)
        .await
        .expect_err("it cannot know what the majority has");

    set_links(FAR, slow);
    let repaired = Instant::now();
    wait_for(&far, "cut", ..1_000).await;
    let took = repaired.elapsed();
    eprintln!(
        "  cut off: {cut_time:.2?}, with ages of {ages:?} ms; current {took:.1?} after the repair"
    );
    assert_eq!(read(&far, Level::Linearizable).await.value(), Some(&"cut".into()));
}
