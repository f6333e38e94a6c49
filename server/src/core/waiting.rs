//! Describes what the server is waiting for, for `status`.

use quorate_protocol::ids::NodeId;
use quorate_protocol::time::Millis;
use quorate_protocol::view::{Members, View};

use super::Core;
use super::election::{Cause, Election};
use super::survey::Fitness;

/// The operator's last resort.
const RECOVER: &str = "`quorate recover` shows what may be lost, and continues with the best data";

/// A single server that has lost its files cannot tell that it ever had any.
const LOST_FILES: &str = "if this server has lost its files, see docs/runbooks/recover.md";

impl Core {
    /// Returns whether none of `members` has been in contact for two report intervals plus `suspect_after`. A live
    /// coordinator would have reported them in that time.
    fn is_silent(&self, members: &Members) -> bool {
        let settings = &self.state.settings;
        let span = Millis(settings.update_interval_ms.0 * 2 + settings.suspect_after_ms.0);
        self.now.since(self.started) > span
            && !members.iter().any(|node| self.had_contact_within(node, span))
    }

    /// Describes what must happen before writes can continue, or returns `None` if writes are possible.
    pub(super) fn waiting_for(&self) -> Option<String> {
        if let Some(election) = self.election.as_ref().filter(|it| !it.is_appointing()) {
            return Some(self.missing_answers(election));
        }
        if let Some(proposed) = &self.state.proposed {
            let view = &proposed.view;
            let known = self.activation.as_ref().is_some_and(|it| it.accepted);
            let what = if known { "take over" } else { "accept its appointment" };
            let members = names(&view.members);
            return Some(format!("{} to {what} as coordinator of {members}", view.coordinator));
        }
        match &self.state.active {
            None => Some(format!("a node to register; {LOST_FILES}")),
            Some(active) => self.missing_members(active),
        }
    }

    /// Describes the nodes that may respond to the survey, and how many of them must.
    fn missing_answers(&self, election: &Election) -> String {
        let answers: Vec<_> = election
            .answers
            .iter()
            .map(|(node, fitness)| format!("{node} {}", describe(*fitness)))
            .collect();
        let answers = answers.join(", ");
        let members = self.state.members();
        let copies = self.state.copies().needed(&members);
        if election.cause == Cause::Start {
            let copies = copies.max(self.first_nodes);
            let who =
                if copies > 1 { format!("{copies} live nodes") } else { "a live node".to_owned() };
            return format!("{who} to form the cluster: {answers}");
        }
        let needed = members.takeover_quorum();
        let in_all = if copies > needed {
            format!(", and from {copies} nodes in total")
        } else {
            String::new()
        };
        let is_there = |node| {
            let fitness = election.answers.get(&node).copied().flatten();
            !matches!(
                fitness,
                None | Some(Fitness::Leaving | Fitness::Replaced | Fitness::Silent(_))
            )
        };
        let counted = self.state.directory.iter().filter(|(_, it)| it.counted && !it.removed);
        let machines = members.union(&counted.map(|(node, _)| *node).collect());
        let counts =
            |node| election.answers.get(&node).copied().flatten().is_some_and(Fitness::counts);
        let has_enough =
            members.filter(counts).len() >= needed && machines.filter(counts).len() >= copies;
        let way_out = if has_enough { String::new() } else { self.way_out(&machines, is_there) };
        let voters = some_of(needed, &members);
        format!("an election, which needs responses from {voters}{in_all}: {answers}{way_out}")
    }

    /// Describes which members must return, if too few members of the active view are in contact.
    fn missing_members(&self, active: &View) -> Option<String> {
        let members = &active.members;
        if self.is_silent(members) {
            let needed = members.takeover_quorum();
            let way_out = self.way_out(members, |node| self.is_in_contact(node));
            return Some(format!("{} to come back{way_out}", some_of(needed, members)));
        }
        if !self.is_in_contact(active.coordinator) {
            return self.missing_reports(active);
        }
        let heard = |node: &NodeId| self.is_in_contact(*node);
        let silent: Members = members.iter().filter(|node| !heard(node)).collect();
        let missing = members.write_quorum().checked_sub(members.len() - silent.len())?;
        (missing > 0).then(|| {
            let who = some_of(missing, &silent);
            format!(
                "{who} to come back, so that writes can resume; if that is impossible, {RECOVER}"
            )
        })
    }

    /// Describes what the server is waiting for when the coordinator is silent. The server cannot tell whether the
    /// coordinator is down or only disconnected from the server, so it needs reports from the members.
    fn missing_reports(&self, active: &View) -> Option<String> {
        let View { coordinator, members, .. } = active;
        let alone = [*coordinator].into_iter().collect();
        // After the server starts, the coordinator first needs time to report.
        self.is_silent(&alone).then(|| {
            let needed = members.takeover_quorum();
            let reports = self.reports.as_ref().map_or(0, |reports| reports.votes.len());
            let way_out = self.way_out(members, |node| self.is_in_contact(node));
            format!(
                "the coordinator, {coordinator}, to come back, or for {needed} votes to replace it \
                 ({reports} so far){way_out}"
            )
        })
    }

    /// Returns advice for the operator about members that do not return.
    fn way_out(&self, members: &Members, is_there: impl Fn(NodeId) -> bool) -> String {
        let away: Members = members.iter().filter(|node| !is_there(*node)).collect();
        let away = if away.is_empty() { members } else { &away };
        let replaced = away.filter(|node| self.has_other_disk(node));
        let stopped = away.filter(|node| !replaced.contains(node));
        let mut steps = Vec::new();
        if !stopped.is_empty() {
            // A node that runs without the servers may still serve, but cannot start again.
            let (is, it) = if stopped.len() == 1 { ("is", "it") } else { ("are", "them") };
            steps.push(format!(
                "if {} {is} running, check the network to the servers; otherwise start {it} with the existing data",
                names(&stopped)
            ));
        }
        if !replaced.is_empty() {
            let disks =
                if replaced.len() == 1 { "its original disk" } else { "their original disks" };
            steps.push(format!("bring back {} with {disks}", names(&replaced)));
        }
        format!("; {}; if that is impossible, {RECOVER}", steps.join("; "))
    }

    /// Whether a node with another disk has registered or responded at the address of `node`.
    fn has_other_disk(&self, node: NodeId) -> bool {
        let answer = self.election.as_ref().and_then(|it| *it.answers.get(&node)?);
        self.state.directory.is_replaced(node) || answer == Some(Fitness::Replaced)
    }
}

/// Formats the nodes as a list in a sentence: "n1, n2 and n3".
fn names(nodes: &Members) -> String {
    let names: Vec<_> = nodes.iter().map(|node| node.to_string()).collect();
    match names.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => names.concat(),
    }
}

/// Formats "2 of n1, n2 and n3", or only the names if all nodes are needed.
fn some_of(count: usize, nodes: &Members) -> String {
    match count == nodes.len() {
        true => names(nodes),
        false => format!("{count} of {}", names(nodes)),
    }
}

fn describe(fitness: Option<Fitness>) -> String {
    match fitness {
        None => "has not responded yet".to_owned(),
        Some(Fitness::Fit) => "answers".to_owned(),
        Some(Fitness::Leaving) => "is stopping".to_owned(),
        Some(Fitness::LostData) => "lost acknowledged data".to_owned(),
        Some(Fitness::Unready) => "is not ready".to_owned(),
        Some(Fitness::Replaced) => "was replaced by a node with another disk".to_owned(),
        Some(Fitness::Silent(silence)) => silence.to_string(),
    }
}
