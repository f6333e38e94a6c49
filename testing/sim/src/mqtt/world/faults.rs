//! Injects and repairs the faults that affect sockets, gateways and the store. The faults of individual calls and
//! packets are injected by the code that sends them.

use quorate_protocol::access::AccessChange;
use quorate_protocol::command::{Command, Txn};

use super::{Event, World};
use crate::mqtt::cluster::{self, PASSWORD, READERS, WRITERS};
use crate::mqtt::plan::{Fault, PREFIX};
use crate::rng::RngExt;

impl World {
    pub(super) fn fault(&mut self) {
        if !self.is_busy() {
            return;
        }
        self.within(self.plan.fault_pause_ms, Event::Fault);
        if self.rng.percent(30) {
            self.write_plain_key();
        }
        let Some(&(fault, name)) = self.rng.pick(&self.plan.faults) else { return };
        let device = self.rng.below(self.devices.len() as u64) as usize;
        let gateway = self.rng.pick(&self.gateways).and_then(|it| it.running.as_ref());
        let Some(run) = gateway.map(|it| it.run) else { return };
        self.figures.fault(name);
        self.log(|| format!("fault: {name} (g{} or d{device})", run.gateway));
        let revision = self.cluster.store.revision();
        match fault {
            Fault::BreakSocket => {
                if let Some(socket) = self.devices[device].socket {
                    self.break_socket(socket);
                }
            }
            Fault::KillGateway => self.stop(run),
            Fault::PauseGateway => {
                self.gateways[run.gateway].paused_until_ms =
                    self.scheduler.now_ms() + self.rng.below(3_000);
            }
            // The gateway continues for a while, as if it still held its lease.
            Fault::EndLease => {
                self.after(0, Event::Revoke(run.lease));
                self.within(2_000, Event::Stop(run));
            }
            Fault::Compact => self.command(Command::Compact { revision }),
            Fault::Shrink => self.command(Command::Shrink { revision }),
            Fault::ChangePermissions => self.change_permissions(device),
            Fault::FillStore => self.cluster.is_full ^= true,
        }
    }

    /// Changes the key of a topic directly, as a non-MQTT client would.
    fn write_plain_key(&mut self) {
        let key = format!("{PREFIX}{}", self.rng.one_of(&["a/r1", "b/r1"]));
        let name = format!("plain-{}", self.scheduler.next_serial());
        let txn = if self.rng.percent(30) { Txn::delete(key) } else { Txn::put(key, name) };
        self.command(Command::Txn(txn));
    }

    fn change_permissions(&mut self, device: usize) {
        let next = self.cluster.store.revision().next();
        let seen = &mut self.checks.history.devices[device];
        let toggle = |role, unable: &mut Option<_>| {
            *unable = unable.xor(Some(next));
            cluster::set_role(device, role, unable.is_none())
        };
        let change = match self.rng.below(4) {
            0 => AccessChange::SetPassword { user: cluster::user(device), password: PASSWORD },
            1 => toggle(WRITERS, &mut seen.unable_to_write),
            _ => toggle(READERS, &mut seen.unable_to_read),
        };
        seen.user_changed = next;
        self.command(Command::Access(vec![change]));
    }

    pub(super) fn heal(&mut self) {
        self.cluster.is_full = false;
        for device in 0..self.devices.len() {
            let seen = &mut self.checks.history.devices[device];
            if seen.unable_to_read.take().or(seen.unable_to_write.take()).is_some() {
                seen.user_changed = self.cluster.store.revision().next();
                let roles = [READERS, WRITERS].map(|role| cluster::set_role(device, role, true));
                self.command(Command::Access(roles.into()));
            }
        }
    }
}
