//! The `--verbose` output of a read: which node answered, and which nodes agreed.

use quorate_client::router::{AGE_UNKNOWN, QueryResult};
use quorate_protocol::rpc::kv::Agreement;
use quorate_protocol::view::Members;

use quorate_cli_io::data::time;

/// One line for the answer, and one for its confirmation.
pub(super) fn origin(found: &QueryResult, what: &str) -> String {
    let QueryResult { by, agreement, heard_ms_ago, .. } = found;
    let answered = format!("{by} answered: {what}");
    match heard_ms_ago {
        Some(ms) => format!("{answered}\nno other node was asked; {by} {}", last_heard(*ms)),
        None => format!("{answered}\n{}", describe(agreement)),
    }
}

/// The age of a stale read, as the end of a sentence about the node that answered.
pub(super) fn last_heard(ms: u64) -> String {
    match ms {
        _ if ms == AGE_UNKNOWN.0 => {
            "has not caught up since it started, so the age of its data is unknown".to_owned()
        }
        ..10_000 => format!("was last in contact with the cluster {ms} ms ago"),
        _ => format!("was last in contact with the cluster {} ago", time::span(ms)),
    }
}

fn describe(Agreement { agreed, outvoted, members }: &Agreement) -> String {
    if *members == 1 {
        return format!("{} is the only member, so no other node was asked", names(agreed));
    }
    let majority = format!("{} agreed ({} of {members} members)", names(agreed), agreed.len());
    match outvoted.len() {
        0 => majority,
        1 => format!("{majority}; {} had different data and was outvoted", names(outvoted)),
        _ => format!("{majority}; {} had different data and were outvoted", names(outvoted)),
    }
}

/// Formats a list of nodes as `n1, n2 and n3`.
fn names(nodes: &Members) -> String {
    let names: Vec<_> = nodes.iter().map(|node| node.to_string()).collect();
    match names.as_slice() {
        [most @ .., last] if !most.is_empty() => format!("{} and {last}", most.join(", ")),
        _ => names.concat(),
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ids::NodeId;

    use super::*;

    #[test]
    fn the_majority_and_the_outvoted_are_named() {
        let nodes = |ids: &[u32]| ids.iter().copied().map(NodeId).collect();
        let agreement = Agreement { agreed: nodes(&[1, 2, 4]), outvoted: nodes(&[3]), members: 5 };
        assert_eq!(
            describe(&agreement),
            "n1, n2 and n4 agreed (3 of 5 members); n3 had different data and was outvoted"
        );
    }
}
