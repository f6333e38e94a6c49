//! `quorate quota`: limits the size of the keys with a prefix.

use std::cmp::Reverse;

use quorate_admin::Usage;
use quorate_admin::quotas::{self, Quota};
use quorate_cli_io::args::{Format, OperatorArgs};
use quorate_cli_io::connect::ClusterTarget;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{Terminal, escaped, print_data, print_message, size, table};

use crate::args::QuotaCommand;

/// The maximum number of quotas that `quorate status` prints.
const IN_STATUS_MAX: usize = 10;

pub(crate) async fn quota(command: QuotaCommand, args: &OperatorArgs) -> Result<Code, Failure> {
    let timeout = args.timeout;
    let client = ClusterTarget::with_login(&args.connect)?.connect(timeout).await?;
    match command {
        QuotaCommand::Set { prefix, size } => {
            quotas::set(&client, (prefix.clone(), Some(size)), timeout, &Terminal).await?;
            // The quota is set, whether or not its usage can be read.
            let all = quotas::overlapping(&client, &[&prefix], timeout).await.unwrap_or_default();
            if all.iter().any(|it| it.usage.prefix == prefix && it.usage.bytes > size) {
                print_message(
                    "warning: the existing keys already exceed this quota; they are kept, but writes \
                     that increase their size are refused",
                );
            }
        }
        QuotaCommand::Remove { prefix } => {
            quotas::set(&client, (prefix, None), timeout, &Terminal).await?;
        }
        QuotaCommand::List(output) => {
            let all = quotas::list(&client, timeout).await?;
            print_data(match output.format() {
                Format::Json => all.iter().map(|quota| format!("{}\n", quota.json())).collect(),
                Format::Text => text(&all),
            })?;
        }
    }
    Ok(Code::Done)
}

/// A table of the fullest quotas for `quorate status`, or nothing if there are none.
pub(super) fn summary(usage: &Usage) -> String {
    let mut shown = usage.quotas.clone();
    shown.sort_by_key(|quota| Reverse((quota.usage.percent(), quota.usage.bytes)));
    shown.truncate(IN_STATUS_MAX);
    let table = text(&shown);
    match usage.quota_count {
        count if count > shown.len() as u64 => {
            format!("{table}These are the fullest of {count} quotas; see `quorate quota list`.\n")
        }
        _ => table,
    }
}

/// A table of quotas, or nothing if there are none.
fn text(all: &[Quota]) -> String {
    let has_shards = all.iter().any(|quota| quota.shard.is_some());
    let mut rows = vec![["QUOTA", "KEYS", "USED", "LIMIT", "FULL", "SHARD"].map(str::to_owned)];
    rows.extend(all.iter().map(|quota| {
        [
            format!("{}*", escaped(quota.usage.prefix.as_bytes())),
            quota.usage.keys.to_string(),
            size(quota.usage.bytes),
            size(quota.usage.bytes_max),
            format!("{}%", quota.usage.percent()),
            quota.shard.map(|id| id.0.to_string()).unwrap_or_default(),
        ]
    }));
    let rows: Vec<_> = rows.iter().map(|row| &row[..if has_shards { 6 } else { 5 }]).collect();
    if all.is_empty() { String::new() } else { table(&rows) }
}
