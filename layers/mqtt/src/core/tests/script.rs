//! The commands of a script. With the flag `later=`, the brokers do not run before the next command. With `count=`, the
//! output shows only the number of lines of each kind.

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use goldenscript::{Command as Line, Context, Runner};
use quorate_golden_scripts::{Args, ScriptResult};
use quorate_protocol::access::{
    AccessChange, Grant, Name, Password, PasswordHash, Principal, Proof,
};
use quorate_protocol::command::{Command, Range, Txn};
use quorate_protocol::ids::ClusterId;
use quorate_protocol::time::Millis;
use quorate_transport::admission::budget::Budget;
use rmqtt_codec::types::{Publish, QoS};
use rmqtt_codec::v5::{
    Connect, Disconnect, DisconnectReasonCode, LastWill, Packet, PublishAck, PublishAck2,
    Subscribe, SubscriptionOptions, Unsubscribe,
};

use super::rig::{Device, Held, LIMITS, PREFIX, Rig};
use crate::core::records::{self, Head};
use crate::core::{ConnectionId, Dropped, Failure, Hello, Input, Limits, UserLimits, Version};

const PASSWORD: Option<Password> =
    Some(Password { salt: ClusterId(1), hash: PasswordHash([0; 32]) });

impl Runner for Rig {
    type Command = Line;

    fn run(&mut self, line: &Line, _: &Context) -> ScriptResult<String> {
        let mut args = Args::of(line);
        let is_later = args.flag("later");
        let count = args.key::<usize>("count")?;
        if count.is_some() && line.name != "publish" {
            return Err("only publish has a count".into());
        }
        match line.name.as_str() {
            "connect" => self.connect(&mut args)?,
            "publish" => self.publish(&mut args, count.unwrap_or(1))?,
            name @ ("subscribe" | "unsubscribe" | "puback" | "pubrec" | "pubrel" | "pubcomp"
            | "disconnect" | "drop" | "stall" | "unstall") => self.of_device(name, &mut args)?,
            name @ ("start" | "kill" | "end_lease" | "hold" | "release" | "unknown" | "limits"
            | "skip_numbers" | "dropped") => self.of_gateway(name, &mut args)?,
            name => self.of_cluster(name, &mut args)?,
        }
        args.finish()?;
        if !is_later {
            self.settle();
        }
        let lines = std::mem::take(&mut self.output);
        Ok(if count.is_some() { summary(&lines) } else { lines.join("\n") })
    }
}

impl Rig {
    /// `connect NAME GATEWAY [id=] [user=] [v3=] [expiry=] [clean=] [window=] [will=TOPIC [delay=] [times=]]
    /// [packet_max=] [connections=] [sessions=] [subscriptions=]`. The will message always has the
    /// retain flag.
    fn connect(&mut self, args: &mut Args<'_>) -> ScriptResult<()> {
        let name: String = args.take()?;
        let gateway: String = args.take()?;
        let will_delay_interval_sec = args.key("delay")?;
        let times = args.key("times")?.unwrap_or(1);
        let last_will = args.text("will").map(|topic| LastWill {
            qos: QoS::AtLeastOnce,
            retain: true,
            topic: topic.into(),
            message: format!("{name} is gone").repeat(times).into(),
            will_delay_interval_sec,
            correlation_data: None,
            message_expiry_interval: None,
            content_type: None,
            user_properties: Vec::new(),
            is_utf8_payload: None,
            response_topic: None,
        });
        let connect = Connect {
            client_id: args.text("id").unwrap_or(&name).into(),
            clean_start: args.flag("clean"),
            session_expiry_interval_secs: args.key("expiry")?.unwrap_or(0),
            receive_max: args.key("window")?,
            max_packet_size: args.key("packet_max")?,
            last_will,
            ..Connect::default()
        };
        let who = args.key_as("user", user_name)?.map_or(Principal::Unknown, |user| {
            let set_at = self.store.user(&user).unwrap().password_set_at;
            Principal::user(user, Proof::Password(set_at))
        });
        let version = if args.flag("v3") { Version::V3 } else { Version::V5 };
        let address = ([127, 0, 0, 1], 1).into();
        let limits = UserLimits {
            connections: args.key("connections")?,
            sessions: args.key("sessions")?,
            subscriptions: args.key("subscriptions")?,
        };
        let subscription_memory = Budget::new(64 << 20).into();
        let hello = Hello { who, address, version, connect, limits, subscription_memory };
        let id = ConnectionId(self.devices.len() as u64);
        self.give(&gateway, Input::Connected(id, Box::new(hello)));
        self.devices.push(Device { name, gateway, is_stalled: false });
        Ok(())
    }

