//! `whoami`: the name, the permissions and the quotas of the current user.

use std::fmt::Write as _;

use quorate_admin::whoami::json;
use quorate_cli_io::args::RequestArgs;
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::CommandOutput;
use quorate_client::router::command::Range;
use quorate_client::router::{ReadOptions, Router};
use quorate_protocol::access::{Name, Permissions};
use quorate_protocol::units::{self, SIZES};

pub(super) async fn whoami(
    client: &Router,
    request: RequestArgs,
) -> Result<CommandOutput, Failure> {
    let me = client.whoami(ReadOptions::default().timeout(request.timeout)).await?;
    let mut text =
        me.user.as_ref().map_or("not logged in as a user".to_owned(), |it| format!("user {it}"));
    if !me.roles.is_empty() {
        let roles: Vec<_> = me.roles.iter().map(Name::as_str).collect();
        let _ = write!(text, "\nroles: {}", roles.join(", "));
    }
    match &me.permissions {
        Permissions::All => text += "\nmay do everything",
        Permissions::Granted(grants) if grants.is_empty() => text += "\nmay use no keys",
        Permissions::Granted(grants) => {
            for grant in grants {
                let keys = match &grant.keys {
                    keys if *keys == Range::all() => "every key".to_owned(),
                    keys if *keys == Range::prefix(keys.first()) => {
                        format!("the prefix {}", keys.first())
                    }
                    keys => keys.to_string(),
                };
                let _ = write!(text, "\nmay {} {keys}", grant.permissions());
            }
        }
    }
    for quota in &me.quotas.0 {
        let limit = units::format(quota.bytes_max, SIZES);
        let _ = write!(text, "\nquota of {}: {}% of {limit} used", quota.prefix, quota.percent());
    }
    Ok(CommandOutput::text(text, json(&me)))
}
