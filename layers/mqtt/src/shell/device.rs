//! The task for one connection. It handles the CONNECT and the login, and then reads packets and writes output.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use quorate_protocol::access::Principal;
use quorate_transport::admission::account::{Account, accounts};
use quorate_transport::admission::audit::{self, Origin};
use quorate_transport::admission::budget::Held;
use quorate_transport::admission::limits::HANDSHAKE_TIMEOUT;
use quorate_transport::admission::limits::devices::CONNECT_BYTES_MAX;
use quorate_transport::listen::browser::Hosts;
use quorate_transport::listen::port::Visitor;
use quorate_transport::tls::Socket;
use rmqtt_codec::v5::{Connect, ConnectAckReason, DisconnectReasonCode};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep, timeout};

use super::device_authority;
use super::hub::{Gateway, Hub};
use super::login::{LoggedIn, log_in};
use super::outbox::{Outbox, State};
use super::websocket;
use super::wire::{Event, Wire};
use crate::codec::{self, BadConnect, Codec};
use crate::core::{ConnectionId, Hello, Input, PACKET_BYTES_MAX, refusal};

/// The timeout for receiving a device's CONNECT.
const CONNECT_TIMEOUT: Duration = HANDSHAKE_TIMEOUT;

/// The timeouts for this gateway to become ready, and for a device's login. After either, the device should try another
/// gateway.
const READY_TIMEOUT: Duration = Duration::from_secs(3);
const LOGIN_TIMEOUT: Duration = Duration::from_secs(20);

/// The input that a connection may buffer even if its user's account has no room.
const OWN_BYTES: usize = 4 << 10;

/// The number of bytes read ahead on a busy connection.
const READ_AHEAD_BYTES: usize = 32 << 10;

/// A connection that has passed this much input to the broker waits for its turn before it reads more. Each packet
/// counts as `PACKET_BYTES` more than its size. In one round of the runtime, `BUSY_READS_MAX` such connections of each
/// user get a turn, so a user with many connections gets no more time than a user with a few.
const BUSY_BYTES: usize = 8 << 10;
const PACKET_BYTES: usize = 256;
const BUSY_READS_MAX: usize = 4;

/// The interval at which a connection checks whether its user's budget has space again.
const BUDGET_INTERVAL: Duration = Duration::from_millis(20);

/// The state shared by the connections of one port.
#[derive(Debug)]
pub(super) struct Port {
    pub(super) gateway: Arc<Gateway>,
    pub(super) hosts: Hosts,
    /// The principal of a device that has neither a certificate nor a password.
    pub(super) nobody: Principal,
}

pub(super) async fn serve(port: Arc<Port>, socket: Socket, visitor: Arc<Visitor>) {
    let mut wire = Wire::new(socket);
    // Box this future, because it is large and this task may live for months.
    if let Some(mut device) = Box::pin(admit(&port, &mut wire, &visitor)).await
        && device.run(&mut wire).await == State::Aborted
    {
        return;
    }
    Box::pin(wire.close()).await;
}

/// Reads the CONNECT, logs the device in, and registers it with the broker. Returns `None` if the device is rejected.
async fn admit(port: &Port, wire: &mut Wire, visitor: &Visitor) -> Option<Device> {
    let gateway = &port.gateway;
    let mut peer = Some(visitor.principal.clone())
        .filter(|it| *it != Principal::Unknown)
        .unwrap_or(port.nobody.clone());
    let first =
        timeout(CONNECT_TIMEOUT, read_connect(wire, &port.hosts, &mut peer)).await.ok()??;
    let (mut codec, reason) = match first {
        Ok((codec, connect)) => match wait_and_log_in(port, &connect, peer, visitor).await {
            Ok(LoggedIn { who, limits }) => {
                let origin = visitor.origin;
                audit::login(&origin, &who, "connected to the MQTT port");
                let account = accounts().of(&who, origin.ip());
                let hello = Hello {
                    who,
                    address: origin.address.expect("a device is not this process"),
                    version: codec.version(),
                    connect,
                    limits,
                    subscription_memory: account.changes.clone(),
                };
                return Some(Device::new(gateway.clone(), codec, hello, (origin, account)));
            }
            Err(reason) => (codec, reason),
        },
        Err(BadConnect::Refused(codec, reason)) => (codec, reason),
        Err(BadConnect::Malformed) => {
            gateway.lock().malformed += 1;
            return None;
        }
    };
    gateway.lock().refused += 1;
    // Some clients give up permanently after any refusal, and would then miss the recovery of empty machines.
    if reason == ConnectAckReason::ServerUnavailable
        && gateway.node.with_standing(|it| it.node.is_none())
    {
        return None;
    }
    let mut bytes = BytesMut::new();
    let _ = codec.encode(refusal(reason), &mut bytes);
    wire.queue([bytes.freeze()]);
    None
}

