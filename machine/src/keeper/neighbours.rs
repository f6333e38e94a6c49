//! Refuses a directory that would harm a running cluster, or hide its data.

use std::fs;
use std::time::Duration;

use quorate_process::Error;
use quorate_protocol::ids::ClusterId;
use quorate_protocol::rpc::recovery::Identity;
use quorate_server::member::record::Record;
use quorate_transport::dial::keeper::identify_all;

use super::KeeperState;

/// The files that remember a refusal, because a service manager restarts the machine until the other one happens to be down.
/// Each has the name of the data, and the address of the other machine.
const COPY: &str = "copy";
const RIVAL: &str = "rival";

/// The time between two calls of a cluster of one machine to the other machines in its list.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

impl KeeperState {
    /// Calls other machines only if the address has changed, or if a cluster of one has a longer list.
    pub(super) async fn check_neighbours(&self) -> Result<(), Error> {
        self.check_no_original().await?;
        self.check_no_other_cluster(|_| true).await
    }

    /// Returns once a listed machine, which was silent at the start, turns out to belong to another cluster.
    pub(super) async fn wait_for_other_cluster(&self) -> Error {
        // An outdated list must not stop a running machine, so the other one must expect this one too.
        let expects_us = |Identity { servers, configured, .. }: &Identity| {
            let expected = if servers.len() == 1 { configured } else { servers };
            expected.iter().any(|at| self.is_own(at))
        };
        while self.roles.configured.iter().any(|at| !self.is_own(at))
            && self.lone_record().is_some()
        {
            tokio::time::sleep(WATCH_INTERVAL).await;
            if let Err(error) = self.check_no_other_cluster(expects_us).await {
                return error;
            }
        }
        std::future::pending().await
    }

    fn is_own(&self, address: &String) -> bool {
        self.roles.server.iter().chain(&self.roles.node).any(|own| own == address)
    }

    /// Returns the server's record, if it is the only member of its registry.
    fn lone_record(&self) -> Option<Record> {
        let is_alone = |it: &Record| it.state().is_some_and(|it| it.registry_members.len() == 1);
        self.home.record().filter(|it| !it.is_empty() && is_alone(it))
    }

    /// Returns the address in one of the files that remember a refusal.
    fn marked(&self, file: &str) -> Option<String> {
        let text = fs::read_to_string(self.home.dir.join(file)).ok()?;
        Some(text.strip_prefix(&format!("{} ", self.home.disk().name()))?.to_owned())
    }

    fn mark(&self, file: &str, address: &str) {
        let text = format!("{} {address}", self.home.disk().name());
        // If this fails, the next start asks the other machine again.
        drop(quorate_disk::replace(&self.home.dir, file, text.as_bytes()));
    }

    /// A copy looks like a machine that has moved, so the others would accept it in place of the original.
    async fn check_no_original(&self) -> Result<(), Error> {
        let marked = self.marked(COPY);
        let original = if marked.is_some() { marked } else { self.find_original().await };
        // If the directory is in use by now, it is the original itself. Its server or node will refuse to open it twice.
        let Some(address) = original.filter(|_| !self.home.is_in_use()) else { return Ok(()) };
        self.mark(COPY, &address);
        Err(Error::Config(format!(
            "{dir} is a copy of the data of the machine at {address}, which has run since, so the cluster would lose \
             writes. Start this machine with an empty directory. To move that machine, stop it, move its data into an \
             empty directory, and delete the original. To make another cluster from the copy, pass it to `quorate recover --from`",
            dir = self.home.dir.display()
        )))
    }

    /// Returns an earlier address of this data, if the same data answers there.
    async fn find_original(&self) -> Option<String> {
        let (disk, record, news) = (self.home.disk(), self.home.record(), self.home.news());
        let server = record.as_ref().and_then(|it| it.state()?.registry_members.get(&it.disk_id));
        let nodes = news.iter().flat_map(|it| it.nodes.values());
        let node = nodes.filter(|it| it.disk_id == disk.id).map(|it| &it.address);
        let earlier = server.into_iter().chain(node).filter(|at| !self.is_own(at));
        let found = identify_all(Vec::from_iter(earlier.cloned()), &self.credentials).await;
        found.into_iter().find(|(_, it)| it.disk == disk).map(|(address, _)| address)
    }

    /// A directory from a trial would serve its own keys at the address of one of the listed machines.
    async fn check_no_other_cluster(
        &self,
        counts: impl Fn(&Identity) -> bool,
    ) -> Result<(), Error> {
        let record = self.lone_record();
        let Some(state) = record.as_ref().and_then(Record::state) else { return Ok(()) };
        let is_rival = |Identity { disk, lineage, .. }: &Identity| {
            ![ClusterId::default(), state.cluster].contains(&disk.cluster)
                && !lineage.succeeds(state.cluster)
                && !state.settings.lineage.succeeds(disk.cluster)
        };
        let listed = self.roles.configured.iter().filter(|at| !self.is_own(at));
        let found = identify_all(Vec::from_iter(listed.cloned()), &self.credentials).await;
        let is_silent = |at: &String| {
            self.roles.configured.contains(at) && found.iter().all(|(other, _)| other != at)
        };
        let rival = found.iter().find(|(_, it)| is_rival(it) && counts(it));
        let rival = rival.map(|(at, _)| at.clone());
        let Some(address) = rival.or_else(|| self.marked(RIVAL).filter(is_silent)) else {
            drop(fs::remove_file(self.home.dir.join(RIVAL)));
            return Ok(());
        };
        self.mark(RIVAL, &address);
        Err(Error::Config(format!(
            "{dir} has a cluster of its own, but {address} in --cluster belongs to another one. To keep this cluster, \
             remove {address} from --cluster, and this machine from the list of {address}. To join the other, move the \
             directory aside; only it has what was written to this machine",
            dir = self.home.dir.display()
        )))
    }
}