    fn device(&self, args: &mut Args<'_>) -> ScriptResult<ConnectionId> {
        let name: String = args.take()?;
        let at = self.devices.iter().rposition(|it| it.name == name).ok_or("no such device")?;
        Ok(ConnectionId(at as u64))
    }

    /// `publish NAME TOPIC PAYLOAD [qos=] [id=] [retain=] [dup=] [times=]`. `times` repeats the payload.
    fn publish(&mut self, args: &mut Args<'_>, count: usize) -> ScriptResult<()> {
        let device = self.device(args)?;
        let topic: String = args.take()?;
        let payload: String = args.take()?;
        let qos = qos(args)?;
        let id = args.key("id")?.unwrap_or(NonZeroU16::MIN);
        let publish = Publish {
            dup: args.flag("dup"),
            retain: args.flag("retain"),
            qos,
            topic: topic.into(),
            packet_id: (qos != QoS::AtMostOnce).then_some(id),
            payload: payload.repeat(args.key("times")?.unwrap_or(1)).into(),
            properties: None,
        };
        self.send(device, publish.clone().into());
        for _ in 1..count {
            self.settle();
            self.send(device, publish.clone().into());
        }
        Ok(())
    }

    fn of_device(&mut self, command: &str, args: &mut Args<'_>) -> ScriptResult<()> {
        let id = self.device(args)?;
        let packet_id = NonZeroU16::MAX;
        let ack = |packet_id| PublishAck { packet_id, ..PublishAck::default() };
        let ack2 = |packet_id| PublishAck2 { packet_id, ..PublishAck2::default() };
        let packet = match command {
            "subscribe" => {
                let options = SubscriptionOptions {
                    qos: qos(args)?,
                    no_local: args.flag("no_local"),
                    ..Default::default()
                };
                let topic_filters = vec![(args.take::<String>()?.into(), options)];
                Subscribe { packet_id, id: None, user_properties: Vec::new(), topic_filters }.into()
            }
            "unsubscribe" => {
                let topic_filters = vec![args.take::<String>()?.into()];
                Unsubscribe { packet_id, user_properties: Vec::new(), topic_filters }.into()
            }
            "puback" => Packet::PublishAck(ack(args.take()?)),
            "pubrec" => Packet::PublishReceived(ack(args.take()?)),
            "pubrel" => Packet::PublishRelease(ack2(args.take()?)),
            "pubcomp" => Packet::PublishComplete(ack2(args.take()?)),
            "disconnect" => Disconnect::new(DisconnectReasonCode::NormalDisconnection).into(),
            "stall" => {
                self.devices[id.0 as usize].is_stalled = true;
                return Ok(());
            }
            "unstall" => {
                self.devices[id.0 as usize].is_stalled = false;
                let gateway = self.devices[id.0 as usize].gateway.clone();
                self.give(&gateway, Input::Drained(id));
                return Ok(());
            }
            // The socket breaks.
            _ => {
                let gateway = self.devices[id.0 as usize].gateway.clone();
                self.give(&gateway, Input::Closed(id, None));
                return Ok(());
            }
        };
        self.send(id, packet);
        Ok(())
    }

    fn of_gateway(&mut self, command: &str, args: &mut Args<'_>) -> ScriptResult<()> {
        let name: String = args.take()?;
        match (command, self.gateways.get_mut(&name)) {
            ("start", _) => self.start(&name),
            // The gateway's lease stays alive until `end_lease`.
            ("kill", _) => drop(self.gateways.remove(&name)),
            ("end_lease", _) => {
                self.command(Command::Revoke {
                    lease: self.leases[&name],
                    granted_at: None,
                    key: None,
                });
            }
            (_, None) => return Err("no such gateway".into()),
            ("hold", Some(gateway)) => drop(gateway.held.insert(args.take_as(held)?)),
            ("release", Some(gateway)) => drop(gateway.held.remove(&args.take_as(held)?)),
            // The held calls are answered with "unknown". They are still applied when they are released.
            ("unknown", Some(gateway)) => {
                let callers: Vec<_> =
                    gateway.calls.iter_mut().filter_map(|it| it.0.take()).collect();
                for caller in callers {
                    self.give(&name, Input::Reply(caller, Err(Failure::Unknown)));
                }
            }
            ("limits", Some(_)) => {
                let limits = Limits {
                    log_bytes_max: args.key("bytes")?.unwrap_or(LIMITS.log_bytes_max),
                    log_keep: args.key("keep")?.map_or(LIMITS.log_keep, Millis),
                    user_bytes_max: args.key("user_bytes")?.unwrap_or(LIMITS.user_bytes_max),
                    ..LIMITS
                };
                self.give(&name, Input::Limits(limits));
            }
            // Pretend that this many messages for other sessions have passed through the log.
            ("skip_numbers", Some(gateway)) => {
                let head = *gateway.broker.mirror().head().ok_or("no head")?;
                let head = Head { last: head.last + args.take::<u64>()?, ..head };
                let txn = Txn::of([records::put(records::head_key(), &head)]);
                self.command(Command::Layer { txn, needs_room: false });
            }
            (_, Some(gateway)) => {
                let counts = gateway.broker.counts();
                let counted = Dropped::ALL.into_iter().filter(|why| counts.dropped(*why) > 0);
                self.output
                    .extend(counted.map(|it| format!("{} {}", it.name(), counts.dropped(it))));
            }
        }
        Ok(())
    }