async fn wait_and_log_in(
    port: &Port,
    connect: &Connect,
    peer: Principal,
    visitor: &Visitor,
) -> Result<LoggedIn, ConnectAckReason> {
    let gateway = &port.gateway;
    let unavailable = |_| ConnectAckReason::ServerUnavailable;
    if gateway.is_leaving() {
        return Err(ConnectAckReason::ServerUnavailable);
    }
    let mut standing = gateway.node.standing();
    drop(timeout(READY_TIMEOUT, standing.wait_for(|it| it.is_current)).await.map_err(unavailable)?);
    let login = log_in(&gateway.client, connect, peer, &visitor.origin);
    let logged_in = timeout(LOGIN_TIMEOUT, login).await.map_err(unavailable)??;
    device_authority::check_login(&gateway.client, visitor, &logged_in.who).await?;
    gateway.wanted.notify_one();
    let mut is_running = gateway.is_running.subscribe();
    drop(timeout(READY_TIMEOUT, is_running.wait_for(|it| *it)).await.map_err(unavailable)?);
    let placed = visitor.slot.take_over(&logged_in.who, &connect.client_id);
    placed.map_err(|_| ConnectAckReason::ServerUnavailable)?;
    Ok(logged_in)
}

/// Reads and decodes the CONNECT. Returns `None` if the peer disconnects before it has sent a packet.
async fn read_connect(
    wire: &mut Wire,
    hosts: &Hosts,
    peer: &mut Principal,
) -> Option<Result<(Codec, Connect), BadConnect>> {
    while wire.input.is_empty() {
        read_more(wire, CONNECT_BYTES_MAX).await?;
    }
    if wire.input[0] == b'G' {
        let upgrade = loop {
            match websocket::upgrade(&wire.input, hosts) {
                Ok(Some(upgrade)) => break upgrade,
                Ok(None) => read_more(wire, websocket::REQUEST_BYTES_MAX).await?,
                Err(websocket::WebSocketClosed) => {
                    wire.queue([websocket::NOT_HTTP.into()]);
                    return None;
                }
            }
        };
        if upgrade.is_foreign {
            *peer = Principal::Unauthenticated;
        }
        wire.input.advance(upgrade.request_bytes);
        wire.queue([upgrade.response.into()]);
        wire.use_frames();
    }
    loop {
        match codec::packet_length(&wire.input, CONNECT_BYTES_MAX) {
            _ if wire.input.first().is_some_and(|first| *first != codec::CONNECT) => {
                return Some(Err(BadConnect::Malformed));
            }
            Err(_) => return Some(Err(BadConnect::Malformed)),
            Ok(Some(length)) if length <= wire.input.len() => {
                return Some(Codec::connect(&wire.input.split_to(length)));
            }
            Ok(_) => read_more(wire, CONNECT_BYTES_MAX).await?,
        }
    }
}

/// Reads more input. Returns `None` at the end of the input, or if the input has reached `input_max`.
async fn read_more(wire: &mut Wire, input_max: usize) -> Option<()> {
    if wire.is_at_end || wire.input.len() >= input_max {
        return None;
    }
    wire.next(input_max).await;
    Some(())
}

/// A connection that is registered with the broker. Dropping it notifies the broker.
#[derive(Debug)]
struct Device {
    gateway: Arc<Gateway>,
    id: ConnectionId,
    wake: Arc<Notify>,
    /// The charge for packets that are being received, or wait for the store.
    held: Held,
    _account: Arc<Account>,
    read_turns: Arc<Semaphore>,
    /// The input passed to the broker since the connection's last turn.
    busy_bytes: usize,
    /// Whether the broker has been notified that no more packets will arrive.
    is_closed: bool,
}

/// The amount of input that a connection may buffer.
#[derive(Clone, Copy, Debug)]
struct InputAllowance {
    bytes: usize,
    /// Whether the allowance is reduced because the user's budget is exhausted.
    is_short: bool,
}

impl Device {
    fn new(
        gateway: Arc<Gateway>,
        codec: Codec,
        hello: Hello,
        (origin, account): (Origin, Arc<Account>),
    ) -> Self {
        let wake = Arc::new(Notify::new());
        let held = account.requests.hold(0);
        let read_turns =
            gateway.read_turns.get(hello.who.account(), || Semaphore::new(BUSY_READS_MAX));
        let mut hub = gateway.lock();
        hub.last_connection += 1;
        let id = ConnectionId(hub.last_connection);
        let mut outbox = Outbox::new(codec, origin, wake.clone());
        if hub.broker.is_none() {
            outbox.give_up();
        }
        hub.outboxes.insert(id, outbox);
        gateway.give(&mut hub, gateway.clock(), Input::Connected(id, Box::new(hello)));
        drop(hub);
        Self {
            gateway,
            id,
            wake,
            held,
            _account: account,
            read_turns,
            busy_bytes: 0,
            is_closed: false,
        }
    }

