//! Connections, and the devices at their other end. A socket delivers its packets in order, but can break at any point.

use std::collections::VecDeque;
use std::net::SocketAddr;

use quorate_mqtt::core::{ConnectionId, Hello, Input, UserLimits};
use quorate_transport::admission::budget::Budget;
use rmqtt_codec::v5::{Disconnect, DisconnectReasonCode, Packet};

use super::{Event, Run, World};
use crate::mqtt::check::name_of;
use crate::mqtt::device::KEEP_ALIVE_S;
use crate::rng::RngExt;

const KEEP_ALIVE_MS: u64 = KEEP_ALIVE_S as u64 * 1_000;

pub(super) struct Socket {
    pub(super) run: Run,
    device: usize,
    to_gateway: VecDeque<Input>,
    /// The packets in flight to the device. `None` marks the end of the stream.
    to_device: VecDeque<Option<Packet>>,
    /// Whether the socket is broken, and so accepts no more packets.
    is_broken: bool,
}

impl World {
    /// Runs the next action of a device.
    pub(super) fn tick(&mut self, number: usize) {
        let is_busy = self.is_busy();
        let now_ms = self.scheduler.now_ms();
        let device = &mut self.devices[number];
        if !is_busy && device.traits.dies {
            return self.hang_up(number);
        }
        let timeout_ms = if device.is_accepted { KEEP_ALIVE_MS + 1_000 } else { 1_000 };
        if device.socket.is_none() {
            self.dial(number);
        } else if now_ms > device.heard_ms + timeout_ms || (is_busy && self.rng.percent(1)) {
            self.hang_up(number);
        } else if device.is_accepted && is_busy && self.rng.percent(1) {
            let goodbye = Disconnect::new(DisconnectReasonCode::NormalDisconnection);
            device.output.push(Packet::Disconnect(goodbye));
            self.flush(number);
            self.hang_up(number);
        } else if device.is_accepted {
            if is_busy {
                let revision = self.cluster.store.revision();
                device.act(&mut self.rng, self.plan.padding_bytes, revision, &mut self.checks);
            }
            if now_ms >= device.pinged_ms + KEEP_ALIVE_MS / 2 {
                device.pinged_ms = now_ms;
                device.output.push(Packet::PingRequest);
            }
            self.flush(number);
        }
        let pause_ms = match is_busy {
            true if self.devices[number].socket.is_none() && self.rng.percent(20) => {
                self.rng.below(4_000)
            }
            true => self.rng.below(200),
            false => 1_000,
        };
        self.after(pause_ms, Event::Tick(number));
    }

    fn dial(&mut self, number: usize) {
        let gateway = self.rng.pick(&self.gateways).and_then(|it| it.running.as_ref());
        let Some(run) = gateway.map(|it| it.run) else { return };
        let id = self.scheduler.next_serial();
        let device = &mut self.devices[number];
        device.heard_ms = self.scheduler.now_ms();
        let hello = Hello {
            who: self.cluster.log_in(number),
            address: SocketAddr::from(([127, 0, 0, 1], 1)),
            version: device.traits.version,
            connect: device.connect(id, &mut self.rng),
            limits: UserLimits::default(),
            subscription_memory: Budget::new(64 << 20).into(),
        };
        self.checks.history.devices[number].dialed_at = self.cluster.store.revision();
        let is_clean = hello.connect.clean_start;
        let expiry_s = hello.connect.session_expiry_interval_secs;
        let gateway = run.gateway;
        self.log(|| format!("d{number} dials g{gateway} #{id} clean={is_clean} expiry={expiry_s}"));
        let socket = Socket {
            run,
            device: number,
            to_gateway: VecDeque::new(),
            to_device: VecDeque::new(),
            is_broken: false,
        };
        self.sockets.insert(id, socket);
        self.write_to_gateway(id, Input::Connected(ConnectionId(id), Box::new(hello)));
    }

    /// Closes the device's socket. Packets that the device has already written may still arrive.
    fn hang_up(&mut self, number: usize) {
        let device = &mut self.devices[number];
        let Some(id) = device.socket.take() else { return };
        device.is_accepted = false;
        self.checks.history.devices[number].socket = None;
        self.log(|| format!("d{number} hangs up #{id}"));
        self.write_to_gateway(id, Input::Closed(ConnectionId(id), None));
    }

