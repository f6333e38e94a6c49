//! One member of a crowd. It follows a key or a topic on a connection of its own, and tries again after each failure.

use std::cell::{Cell, RefCell};
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use prost::Message;
use quorate_client::Revision;
use quorate_client::router::command::{Range, WatchPosition, WatchScope};
use quorate_client::router::{Level, POLL_TIMEOUT, ReadOptions};
use quorate_etcd::pb;
use quorate_harness::attacks::client::{
    Api, Ask, FRIEND, Outcome, ResponseBody, Version, connect, next_piece,
};
use quorate_harness::attacks::machine::PASSWORD;
use quorate_harness::connect_as;
use quorate_protocol::rpc::kv::{Watch, WatchReply};
use quorate_transport::dial::stub::within;
use quorate_transport::tls::MACHINE_NAME;
use regex::bytes::Regex;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::sleep;
use tokio_rustls::client::TlsStream;

use crate::store::{Access, Ports, Program, token};

/// The key, or the topic.
pub(crate) const KEY: &str = "app/config";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Http,
    Etcd,
    Native,
    Mqtt,
}

/// The state that all members share.
pub(crate) struct Crowd {
    pub(crate) kind: Kind,
    pub(crate) access: Access,
    /// The machine that everybody uses, as if a floating address pointed to it.
    pub(crate) machine: Cell<usize>,
    pub(crate) moved: Notify,
    /// The time and the revision of each change. The first one precedes the crowd.
    pub(crate) changes: RefCell<Vec<(Instant, Option<u64>)>>,
    /// The delivery time of each change whose receiver was connected when it was made.
    pub(crate) latencies: RefCell<Vec<Duration>>,
    pub(crate) failures: Cell<usize>,
    pub(crate) last_failure: RefCell<String>,
}

pub(crate) struct Member {
    crowd: Rc<Crowd>,
    number: usize,
    /// The machine to which it is connected, and since when.
    pub(crate) connected: Cell<Option<(usize, Instant)>>,
    /// The number of connections that it has had.
    pub(crate) connections: Cell<usize>,
    /// The last change that it has received, and the number of changes that it has received.
    last: Cell<usize>,
    pub(crate) received: Cell<usize>,
}

/// Returns the value of a change. Its length lets [`Member::take`] find it in Base64 too.
pub(crate) fn value(change: usize) -> String {
    format!("change{change:06}")
}

impl Member {
    pub(crate) fn start(crowd: &Rc<Crowd>, number: usize) -> Rc<Self> {
        let member = Rc::new(Self {
            crowd: crowd.clone(),
            number,
            connected: Cell::new(None),
            connections: Cell::new(0),
            last: Cell::new(0),
            received: Cell::new(0),
        });
        let running = member.clone();
        tokio::task::spawn_local(async move { running.run().await });
        member
    }

    async fn run(&self) {
        let crowd = &self.crowd;
        loop {
            let at = crowd.machine.get();
            let ports = &crowd.access.machines[at];
            let following = async {
                let give_up = async {
                    sleep(CONNECT_TIMEOUT).await;
                    self.connected.get().is_none_or(|(to, _)| to != at)
                };
                let follow = async {
                    match crowd.kind {
                        Kind::Http => self.follow_http(at, ports).await,
                        Kind::Etcd => self.follow_grpc(at, ports).await,
                        Kind::Native => self.follow_native(at, ports).await,
                        Kind::Mqtt => self.follow_mqtt(at, ports).await,
                    }
                };
                tokio::select! {
                    failed = follow => failed,
                    true = give_up => Err("it has not got in within the timeout".into()),
                }
            };
            tokio::select! {
                biased;
                () = crowd.moved.notified() => {}
                Err(why) = Box::pin(following) => {
                    self.connected.set(None);
                    crowd.failures.set(crowd.failures.get() + 1);
                    crowd.last_failure.replace(why.to_string());
                    sleep(Duration::from_millis(1_000 + self.number as u64 % 1_000)).await;
                }
            }
        }
    }

    fn user(&self) -> usize {
        self.number % self.crowd.access.users.len()
    }

    fn name(&self) -> &str {
        &self.crowd.access.users[self.user()].0
    }

