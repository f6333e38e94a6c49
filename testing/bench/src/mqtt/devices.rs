//! Benchmarks with many mostly idle devices. Each has a persistent session, a subscription and a will.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use quorate_admin::{Access, Operator};
use quorate_client::router::ChangeOptions;
use quorate_client::router::command::Range;
use quorate_protocol::access::{AccessChange, Grant, Name, Password, ROOT};
use quorate_transport::password::{PasswordKey, generate};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::brokers::start_quorate;
use super::client::{Client, Hello};
use crate::processes::Processes;
use crate::store::Store;
use crate::stores::quorate::Quorate;
use crate::testbed::Testbed;

/// The maximum number of devices that connect concurrently during setup.
const CONNECTING_MAX: usize = 200;

/// The time to wait before a cluster counts as idle.
const REST: Duration = Duration::from_secs(3);

/// The delay before a device retries a failed connection attempt.
const RETRY: Duration = Duration::from_millis(100);

const TIMEOUT: Duration = Duration::from_secs(120);

/// Prints the processor time and memory use of a cluster with zero, one and `many` idle devices. All devices connect to
/// the same machine.
pub(super) async fn idle(testbed: &Testbed, many: usize, window: Duration) -> Result<()> {
    let (mut store, addresses) = start_quorate(testbed).await?;
    println!("| idle devices | % of a core, each machine | resident MB, largest machine |");
    println!("| ---: | --- | ---: |");
    let mut clients = Vec::new();
    for count in [0, 1, many] {
        clients.extend(connect_all(&addresses[0], (clients.len()..count).map(hello)).await?);
        sleep(REST).await;
        let busy = busy_percent(store.processes(), window).await;
        store.processes().check()?;
        let megabytes = store.processes().resident().largest_kb as f64 * 1_024.0 / 1e6;
        println!("| {count} | {busy:.1?} | {megabytes:.0} |");
    }
    // Check that the connections are still open, because closed connections would cost nothing.
    for (_, client) in clients.iter_mut().step_by(100) {
        client.publish("alive", b"yes").await?;
    }
    println!();
    Ok(())
}

async fn busy_percent(processes: &Processes, window: Duration) -> Vec<f64> {
    let before = processes.cpu_of_each();
    sleep(window).await;
    let times = processes.cpu_of_each().into_iter().zip(before);
    times.map(|(after, before)| 100.0 * (after - before).div_duration_f64(window)).collect()
}

/// Kills the coordinator, to which all devices are connected. Prints how long they take to log in at another machine
/// and publish.
pub(super) async fn failover(testbed: &Testbed, count: usize) -> Result<()> {
    let (mut store, mut addresses) = start_quorate(testbed).await?;
    let with_password =
        |number| Hello { password: Some(generate(number as u128)), ..hello(number) };
    let hellos: Vec<_> = (0..count).map(with_password).collect();
    let victim = store.leader().await?;
    add_users(&store, &hellos).await?;
    let clients = connect_all(&addresses.remove(victim), hellos.into_iter()).await?;
    sleep(REST).await;

    let mut tasks = JoinSet::new();
    for (number, (hello, client)) in clients.into_iter().enumerate() {
        let mut others = addresses.clone();
        others.rotate_left(number % addresses.len());
        tasks.spawn_local(come_back(client, hello, others));
    }
    let killed_at = Instant::now();
    store.processes().kill(victim)?;
    let mut back = timeout(TIMEOUT, tasks.join_all()).await.context("not all devices are back")?;
    back.sort();
    let after = |at: usize| back[at].duration_since(killed_at).as_secs_f64();
    println!(
        "{count} devices of a killed machine publish again: the first after {:.2} s, half after \
         {:.2} s, all after {:.2} s",
        after(0),
        after(count / 2),
        after(count - 1),
    );
    Ok(())
}

/// Reconnects a device after its connection closes. Returns the time at which another machine acknowledged its first
/// message.
async fn come_back(mut old: Client, hello: Hello, addresses: Vec<String>) -> Instant {
    while old.read().await.is_ok() {}
    drop(old);
    let topic = format!("{}/status", hello.id);
    let mut addresses = addresses.iter().cycle();
    loop {
        let address = addresses.next().expect("a cycle has no end");
        if let Ok(mut client) = Client::connect(address, &hello).await
            && client.publish(&topic, b"online").await.is_ok()
        {
            // Keep the device connected, so that the broker does not spend time publishing its will.
            tokio::task::spawn_local(async move { while client.read().await.is_ok() {} });
            return Instant::now();
        }
        sleep(RETRY).await;
    }
}

fn hello(number: usize) -> Hello {
    let id = format!("device-{number}");
    Hello { will: Some(format!("{id}/status")), id, is_persistent: true, password: None }
}

async fn connect_all(
    address: &str,
    hellos: impl Iterator<Item = Hello>,
) -> Result<Vec<(Hello, Client)>> {
    let mut connecting = JoinSet::<Result<_>>::new();
    let mut clients = Vec::new();
    for hello in hellos {
        if connecting.len() >= CONNECTING_MAX {
            clients.push(connecting.join_next().await.expect("there are some")??);
        }
        let address = address.to_owned();
        connecting.spawn_local(async move {
            let mut client = Client::connect(&address, &hello).await?;
            client.subscribe(&format!("{}/set", hello.id)).await?;
            Ok((hello, client))
        });
    }
    for connected in connecting.join_all().await {
        clients.push(connected?);
    }
    Ok(clients)
}

/// Creates a user for each device with permissions for its own topics, and enables access control.
async fn add_users(store: &Quorate, hellos: &[Hello]) -> Result<()> {
    let name = |text: &str| text.parse::<Name>().map_err(|why| anyhow!(why));
    let client = store.connect().await?;
    let salt = Operator::new(client.router()).status(TIMEOUT).await.server?.1.cluster;
    let role = name("devices")?;
    let keys = Range::prefix(&"mqtt/{user}/".into());
    let mut changes = vec![
        AccessChange::AddUser { user: name(ROOT)?, password: None },
        AccessChange::AddRole { role: role.clone() },
        AccessChange::Allow { role: role.clone(), grant: Grant { keys, read: true, write: true } },
    ];
    for Hello { id, password, .. } in hellos {
        let hash = |password: &String| PasswordKey::derive(salt, id, password).hash();
        let password = password.as_ref().map(|password| Password { salt, hash: hash(password) });
        changes.push(AccessChange::AddUser { user: name(id)?, password });
        changes.push(AccessChange::SetRole { user: name(id)?, role: role.clone(), has: true });
    }
    changes.push(AccessChange::Switch { on: true });
    Ok(Access::new(client.router()).change(changes, ChangeOptions::default()).await?)
}