    /// Runs until the broker ends the connection.
    async fn run(&mut self, wire: &mut Wire) -> State {
        let gateway = self.gateway.clone();
        let mut event = None;
        loop {
            let allowance = {
                let hub = &mut *gateway.lock();
                let outbox = hub.outboxes.get_mut(&self.id).expect("only this task removes it");
                let chunks = outbox.take();
                let state = outbox.state;
                wire.queue(chunks);
                if state != State::Open {
                    return state;
                }
                if event == Some(Event::Drained) && !wire.is_writing() {
                    gateway.give(hub, gateway.clock(), Input::Drained(self.id));
                }
                self.hand_over(hub, wire)
            };
            if self.busy_bytes >= BUSY_BYTES {
                self.busy_bytes = 0;
                Box::pin(self.wait_for_turn()).await;
            }
            let retry = async {
                if !allowance.is_short {
                    std::future::pending::<()>().await;
                }
                Box::pin(sleep(BUDGET_INTERVAL)).await;
            };
            event = tokio::select! {
                biased;
                () = self.wake.notified() => None,
                event = wire.next(allowance.bytes) => Some(event),
                () = retry => None,
            };
        }
    }

    async fn wait_for_turn(&self) {
        let _turn = self.read_turns.acquire().await;
        tokio::task::yield_now().await;
    }

    /// Passes the complete packets in the input to the broker, for as long as the broker accepts them.
    fn hand_over(&mut self, hub: &mut Hub, wire: &mut Wire) -> InputAllowance {
        let clock = self.gateway.clock();
        let backlog_of = |hub: &Hub| hub.broker.as_ref().and_then(|broker| broker.backlog(self.id));
        let mut next_bytes = 0;
        let mut backlog = backlog_of(hub);
        let mut end = None;
        while let Some(waiting) = backlog.filter(|_| !self.is_closed && end.is_none()) {
            let outbox = hub.outboxes.get_mut(&self.id).expect("only this task removes it");
            let decoded = match codec::packet_length(&wire.input, PACKET_BYTES_MAX) {
                Ok(Some(length)) if length <= wire.input.len() => {
                    if waiting > OWN_BYTES && !self.held.grow_to(waiting + wire.input.len()) {
                        outbox.is_paused = true;
                        return InputAllowance { bytes: 0, is_short: true };
                    }
                    self.busy_bytes += PACKET_BYTES + length;
                    outbox
                        .codec
                        .decode(&wire.input[..length])
                        .inspect(|_| wire.input.advance(length))
                }
                Ok(length) => {
                    next_bytes = length.unwrap_or(0);
                    end = wire.is_at_end.then_some(None);
                    break;
                }
                Err(reason) => Err(reason),
            };
            match decoded {
                Ok(packet) => self.gateway.give(hub, clock, Input::Packet(self.id, packet)),
                Err(reason) => {
                    hub.malformed += 1;
                    end = Some(Some(reason));
                }
            }
            backlog = backlog_of(hub);
        }
        if let Some(reason) = end.or((wire.is_at_end && wire.input.is_empty()).then_some(None)) {
            self.close(hub, reason);
        }
        let allowance = self.allowance(backlog, next_bytes, wire.input.len());
        let outbox = hub.outboxes.get_mut(&self.id).expect("only this task removes it");
        outbox.is_paused = backlog.is_none() || self.held.amount() > 0;
        allowance
    }

    /// Updates the connection's budget reservation, and returns the amount of input that the connection can buffer.
    /// `next_bytes` is the size of the next packet. That size is reserved in full before the packet is read, so that
    /// reading never stalls halfway through a packet.
    fn allowance(
        &mut self,
        backlog: Option<usize>,
        next_bytes: usize,
        input_bytes: usize,
    ) -> InputAllowance {
        let Some(waiting) = backlog.filter(|_| !self.is_closed) else {
            // One byte is enough to detect that the device has disconnected.
            return InputAllowance { bytes: if self.is_closed { 0 } else { 1 }, is_short: false };
        };
        let needed = waiting + next_bytes.max(input_bytes);
        if needed <= OWN_BYTES {
            self.held.release();
            return InputAllowance { bytes: OWN_BYTES, is_short: false };
        }
        self.held.shrink_to(needed + READ_AHEAD_BYTES);
        if self.held.grow_to(needed + READ_AHEAD_BYTES) {
            return InputAllowance { bytes: next_bytes + READ_AHEAD_BYTES, is_short: false };
        }
        InputAllowance { bytes: self.held.amount().saturating_sub(waiting), is_short: true }
    }

    fn close(&mut self, hub: &mut Hub, reason: Option<DisconnectReasonCode>) {
        if !std::mem::replace(&mut self.is_closed, true) {
            self.gateway.give(hub, self.gateway.clock(), Input::Closed(self.id, reason));
        }
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        let gateway = self.gateway.clone();
        let hub = &mut *gateway.lock();
        hub.outboxes.remove(&self.id);
        self.close(hub, None);
    }
}