    /// A crowd with many users also has an address for each member.
    fn address(&self) -> Ipv4Addr {
        let own = Ipv4Addr::new(127, 1, (self.number / 250) as u8, 1 + (self.number % 250) as u8);
        if self.crowd.access.users.len() > 1 { own } else { FRIEND }
    }

    fn revision(&self) -> Outcome<u64> {
        Ok(self.crowd.changes.borrow()[self.last.get()]
            .1
            .ok_or("the writer has no response yet")?)
    }

    fn note_connected(&self, at: usize) {
        self.connected.set(Some((at, Instant::now())));
        self.connections.set(self.connections.get() + 1);
    }

    /// Notes the changes in these bytes, and returns the length of the part that was used.
    fn take(&self, bytes: &[u8]) -> usize {
        static CHANGE: LazyLock<Regex> =
            LazyLock::new(|| Regex::new("change[0-9]{6}|Y2hhbmdl[0-9A-Za-z]{8}").unwrap());
        let mut used = 0;
        for found in CHANGE.find_iter(bytes) {
            used = found.end();
            let text = found.as_bytes();
            let text = if text[0] == b'c' { text.to_vec() } else { BASE64.decode(text).unwrap() };
            let change = String::from_utf8_lossy(&text[6..]).parse().unwrap();
            if change > self.last.get() {
                self.last.set(change);
                self.received.set(self.received.get() + 1);
                let made = self.crowd.changes.borrow()[change].0;
                if self.connected.get().is_some_and(|(_, since)| since < made) {
                    self.crowd.latencies.borrow_mut().push(made.elapsed());
                }
            }
        }
        used
    }

    async fn follow_body(&self, at: usize, response: (u16, ResponseBody)) -> Outcome<!> {
        let (status, mut body) = response;
        let mut bytes = next_piece(&mut body).await?.ok_or("the watch was refused")?.to_vec();
        if status != 200 {
            return Err(format!("{status}: {}", String::from_utf8_lossy(&bytes)).into());
        }
        self.note_connected(at);
        loop {
            bytes.drain(..self.take(&bytes));
            bytes.extend(next_piece(&mut body).await?.ok_or("the watch has ended")?);
        }
    }

    async fn follow_http(&self, at: usize, ports: &Ports) -> Outcome<!> {
        let (access, after) = (&self.crowd.access, self.revision()?);
        let is_etcd = access.program == Program::Etcd;
        let port = if is_etcd { &ports.etcd } else { &ports.http };
        let client = access.open(port, self.address(), Version::Http1).await?;
        let ask = if is_etcd {
            let watch = json!({ "key": BASE64.encode(KEY), "start_revision": after + 1 });
            let ask = Ask::post("/v3/watch", &json!({ "create_request": watch }));
            Api::Etcd.with_token(ask, &token(&client, self.name()).await?)
        } else {
            let login = format!("Basic {}", BASE64.encode(format!("{}:{PASSWORD}", self.name())));
            let ask = Ask::new("GET", &format!("/v1/watch?key={KEY}&after={after}"));
            Ask { headers: vec![("authorization", login)], ..ask }
        };
        self.follow_body(at, client.start(ask).await?).await
    }

