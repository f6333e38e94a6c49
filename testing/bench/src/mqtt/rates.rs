//! Measures the throughput and latency of QoS 1 messages from publishers to subscribers.
//!
//! A message counts as in flight until it is both acknowledged *and* delivered, so a broker gains nothing by
//! acknowledging early. Each message has one subscriber.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, BufMut};
use hdrhistogram::Histogram;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::brokers::Broker;
use super::client::{Client, Hello, Packet};
use crate::load::Times;

const PAYLOAD_BYTES: usize = 256;

#[derive(Clone, Copy, Debug)]
struct Row {
    publishers: usize,
    window: u64,
    subscribers: usize,
    is_persistent: bool,
}

const MANY: Row = Row { publishers: 64, window: 16, subscribers: 8, is_persistent: false };
const ONE: Row = Row { publishers: 1, window: 1, subscribers: 1, is_persistent: false };
const ROWS: [Row; 4] =
    [MANY, Row { is_persistent: true, ..MANY }, ONE, Row { is_persistent: true, ..ONE }];

/// The metrics recorded in each measurement.
const FIGURES: [&str; 4] =
    ["messages per second", "median, ms", "p99, ms", "processor time per message, us"];
type Figures = [f64; FIGURES.len()];

/// The state shared by the clients of one measurement.
struct Traffic {
    began: Instant,
    /// For each publisher, the number of delivered messages and a notifier that wakes it after a delivery.
    delivered: Vec<(Cell<u64>, Notify)>,
    /// The time from publishing to delivery.
    latencies_us: RefCell<Histogram<u64>>,
}

/// Prints each broker's median over the rounds. Also prints the first broker's results relative to the other brokers,
/// with each ratio computed within one round.
pub(super) async fn measure(brokers: &mut [Broker; 3], rounds: u32, times: Times) -> Result<()> {
    let [ours, second, third] = brokers.each_ref().map(|broker| broker.name);
    println!("| | {ours} | {second} | {third} | against {second} | against {third} |");
    println!("| --- | ---: | ---: | ---: | ---: | ---: |");
    for (number, row) in ROWS.into_iter().enumerate() {
        let mut turns = Vec::new();
        for round in 0..rounds {
            let mut figures = Vec::new();
            for broker in &mut *brokers {
                let turn = turn(broker, row, &format!("turn-{number}-{round}"), times).await;
                figures.push(turn.with_context(|| format!("{}, {row:?}", broker.name))?);
            }
            turns.push(figures);
        }
        let sessions = if row.is_persistent { "persistent" } else { "clean" };
        for (at, name) in FIGURES.iter().enumerate() {
            print!("| {} x {}, {sessions}: {name} |", row.publishers, row.window);
            for broker in 0..3 {
                let [_, median, _] = spread(turns.iter().map(|turn| turn[broker][at]));
                print!(" {median:.*} |", if median < 100.0 { 2 } else { 0 });
            }
            for other in 1..3 {
                let ratios = turns.iter().map(|turn| turn[0][at] / turn[other][at]);
                let [least, median, most] = spread(ratios);
                print!(" {median:.2} ({least:.2} to {most:.2}) |");
            }
            println!();
        }
    }
    println!();
    Ok(())
}

/// Returns the minimum, median and maximum.
fn spread(figures: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut sorted: Vec<_> = figures.collect();
    sorted.sort_by(f64::total_cmp);
    [sorted[0], sorted[sorted.len() / 2], sorted[sorted.len() - 1]]
}

