//! `quorate context`: connection settings that are saved under a name.
//!
//! Contexts are stored in `$XDG_CONFIG_HOME/quorate/contexts.json` or `~/.config/quorate/contexts.json`. The file
//! contains no secrets: only addresses, the path of the certificates, and a user name.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use serde::{Deserialize, Serialize};

use crate::args::{Format, OutputArgs};
use crate::exit::{Code, Failure};
use crate::output::{json_line, print_data, print_message, table};

#[derive(Debug, Subcommand)]
pub enum ContextCommand {
    /// Save connection settings as a context, replacing any context with the same name. Passwords are never saved
    Add {
        /// The name of the context
        name: String,
        /// The addresses of the cluster's machines
        #[arg(long, env = "QUORATE_SERVER", value_name = "ADDR[,ADDR]", value_delimiter = ',')]
        #[arg(required = true)]
        server: Vec<String>,
        /// The directory with the TLS certificates, as created by `quorate certs`
        #[arg(long, env = "QUORATE_TLS", value_name = "DIR")]
        tls: Option<PathBuf>,
        /// Log in as this user
        #[arg(long, env = "QUORATE_USER", value_name = "NAME")]
        user: Option<String>,
    },
    /// Select the current context, which commands use unless they specify another cluster
    Use {
        /// The name of the context
        name: String,
    },
    /// Stop using the current context, without deleting it
    Unset,
    /// List all contexts. A star marks the context that is in use
    List(OutputArgs),
    /// Delete a saved context
    Remove {
        /// The name of the context
        name: String,
    },
}

/// The contents of the contexts file.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Contexts {
    pub current: Option<String>,
    contexts: BTreeMap<String, Context>,
}

/// One saved connection.
#[derive(Debug, Serialize, Deserialize)]
pub struct Context {
    pub server: Vec<String>,
    /// The absolute path of the certificate directory.
    pub tls: Option<PathBuf>,
    pub user: Option<String>,
}

#[derive(Serialize)]
struct ContextJson<'a> {
    name: &'a str,
    current: bool,
    in_use: bool,
    server: &'a [String],
    tls: Option<&'a PathBuf>,
    user: Option<&'a str>,
}