    async fn follow_grpc(&self, at: usize, ports: &Ports) -> Outcome<!> {
        let client = self.crowd.access.open(&ports.etcd, self.address(), Version::Http2).await?;
        let login = pb::AuthenticateRequest { name: self.name().into(), password: PASSWORD.into() };
        let (_, mut body) = client.start(grpc("Auth/Authenticate", &login)).await?;
        let response = next_piece(&mut body).await?.ok_or("the login was refused")?;
        let token = pb::AuthenticateResponse::decode(&response[5..])?.token;
        let start_revision = self.revision()? as i64 + 1;
        let watch =
            pb::WatchCreateRequest { key: KEY.into(), start_revision, ..Default::default() };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(watch));
        let mut ask = grpc("Watch/Watch", &pb::WatchRequest { request_union });
        ask.headers.push(("token", token));
        self.follow_body(at, client.start(Ask { is_endless: true, ..ask }).await?).await
    }

    /// Polls as the library's watch does, but stays with one node.
    async fn follow_native(&self, at: usize, ports: &Ports) -> Outcome<!> {
        let credentials = self.crowd.access.users[self.user()].1.clone();
        let router = connect_as([&ports.server], credentials).await?.router().via(&ports.node)?;
        let mut after = WatchPosition { revision: Revision(self.revision()?), changes: 0 };
        router.whoami(ReadOptions::default().level(Level::Stale)).await?;
        self.note_connected(at);
        loop {
            let watch = Watch {
                range: Range::Key(KEY.into()),
                after,
                previous: false,
                eager: false,
                scope: WatchScope::Changes,
                tenures_seen: None,
            };
            let reply =
                router.calls(Level::Stale).watch(within(2 * POLL_TIMEOUT), watch, None).await?;
            let WatchReply::Changes { changes, up_to, .. } = reply else {
                return Err(format!("{reply:?}").into());
            };
            for item in changes.iter().filter_map(|it| it.item.as_ref()) {
                self.take(item.value.as_bytes());
            }
            after = up_to;
        }
    }

    /// A device has a persistent session, and subscribes to the topic and to nine of its own.
    async fn follow_mqtt(&self, at: usize, ports: &Ports) -> Outcome<!> {
        let id = format!("device{}", self.number);
        let login = (&*id, self.name());
        let (mut device, has_session) =
            Device::connect(&self.crowd.access, &ports.mqtt, self.address(), login).await?;
        if has_session && self.connections.get() > 0 {
            self.note_connected(at);
        } else {
            let topics = (1..10).map(|it| format!("app/{id}/{it}")).chain([KEY.to_owned()]);
            let filters = topics.flat_map(|it| [field(&it), vec![1]].concat());
            device.send(0x82, &Vec::from_iter([0, 1].into_iter().chain(filters))).await?;
        }
        loop {
            match device.receive().await? {
                (0x90, body) if body[2..] == [1; 10] => self.note_connected(at),
                (0x32 | 0x3a, body) => {
                    self.take(&body);
                    device.send(0x40, &body[2 + KEY.len()..][..2]).await?;
                }
                other => return Err(format!("unexpected packet: {other:?}").into()),
            }
        }
    }
}

fn grpc(method: &str, message: &impl Message) -> Ask {
    Ask::grpc(&format!("/etcdserverpb.{method}"), &message.encode_to_vec())
}

fn field(text: &str) -> Vec<u8> {
    [&[0, text.len() as u8], text.as_bytes()].concat()
}

/// A client of MQTT 3.1.1 without a keep-alive.
pub(crate) struct Device(BufReader<TlsStream<TcpStream>>);

impl Device {
    /// Also returns whether the broker has the session.
    pub(crate) async fn connect(
        access: &Access,
        address: &str,
        from: Ipv4Addr,
        (id, user): (&str, &str),
    ) -> Outcome<(Self, bool)> {
        let socket = connect(address, from).await?;
        let socket = access.tls[0].connect(MACHINE_NAME.try_into()?, socket).await?;
        let mut device = Self(BufReader::with_capacity(256, socket));
        let fields = [field("MQTT"), vec![4, 0xc0, 0, 0], field(id), field(user), field(PASSWORD)];
        device.send(0x10, &fields.concat()).await?;
        match device.receive().await? {
            (0x20, body) if body[1] == 0 => Ok((device, body[0] == 1)),
            other => Err(format!("the broker has refused: {other:?}").into()),
        }
    }

    pub(crate) async fn publish(&mut self, value: &str) -> Outcome<()> {
        self.send(0x32, &[field(KEY), vec![0, 1], value.into()].concat()).await?;
        self.receive().await.map(drop)
    }

    async fn send(&mut self, kind: u8, body: &[u8]) -> Outcome<()> {
        let mut packet = vec![kind];
        prost::encode_length_delimiter(body.len(), &mut packet)?;
        packet.extend(body);
        self.0.write_all(&packet).await?;
        Ok(self.0.flush().await?)
    }

    /// No expected packet has more than 127 bytes.
    async fn receive(&mut self) -> Outcome<(u8, Vec<u8>)> {
        let kind = self.0.read_u8().await?;
        let mut body = vec![0; self.0.read_u8().await?.into()];
        self.0.read_exact(&mut body).await?;
        Ok((kind, body))
    }
}
