//! The options of a machine, and of the commands that read an archive.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use quorate_cli_io::args::parse_duration;

use crate::core::{ArchiveKey, Error};

/// A shorter secret is probably a password, which could be guessed.
const SECRET_BYTES_MIN: usize = 32;
const SECRET_BYTES_MAX: u64 = 4_096;

#[derive(Clone, Debug, Args)]
pub struct ArchiveArgs {
    /// Copy the cluster continuously to this archive: s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH or
    /// file:///DIRECTORY. Use the same address on every machine. Credentials come from the environment, or from the
    /// instance's role
    #[arg(long, env = "QUORATE_ARCHIVE", value_name = "URL", hide_env_values = true)]
    pub(super) archive: Option<String>,
    #[command(flatten)]
    pub(super) key: KeyArgs,
    /// The time between two uploads. If all disks are lost, so are the writes of about this time
    #[arg(long, env = "QUORATE_ARCHIVE_INTERVAL", value_name = "TIME", default_value = "5s")]
    #[arg(value_parser = parse_interval)]
    pub(super) archive_interval: Duration,
    /// The time for which every state can be restored from the archive
    #[arg(long, env = "QUORATE_ARCHIVE_KEEP", value_name = "TIME", default_value = "7d")]
    #[arg(value_parser = parse_keep)]
    pub(super) archive_keep: Duration,
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let allowed = Duration::from_millis(50)..=Duration::from_secs(3_600);
    Some(parse_duration(text)?).filter(|it| allowed.contains(it)).ok_or("use 50ms to 1h".to_owned())
}

/// Other options take a bare number as seconds. Here, that would delete a week of backups.
fn parse_keep(text: &str) -> Result<Duration, String> {
    match text.ends_with(char::is_alphabetic) {
        true => parse_duration(text),
        false => Err("add a unit, as in 7d".to_owned()),
    }
}

#[derive(Clone, Debug, Args)]
pub struct KeyArgs {
    /// The file with the secret that encrypts the archive, or `none` for an archive without encryption
    #[arg(
        long,
        env = "QUORATE_ARCHIVE_KEY",
        value_name = "FILE",
        default_value = "/etc/quorate/archive.key"
    )]
    #[arg(hide_env_values = true)]
    archive_key: PathBuf,
}

impl KeyArgs {
    pub fn read(&self) -> Result<ArchiveKey, Error> {
        use std::io::Read as _;

        let file = &self.archive_key;
        if file == Path::new("none") {
            return Ok(ArchiveKey::NONE);
        }
        let mut secret = Vec::new();
        let read = std::fs::File::open(file)
            .and_then(|it| it.take(SECRET_BYTES_MAX + 1).read_to_end(&mut secret));
        let why = match read {
            Err(error) => error.to_string(),
            Ok(length) if length as u64 > SECRET_BYTES_MAX => "it is too long for a key".to_owned(),
            Ok(_) if secret.trim_ascii().len() < SECRET_BYTES_MIN => {
                format!("it has fewer than {SECRET_BYTES_MIN} characters")
            }
            Ok(_) => return Ok(ArchiveKey::of(secret.trim_ascii())),
        };
        // A name without an extension may be the secret itself, given by mistake.
        let is_name = file.extension().is_some() || file.exists();
        let name = if is_name { format!(" {}", file.display()) } else { String::new() };
        Err(Error::Bucket(format!(
            "cannot use the archive's key file{name}: {why}; name the file with the archive's key in --archive-key, or \
             `none` for an archive without encryption"
        )))
    }
}
