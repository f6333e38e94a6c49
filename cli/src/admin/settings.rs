//! `quorate settings`: shows and changes the settings of a cluster.

use crate::args::{self, Format, SettingsChange};
use crate::common::exit::{Code, Failure};
use crate::common::output::{print_data, table};
use crate::connect::Target;

/// Shows the settings, after changing one if asked to.
pub(crate) async fn settings(args: args::Settings) -> Result<Code, Failure> {
    let args::Settings { change, timeout, output, connect } = args;
    let client = Target::with_login(&connect)?.connect(timeout).await?;
    let settings = match change {
        None => client.settings(timeout).await?,
        Some(SettingsChange::Set { name, value }) => {
            client.set_setting(&name, &value, timeout).await?
        }
    };
    let all = settings.iter().map(|(name, value)| [name.to_owned(), value]);
    print_data(match output.format() {
        Format::Text => table(&all.collect::<Vec<_>>()),
        Format::Json => {
            let fields = all.map(|[name, value]| (name, value.into()));
            format!("{}\n", serde_json::Value::Object(fields.collect()))
        }
    })?;
    Ok(Code::Done)
}
