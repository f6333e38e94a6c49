//! Runs the steps of the shell and of scripts.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_admin::Usage;
use quorate_admin::health::{Health, ShardsHealth};
use quorate_client::router::Router;

use super::grammar::{Grammar, ShellStep};
use crate::admin::{doctor, settings, status};
use crate::data::hints::DirectoryHint;
use crate::data::{Input, answer};
use quorate_cli_io::args::{ConnectArgs, Consistency, Format, RequestArgs};
use quorate_cli_io::connect::{ClusterTarget, STATUS_TIMEOUT};
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{is_at_terminal, print_data, print_message};
use quorate_local_cluster::control;

/// The origin of a step. Steps from a script never prompt the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InputSource {
    Prompt,
    Script,
}

/// A client, and the options that the shell or script was started with.
#[derive(Clone, Debug)]
pub(crate) struct ShellSession {
    pub(crate) client: Router,
    pub(crate) target: ClusterTarget,
    pub(crate) request: RequestArgs,
    pub(crate) consistency: Consistency,
    /// In the shell of `quorate up`: the directory of its cluster.
    pub(crate) up: Option<PathBuf>,
}

impl ShellSession {
    pub(crate) async fn open(
        connect: &ConnectArgs,
        request: RequestArgs,
        consistency: Consistency,
    ) -> Result<Self, Failure> {
        let target = ClusterTarget::with_login(connect)?;
        let client = target.connect(request.timeout).await?;
        Ok(Self { client, target, request, consistency, up: None })
    }

    pub(crate) fn grammar(&self) -> Grammar {
        let grammar = Grammar::new(self.request, self.consistency);
        if self.up.is_some() { grammar } else { grammar.without_processes() }
    }

    /// Runs one step and prints its result. A missing key is a result, not an error.
    pub(crate) async fn perform(&self, step: ShellStep, from: InputSource) -> Result<(), Failure> {
        match step {
            ShellStep::Data(mut command) => {
                let format = command.common().request.format();
                let stdin_is_free = false;
                let mut input = Input::take(&command, stdin_is_free)?;
                input.may_ask = from == InputSource::Prompt && is_at_terminal();
                // Show hints only on a terminal. In a script, they would cost an extra request for each missing key.
                let hint = DirectoryHint::of(&mut command).filter(|_| io::stdin().is_terminal());
                let reply = answer(&self.client, *command, input).await?;
                if let Some(reply) = &reply
                    && (reply.code != Code::Unmet || format == Format::Json)
                {
                    print_data(reply.for_script(format))?;
                }
                if let Some(hint) = hint {
                    hint.print(&self.client, reply.as_ref()).await;
                }
                if let Some(reply) = reply.filter(|reply| reply.code == Code::Unmet) {
                    return Err(Failure::new(Code::Unmet, reply.note));
                }
            }
            ShellStep::Settings { command } => {
                let request = self.request;
                settings::perform(&self.client, command, request.timeout, request.format()).await?;
            }
            ShellStep::Sleep { ms } => tokio::time::sleep(Duration::from_millis(ms)).await,
            ShellStep::Status => {
                let health = Health::diagnose(&self.client, STATUS_TIMEOUT).await;
                let usage = Usage::take(&self.client, &health, STATUS_TIMEOUT).await;
                let shards = ShardsHealth::take(&self.client, &health, STATUS_TIMEOUT).await;
                status::print(&health, shards.as_ref(), &usage, self.request.format())?;
                status::judge(&health, shards.as_ref())?;
            }
            ShellStep::Doctor => match doctor::examine(&self.target, self.request.timeout).await? {
                (Code::Done, summary) => print_message(&summary),
                (code, summary) => return Err(Failure::new(code, summary)),
            },
            ShellStep::Kill { node } => control::kill(self.own_cluster()?, node).await?,
            ShellStep::Restart { node } => control::restart(self.own_cluster()?, node).await?,
            // Never reached: `shell::run_lines` ends first.
            ShellStep::Quit => {}
        }
        Ok(())
    }

    /// Returns the directory of the cluster whose processes this shell may kill. A shell started with `--server` may be
    /// connected to a different cluster.
    fn own_cluster(&self) -> Result<&Path, Failure> {
        self.up.as_deref().ok_or_else(|| {
            Failure::usage(
                "this shell did not start the cluster, so it cannot kill or restart machines; run \
                 `quorate up kill N` or `quorate up restart N` in the directory where the cluster was \
                 started",
            )
        })
    }
}
