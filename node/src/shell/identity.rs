//! The text of a node's identity file, `DIR/node`.
//!
//! ```text
//! quorate-node-5 DISK_ID CLUSTER NODE CRC32C     all but NODE in hexadecimal; "- -" before it registers
//! ```
//!
//! Public only for `testing/fuzz/`.

use quorate_protocol::ids::{ClusterId, DiskId, NodeId};

/// The format of the directory. Any other is refused.
const FORMAT: &str = "quorate-node-5";

/// Returns whether a release before 2.0.0-rc.2 wrote this text. One flipped bit can give a newer text the same start.
pub(super) fn is_too_old(text: &str) -> bool {
    let (line, checksum) = text.trim_end().rsplit_once(' ').unwrap_or_default();
    matches!(line.split(' ').next(), Some("quorate-node-3" | "quorate-node-4"))
        && checksum == format!("{:08x}", crc32c::crc32c(line.as_bytes()))
}

/// Returns the text of the file. A node has a cluster id and a node id once it has registered.
#[must_use]
pub fn print(disk_id: DiskId, identity: Option<(ClusterId, NodeId)>) -> String {
    let line = match identity {
        Some((cluster, node)) => format!("{FORMAT} {disk_id} {cluster} {}", node.0),
        None => format!("{FORMAT} {disk_id} - -"),
    };
    let checksum = crc32c::crc32c(line.as_bytes());
    format!("{line} {checksum:08x}\n")
}

/// Returns whether another release wrote this text.
pub(super) fn is_of_other_format(text: &str) -> bool {
    text.split(' ').next().is_some_and(|it| it != FORMAT && it.starts_with("quorate-node-"))
}

/// Parses the text of the file. An error describes what is wrong with the text.
pub fn parse(text: &str) -> Result<(DiskId, Option<(ClusterId, NodeId)>), String> {
    let line = text.trim_end_matches('\n');
    let (rest, checksum) = line.rsplit_once(' ').ok_or("it is empty or truncated")?;
    match rest.split(' ').next() {
        Some(FORMAT) => {}
        Some(other) if is_of_other_format(text) => {
            return Err(format!(
                "it has format {other}, but this release supports {FORMAT}; run the release that \
                 wrote it"
            ));
        }
        _ => return Err(format!("it does not start with {FORMAT}")),
    }
    if checksum != format!("{:08x}", crc32c::crc32c(rest.as_bytes())) {
        return Err("its checksum is wrong".to_owned());
    }
    let fields: Vec<_> = rest.split(' ').collect();
    let [_, disk_id, cluster, node] = fields[..] else {
        return Err("it has too few or too many fields".to_owned());
    };
    let disk_id = disk_id.parse().map_err(|_| "its disk id is not a number")?;
    let identity = match (cluster, node) {
        ("-", "-") => None,
        (cluster, node) => Some((
            cluster.parse().map_err(|_| "its cluster id is not a number")?,
            node.parse().map_err(|_| "its node id is not a number")?,
        )),
    };
    if print(disk_id, identity).trim_end_matches('\n') != line {
        return Err("its numbers are not in the expected format".to_owned());
    }
    Ok((disk_id, identity))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(line: &str) -> String {
        format!("{line} {:08x}\n", crc32c::crc32c(line.as_bytes()))
    }

    #[test]
    fn an_identity_that_no_node_writes_is_refused() {
        let disk_id = DiskId(7);
        let identity = Some((ClusterId(9), NodeId(3)));
        let good = print(disk_id, identity);
        assert_eq!(parse(&good), Ok((disk_id, identity)));
        let line = good.trim_end().rsplit_once(' ').unwrap().0;
        assert_eq!(checked(line), good);
        let [of_ten, of_name, plus] = [("node-5 ", "node-50 "), (" 3", " n3"), (" 3", " +3")]
            .map(|(a, b)| line.replace(a, b));
        let upper = line.replace("9 3", "F 3");
        for other in [of_ten, of_name, plus, upper, format!("{line} 4")] {
            assert_ne!(other, line);
            assert!(parse(&checked(&other)).is_err(), "{other}");
        }
        for other in ["", "\n", " ", "quorate-node-5"] {
            assert!(parse(other).is_err(), "{other:?}");
        }
    }
}
