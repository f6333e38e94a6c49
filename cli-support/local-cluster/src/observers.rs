//! The observers of a local cluster. The cluster does not depend on them, so they start once it is available.

use std::process::Command;
use std::time::{Duration, Instant};

use quorate_admin::Operator;
use quorate_client::router::Router;

use super::cluster::{ASK_TIMEOUT, Cluster};
use super::{child, ports};
use quorate_cli_io::exit::Failure;
use quorate_cli_io::local::process::{POLL_INTERVAL, Process};
use quorate_cli_io::local::runtime::ObserverEntry;
use quorate_cli_io::output::print_message;

/// The maximum time to wait for the observers to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

impl Cluster {
    /// Starts the observers with these numbers, and waits until they follow the cluster.
    ///
    /// If an existing observer fails to start, the failure is only reported. If a new one fails, the whole start fails.
    pub async fn start_observers(
        &mut self,
        client: &Router,
        slots: impl IntoIterator<Item = u32>,
    ) -> Result<(), Failure> {
        let mut addresses = Vec::new();
        for slot in slots {
            let _port_lock = ports::lock().await;
            let was_here = self.files().join(format!("observer-{slot}")).is_dir();
            match self.start_observer(slot) {
                Ok(address) => addresses.push((slot, address)),
                Err(failure) if was_here => print_message(&failure.to_string()),
                Err(failure) => return Err(failure),
            }
        }
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        for (slot, address) in addresses {
            if let Err(why) = self.wait_following(client, slot, &address, deadline).await {
                print_message(&why);
            }
        }
        Ok(())
    }

    /// Starts an observer and returns its address.
    fn start_observer(&mut self, slot: u32) -> Result<String, Failure> {
        let program = std::env::current_exe().map_err(Failure::cannot("find this program"))?;
        let files = self.files().to_owned();
        let name = format!("observer-{slot}");
        let machines = self.runtime.addresses();
        let before = self.runtime.observers.iter().find(|it| it.slot == slot);
        let listen = ports::for_observer(slot, before.map(|it| it.address.clone()), &machines)?;
        let mut command = Command::new(program);
        command.args(["observe", &machines.join(","), "--listen", &listen]);
        command.arg("--data").arg(files.join(&name)).args(["--log", &self.runtime.log]);
        if let Some(dir) = &self.runtime.trace {
            command.arg("--trace").arg(dir).args(["--trace-name", &name]);
        }
        let log = files.join(format!("{name}.log"));
        let (started, address) = child::start("observer", slot, command, log, self.detached)?;
        let process = Process::of(started.child.id());
        self.observers.push(started);
        self.runtime.observers.retain(|it| it.slot != slot);
        self.runtime.observers.push(ObserverEntry { slot, address: address.clone(), process });
        self.runtime.observers.sort_by_key(|it| it.slot);
        self.runtime.write(&self.dir)?;
        Ok(address)
    }

    /// Waits until the observer follows the cluster. The error explains why it does not.
    async fn wait_following(
        &mut self,
        client: &Router,
        slot: u32,
        address: &str,
        deadline: Instant,
    ) -> Result<(), String> {
        loop {
            if let Some(started) = self.observers.iter_mut().find(|it| it.slot == slot) {
                started.check().map_err(|failure| failure.to_string())?;
            }
            let status = Operator::new(client).status_of(address, ASK_TIMEOUT).await.ok();
            if status.as_ref().is_some_and(|status| !status.is_behind) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let problem = status.and_then(|mut status| status.observers.pop()?.problem);
                let why = problem.as_deref().unwrap_or("it is still catching up");
                return Err(format!("observer {slot} is not following the cluster yet: {why}"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