    /// Breaks a socket: each direction loses its packets from a random point on. Either end may or may not be notified.
    pub(super) fn break_socket(&mut self, id: u64) {
        let socket = self.sockets.get_mut(&id).expect("no socket is forgotten");
        if socket.is_broken {
            return;
        }
        socket.to_gateway.truncate(self.rng.below(socket.to_gateway.len() as u64 + 1) as usize);
        socket.to_device.truncate(self.rng.below(socket.to_device.len() as u64 + 1) as usize);
        if self.rng.percent(60) {
            self.write_to_gateway(id, Input::Closed(ConnectionId(id), None));
        }
        if self.rng.percent(90) {
            self.write_to_device(id, None);
        }
        self.sockets.entry(id).and_modify(|socket| socket.is_broken = true);
    }

    fn flush(&mut self, number: usize) {
        let device = &mut self.devices[number];
        let (output, Some(id)) = (std::mem::take(&mut device.output), device.socket) else {
            return;
        };
        for packet in output {
            self.write_to_gateway(id, Input::Packet(ConnectionId(id), packet));
        }
    }

    fn write_to_gateway(&mut self, id: u64, input: Input) {
        if let Some(socket) = self.sockets.get_mut(&id).filter(|it| !it.is_broken) {
            socket.to_gateway.push_back(input);
            self.travel(Event::AtGateway(id));
        }
    }

    pub(super) fn write_to_device(&mut self, id: u64, packet: Option<Packet>) {
        if let Some(socket) = self.sockets.get_mut(&id).filter(|it| !it.is_broken) {
            socket.to_device.push_back(packet);
            self.travel(Event::AtDevice(id));
        }
    }

    pub(super) fn arrive_at_gateway(&mut self, id: u64) {
        let socket = self.sockets.get_mut(&id).expect("no socket is forgotten");
        let (run, Some(input)) = (socket.run, socket.to_gateway.pop_front()) else { return };
        if let Input::Packet(connection, packet) = &input {
            self.log(|| format!("g{} <- #{id} {}", run.gateway, describe(packet)));
            let is_read =
                self.running(run).is_some_and(|it| it.broker.backlog(*connection).is_some());
            if is_read && matches!(packet, Packet::Disconnect(_)) {
                let connection = self.checks.history.connections.entry(id);
                connection.and_modify(|it| it.has_said_goodbye = true);
            }
        }
        self.give(run, input);
    }

    pub(super) fn arrive_at_device(&mut self, id: u64) {
        let socket = self.sockets.get_mut(&id).expect("no socket is forgotten");
        let Some(packet) = socket.to_device.pop_front() else { return };
        let run = socket.run;
        let number = socket.device;
        if socket.to_device.is_empty() {
            self.after(0, Event::Input(run, Input::Drained(ConnectionId(id))));
        }
        if self.devices[number].socket != Some(id) {
            return;
        }
        let Some(packet) = packet else { return self.hang_up(number) };
        self.log(|| format!("d{number} <- #{id} {}", describe(&packet)));
        match &packet {
            Packet::Publish(publish) => {
                self.figures.delivered += 1;
                if publish.dup {
                    self.figures.count("message with DUP");
                }
                if publish.payload.starts_with(b"will-") {
                    self.figures.count("will delivered");
                }
            }
            Packet::PublishAck(_) | Packet::PublishReceived(_) => self.figures.acknowledged += 1,
            Packet::ConnectAck(ack) if ack.session_present => self.figures.count("session resumed"),
            _ => {}
        }
        let device = &mut self.devices[number];
        device.heard_ms = self.scheduler.now_ms();
        if let Packet::SubscribeAck(ack) = &packet {
            let is_granted = (ack.status[0] as u8) < 0x80;
            device.subscribed(is_granted, self.cluster.store.revision(), &mut self.checks);
        }
        device.take(packet, &mut self.checks);
        self.flush(number);
    }
}

/// Describes a packet for the trace.
fn describe(packet: &Packet) -> String {
    match packet {
        Packet::Publish(it) => {
            let name = name_of(&it.payload);
            let qos = it.qos.value();
            let flags = [(it.retain, " retain"), (it.dup, " dup")];
            let flags: String = flags.iter().filter(|it| it.0).map(|it| it.1).collect();
            format!("PUBLISH {} {name} qos={qos} id={:?}{flags}", it.topic, it.packet_id)
        }
        other => format!("{:.120}", format!("{other:?}")),
    }
}