impl Contexts {
    /// Reads the contexts file. A missing file counts as empty. A damaged file is an error, because ignoring it could
    /// send the command to a different cluster.
    pub fn load() -> Result<Self, Failure> {
        let Some(file) = file() else { return Ok(Self::default()) };
        let parsed = match std::fs::read(&file) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(io::Error::from),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(error),
        };
        parsed.map_err(|why| Failure::usage(format!("cannot read {}: {why}", file.display())))
    }

    pub fn get(&self, name: &str) -> Result<&Context, Failure> {
        self.contexts.get(name).ok_or_else(|| {
            Failure::usage(format!(
                "the context '{name}' does not exist; see `quorate context list`"
            ))
        })
    }

    /// Replaces the contexts file atomically.
    fn save(&self) -> Result<(), Failure> {
        let file = file().ok_or_else(|| {
            Failure::usage(
                "cannot save the context, because there is no configuration directory; set HOME or \
                 XDG_CONFIG_HOME",
            )
        })?;
        let write = || -> io::Result<()> {
            let dir = file.parent().expect("the file is in a directory");
            std::fs::create_dir_all(dir)?;
            let mut new = tempfile::NamedTempFile::new_in(dir)?;
            writeln!(new, "{}", serde_json::to_string_pretty(self)?)?;
            new.as_file().sync_all()?;
            new.persist(&file)?;
            Ok(())
        };
        write().map_err(Failure::cannot(format!("write {}", file.display())))
    }

    /// Returns the context that commands in this directory use without `--context`, and a warning if it is not the
    /// current context.
    fn in_use(&self, local: Option<&Path>) -> (Option<String>, Option<String>) {
        let (used, why) = if std::env::var_os("QUORATE_SERVER").is_some() {
            (None, "QUORATE_SERVER is set".to_owned())
        } else if let Ok(name) = std::env::var("QUORATE_CONTEXT") {
            (Some(name), "QUORATE_CONTEXT is set".to_owned())
        } else if let (Some(dir), Some(name)) = (local, &self.current) {
            let dir = dir.display();
            (
                None,
                format!(
                    "commands in this directory use the local cluster in {dir}, unless you add \
                     --context {name}"
                ),
            )
        } else {
            return (self.current.clone(), None);
        };
        let overridden = self.current.as_ref().filter(|name| Some(*name) != used.as_ref());
        let warning = overridden
            .map(|name| format!("warning: the current context, {name}, is not used: {why}"));
        (used, warning)
    }

    fn print(&self, format: Format, local: Option<&Path>) -> Result<(), Failure> {
        let (used, warning) = self.in_use(local);
        let mut rows = Vec::new();
        let mut lines = String::new();
        for (name, Context { server, tls, user }) in &self.contexts {
            let is_current = self.current.as_ref() == Some(name);
            let is_used = used.as_ref() == Some(name);
            rows.push([
                format!("{} {name}", if is_used { '*' } else { ' ' }),
                server.join(","),
                user.as_ref().map(|user| format!("user {user}")).unwrap_or_default(),
                tls.as_ref().map(|dir| format!("TLS {}", dir.display())).unwrap_or_default(),
            ]);
            lines += &json_line(ContextJson {
                name,
                current: is_current,
                in_use: is_used,
                server,
                tls: tls.as_ref(),
                user: user.as_deref(),
            });
        }
        match format {
            Format::Json => print_data(lines),
            Format::Text if rows.is_empty() => {
                print_message(
                    "no contexts are saved; add one with `quorate context add NAME --server ADDR`",
                );
                Ok(())
            }
            Format::Text => {
                print_data(table(&rows))?;
                if let Some(warning) = warning {
                    print_message(&warning);
                }
                Ok(())
            }
        }
    }
}

/// Runs a `quorate context` command. `local` is the directory of the `quorate up` cluster, if one was found.
pub fn context(command: ContextCommand, local: Option<&Path>) -> Result<Code, Failure> {
    let mut saved = Contexts::load()?;
    let mut note = None;
    match command {
        ContextCommand::List(output) => {
            return saved.print(output.format(), local).map(|()| Code::Done);
        }
        ContextCommand::Add { name, server, tls, user } => {
            if name.is_empty() {
                return Err(Failure::usage("the context name must not be empty"));
            }
            let server = server.iter().map(|text| quorate_client::parse_address(text.trim()));
            let server = server.collect::<Result<_, _>>().map_err(Failure::usage)?;
            let tls = tls.map(std::path::absolute).transpose().map_err(Failure::usage)?;
            if saved.current.as_ref() != Some(&name) {
                note = Some(format!(
                    "saved the context; to make it the current one, run `quorate context use {name}`"
                ));
            }
            saved.contexts.insert(name, Context { server, tls, user });
        }
        ContextCommand::Use { name } => {
            saved.get(&name)?;
            saved.current = Some(name);
            note = saved.in_use(local).1;
        }
        ContextCommand::Unset => saved.current = None,
        ContextCommand::Remove { name } => {
            saved.get(&name)?;
            saved.contexts.remove(&name);
            saved.current.take_if(|current| *current == name);
        }
    }
    saved.save()?;
    if let Some(note) = note {
        print_message(&note);
    }
    Ok(Code::Done)
}

fn file() -> Option<PathBuf> {
    let absolute = |name| std::env::var_os(name).map(PathBuf::from).filter(|dir| dir.is_absolute());
    let config = absolute("XDG_CONFIG_HOME").or_else(|| Some(absolute("HOME")?.join(".config")))?;
    Some(config.join("quorate").join("contexts.json"))
}
