//! `quorate settings`: shows and changes the settings of a cluster.

use std::time::Duration;

use quorate_admin::Operator;
use quorate_admin::health::Health;
use quorate_client::router::{ReadOptions, Router};
use quorate_mqtt::devices::fixed_prefix;
use quorate_protocol::settings::Settings;

use super::upgrade;
use crate::args::{self, SettingsCommand};
use quorate_cli_common::args::Format;
use quorate_cli_common::connect::ClusterTarget;
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::output::{print_data, table};

pub(crate) async fn settings(args: args::Settings) -> Result<Code, Failure> {
    let args::Settings { command, timeout, output, connect } = args;
    let client = ClusterTarget::with_login(&connect)?.connect(timeout).await?;
    perform(&client, command, timeout, output.format()).await?;
    Ok(Code::Done)
}

/// Changes a setting if `command` asks for that. Then prints one setting or all settings.
pub(crate) async fn perform(
    client: &Router,
    command: Option<SettingsCommand>,
    timeout: Duration,
    format: Format,
) -> Result<(), Failure> {
    let settings = match &command {
        Some(SettingsCommand::Set { name, value }) => {
            if name == "mqtt_prefix" {
                check_prefix(client, value, timeout).await?;
            }
            if !Settings::is_in_release_1_0(name) {
                check_upgraded(client, name, timeout).await?;
            }
            Operator::new(client).set_setting(name, value, timeout).await?
        }
        _ => Operator::new(client).settings(timeout).await?,
    };
    let mut rows: Vec<_> = settings.iter().map(|(name, value)| [name.to_owned(), value]).collect();
    let mut text = table(&rows);
    if let Some(SettingsCommand::Get { name: wanted }) = command {
        rows.retain(|[name, _]| *name == wanted);
        let [[_, value]] = rows.as_slice() else {
            return Err(Failure::usage(format!(
                "unknown setting '{wanted}'; run `quorate settings` to list all settings"
            )));
        };
        text = format!("{value}\n");
    }
    print_data(match format {
        Format::Text => text,
        Format::Json => {
            let fields = rows.into_iter().map(|[name, value]| (name, value.into()));
            format!("{}\n", serde_json::Value::Object(fields.collect()))
        }
    })
}

/// Refuses to change `mqtt_prefix` once devices have used it. The gateways keep the original prefix, so a new value
/// would be misleading.
async fn check_prefix(client: &Router, wanted: &str, timeout: Duration) -> Result<(), Failure> {
    match fixed_prefix(client, ReadOptions::default().timeout(timeout)).await? {
        Some(fixed) if fixed != wanted.trim() => Err(Failure::usage(format!(
            "mqtt_prefix is permanently set to '{fixed}', because devices have already used it; a \
             different prefix requires a new cluster"
        ))),
        _ => Ok(()),
    }
}

/// Fails if a restore has set an `mqtt_prefix` that cannot take effect, because a device connected before the restore.
/// Only an administrator can restore settings, and can read what this check needs, so it ignores failed reads.
pub(crate) async fn check_restored_prefix(
    client: &Router,
    timeout: Duration,
) -> Result<(), Failure> {
    let fixed = fixed_prefix(client, ReadOptions::default().timeout(timeout)).await;
    let Ok(Some(fixed)) = fixed else { return Ok(()) };
    let Ok(settings) = Operator::new(client).settings(timeout).await else { return Ok(()) };
    let wanted = settings.mqtt_prefix;
    if wanted == fixed || wanted == Settings::default().mqtt_prefix {
        return Ok(());
    }
    Err(Failure::refused(format!(
        "the keys were restored, but MQTT devices cannot use them: their topics have the prefix \
         '{wanted}', and a device that connected earlier has permanently set it to '{fixed}'; \
         restore into a new cluster, and start its machines without --mqtt until then"
    )))
}

/// Requires state machine version 2 for a setting added after 1.0. Such a setting changes the format of the servers'
/// files, after which release 1.0 cannot start from them.
async fn check_upgraded(client: &Router, name: &str, timeout: Duration) -> Result<(), Failure> {
    if Health::take(client, timeout).await.newest_state().is_some_and(|state| state.rules >= 2) {
        return Ok(());
    }
    Err(Failure::refused(format!("{name} requires state machine version 2; {}", upgrade::FINISH)))
}