async fn turn(broker: &mut Broker, row: Row, name: &str, times: Times) -> Result<Figures> {
    let traffic = Rc::new(Traffic {
        began: Instant::now(),
        delivered: (0..row.publishers).map(|_| Default::default()).collect(),
        latencies_us: RefCell::new(Histogram::new(3)?),
    });
    let hello = |number: usize| Hello {
        id: format!("{name}-{number}"),
        is_persistent: row.is_persistent,
        ..Hello::default()
    };
    let clients = row.publishers + row.subscribers;
    let mut connected = Vec::new();
    for number in 0..clients {
        let mut client = Client::connect(broker.address(number), &hello(number)).await?;
        if let Some(group) = number.checked_sub(row.publishers) {
            client.subscribe(&format!("{name}/{group}/+")).await?;
        }
        connected.push(client);
    }
    // NATS propagates a subscription to its other servers only after acknowledging it.
    sleep(times.warm).await;
    let mut tasks = JoinSet::new();
    for (number, client) in connected.into_iter().enumerate() {
        if number < row.publishers {
            let topic = format!("{name}/{}/{number}", number % row.subscribers);
            tasks.spawn_local(publish(client, number, topic, row.window, traffic.clone()));
        } else {
            tasks.spawn_local(receive(client, traffic.clone()));
        }
    }

    sleep(times.warm).await;
    traffic.latencies_us.borrow_mut().reset();
    let began = Instant::now();
    let cpu = broker.processes.cpu();
    let before = traffic.delivered_counts();
    sleep(times.window).await;
    let stalled = before.iter().zip(traffic.delivered_counts()).filter(|(old, new)| *old == new);
    let stalled = stalled.count();
    ensure!(stalled == 0, "no message of {stalled} publishers was delivered");
    let latencies_us = traffic.latencies_us.borrow().clone();
    let took = began.elapsed();
    let cpu = broker.processes.cpu() - cpu;
    if let Some(ended) = tasks.try_join_next() {
        ended??;
    }
    tasks.shutdown().await;
    // Remove each persistent session by connecting with a clean session. Leftover sessions would slow down later
    // measurements.
    for number in (0..clients).filter(|_| row.is_persistent) {
        let clean = Hello { is_persistent: false, ..hello(number) };
        Client::connect(broker.address(number), &clean).await?.disconnect().await?;
    }
    broker.processes.check()?;
    let messages = latencies_us.len() as f64;
    let ms = |quantile| latencies_us.value_at_quantile(quantile) as f64 / 1e3;
    Ok([messages / took.as_secs_f64(), ms(0.5), ms(0.99), cpu.as_secs_f64() * 1e6 / messages])
}

async fn publish(
    mut client: Client,
    number: usize,
    topic: String,
    window: u64,
    traffic: Rc<Traffic>,
) -> Result<()> {
    let (delivered, wake) = &traffic.delivered[number];
    let mut sent = 0;
    let mut acknowledged = 0;
    loop {
        while sent < delivered.get().min(acknowledged) + window {
            let mut payload = [0; PAYLOAD_BYTES];
            let mut head = &mut payload[..];
            head.put_u64(number as u64);
            head.put_u64(sent);
            head.put_u64(traffic.now_us());
            client.queue_message(&topic, &payload);
            sent += 1;
        }
        client.flush().await?;
        tokio::select! {
            read = client.read() => read?,
            () = wake.notified() => {}
        }
        while client.packet().is_some() {
            acknowledged += 1;
        }
    }
}

async fn receive(mut client: Client, traffic: Rc<Traffic>) -> Result<()> {
    loop {
        client.read().await?;
        let now_us = traffic.now_us();
        while let Some(packet) = client.packet() {
            let Packet::Message(mut payload) = packet else { bail!("a packet is no message") };
            let (delivered, wake) = &traffic.delivered[payload.get_u64() as usize];
            let number = payload.get_u64();
            ensure!(number <= delivered.get(), "a message is lost or late");
            if number == delivered.get() {
                delivered.set(number + 1);
                wake.notify_one();
                traffic.latencies_us.borrow_mut().record(now_us - payload.get_u64())?;
            }
        }
        client.flush().await?;
    }
}

impl Traffic {
    fn delivered_counts(&self) -> Vec<u64> {
        self.delivered.iter().map(|(count, _)| count.get()).collect()
    }

    fn now_us(&self) -> u64 {
        self.began.elapsed().as_micros() as u64
    }
}
