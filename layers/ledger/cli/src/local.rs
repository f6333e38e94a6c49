//! The files and processes of a ledger on this machine.
//!
//! ```text
//! DIR/ledger.json, administrator.key      its file, and the key that commands here sign with
//! DIR/machine-1, machine-1.log, ...       data and logs
//! ```

use std::path::Path;
use std::process::Command;

use quorate_ledger::format::{Member, Seat};
use quorate_ledger::shell::make_key;
use quorate_ledger::{LedgerFile, SecretKey};
use quorate_protocol::ids::NodeId;

use super::cluster::Cluster;
use super::{child, ports};
use quorate_cli_common::exit::Failure;
use quorate_cli_common::ledger_files::{LOCAL_FILE, LOCAL_IDENTITY, NewFile};
use quorate_cli_common::local::process::Process;
use quorate_cli_common::local::runtime::MachineEntry;

/// Makes the keys and the file of a new ledger.
pub fn found(dir: &Path, machines: u32) -> Result<LedgerFile, Failure> {
    let mut founders = Vec::new();
    for (slot, address) in (1..).zip(ports::for_ledger(machines)?) {
        let key = make_key(&dir.join(format!("machine-{slot}"))).map_err(Failure::usage)?;
        founders.push(Member { key, address });
    }
    let administrator = SecretKey::generate();
    let file = LedgerFile::found("local", &administrator, founders).map_err(Failure::usage)?;
    NewFile::secret(&dir.join(LOCAL_IDENTITY))?.save(administrator.to_text())?;
    NewFile::public(&dir.join(LOCAL_FILE))?.save(file.to_json())?;
    Ok(file)
}

/// Why the machine of a seat is not one of this directory, if it is not.
pub fn replaced(file: &LedgerFile, seat: Seat) -> Option<String> {
    let member = file.member(seat).filter(|it| file.as_of(1).seat_of(&it.key).is_none())?;
    Some(format!(
        "{seat}  {}  is a replacement; start it with `quorate ledger serve`",
        member.address
    ))
}

impl Cluster {
    /// Starts a machine of a ledger, with the lie that the runtime file has for it.
    pub fn start_ledger_machine(&mut self, Seat(seat): Seat) -> Result<Process, Failure> {
        let program = std::env::current_exe().map_err(Failure::cannot("find this program"))?;
        let (slot, name) = (u32::from(seat), format!("machine-{seat}"));
        let mut command = Command::new(program);
        command.args(["ledger", "serve", "--log", &self.runtime.log]);
        command
            .arg("--ledger")
            .arg(self.dir.join(LOCAL_FILE))
            .arg("--data")
            .arg(self.dir.join(&name));
        if let Some(lie) = self.runtime.lies.get(&slot) {
            command.args(["--lie", lie]);
        }
        if let Some(dir) = &self.runtime.trace {
            command.arg("--trace").arg(dir).args(["--trace-name", &name]);
        }
        let log = self.dir.join(format!("{name}.log"));
        let (started, address) = child::start("machine", slot, command, log, self.detached)?;
        let process = Process::of(started.child.id());
        let entry = MachineEntry {
            slot,
            id: Some(NodeId(slot)),
            server: address.clone(),
            address,
            process,
        };
        self.adopt(started, entry)?;
        Ok(process)
    }
}