    fn of_cluster(&mut self, command: &str, args: &mut Args<'_>) -> ScriptResult<()> {
        let revision = self.store.revision();
        let topics = |start: String| Range::prefix(&format!("{PREFIX}{start}").into());
        let command = match command {
            "wait" => {
                self.wait(args.take()?);
                return Ok(());
            }
            "fill" => {
                self.is_full = true;
                return Ok(());
            }
            "put" => Command::Txn(Txn::put(args.take::<String>()?, args.take::<String>()?)),
            "delete" => Command::Txn(Txn::delete(args.take::<String>()?)),
            "compact" => Command::Compact { revision },
            "shrink" => Command::Shrink { revision },
            // Turns access control on. Each user has a role of the same name.
            "users" => {
                let root = AccessChange::AddUser { user: Name::root(), password: PASSWORD };
                let mut changes = vec![root, AccessChange::Switch { on: true }];
                while let Some(word) = args.word() {
                    let user = user_name(word)?;
                    changes.extend([
                        AccessChange::AddUser { user: user.clone(), password: PASSWORD },
                        AccessChange::AddRole { role: user.clone() },
                        AccessChange::SetRole { role: user.clone(), user, has: true },
                    ]);
                }
                Command::Access(changes)
            }
            // `allow USER START`: allows the user to read and write the topics that start with `START`.
            "allow" => {
                let role = args.take_as(user_name)?;
                let grant = Grant { keys: topics(args.take()?), read: true, write: true };
                Command::Access(vec![AccessChange::Allow { role, grant }])
            }
            "disallow" => {
                let role = args.take_as(user_name)?;
                Command::Access(vec![AccessChange::Disallow { role, keys: topics(args.take()?) }])
            }
            // `quota START BYTES`: limits the retained messages of the topics that start with `START`.
            "quota" => {
                let prefix = format!("{PREFIX}{}", args.take::<String>()?);
                Command::Access(vec![AccessChange::SetQuota {
                    prefix,
                    bytes_max: Some(args.take()?),
                }])
            }
            "password" => {
                let user = args.take_as(user_name)?;
                Command::Access(vec![AccessChange::SetPassword { user, password: PASSWORD }])
            }
            other => return Err(format!("no command {other}").into()),
        };
        self.command(command);
        Ok(())
    }
}

fn qos(args: &mut Args<'_>) -> ScriptResult<QoS> {
    Ok(QoS::try_from(args.key::<u8>("qos")?.unwrap_or(0))?)
}

fn user_name(word: &str) -> ScriptResult<Name> {
    Ok(word.parse()?)
}

fn held(word: &str) -> ScriptResult<Held> {
    Ok(match word {
        "feed" => Held::Feed,
        "router" => Held::Router,
        "reads" => Held::Reads,
        "calls" => Held::Calls,
        other => return Err(format!("{other} cannot be held").into()),
    })
}

/// Counts the lines, grouped by their source and first word.
fn summary(lines: &[String]) -> String {
    let mut counts = BTreeMap::<_, usize>::new();
    for line in lines {
        let (who, rest) = line.split_once(": ").unwrap_or_default();
        let is_revision = who.strip_prefix('r').is_some_and(|it| it.parse::<u64>().is_ok());
        let who = if is_revision { "store" } else { who };
        *counts.entry((who, rest.split(' ').next().unwrap_or_default())).or_default() += 1;
    }
    let lines = counts.iter().map(|((who, what), count)| format!("{who}: {count} x {what}"));
    lines.collect::<Vec<_>>().join("\n")
}
