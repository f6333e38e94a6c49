//! Keys as files: the key `PREFIXdb/url` is the file `db/url`, whose exact bytes are the value.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

use quorate_admin::backup::left_out;
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::print_message;
use quorate_client::router::command::{COMMAND_BYTES_MAX, Get, Item};
use quorate_client::router::{Listing, Router};
use quorate_client::{Key, LeaseId, Value};
use quorate_protocol::units::counted;

use super::at::{self, Past};
use super::keys::{prefix_range, read_options};
use crate::args;

/// The only name that is no key, so that the root of a repository can be imported.
const GIT: &str = ".git";

/// The longest name that common file systems allow.
const NAME_BYTES_MAX: usize = 255;

/// Returns whether a path on the command line means a directory.
pub(super) fn is_named(path: &Path) -> bool {
    path.is_dir() || path.as_os_str().as_bytes().ends_with(b"/")
}

/// Reads all files below a directory, as keys with this prefix.
pub(super) fn read(root: &Path, prefix: &str) -> Result<BTreeMap<Key, Value>, Failure> {
    let read = |relative: PathBuf| {
        let path = root.join(&relative);
        if path.metadata().map_err(cannot("read", &path))?.len() > COMMAND_BYTES_MAX as u64 {
            return Err(Failure::refused(format!(
                "{} is too large for a value; move it away",
                path.display()
            )));
        }
        let key = [prefix.as_bytes(), relative.as_os_str().as_bytes()].concat();
        Ok((key.into(), fs::read(&path).map_err(cannot("read", &path))?.into()))
    };
    files(root)?.into_iter().map(read).collect()
}

/// Writes the permanent keys of a prefix as files.
pub(super) async fn export(client: &Router, args: &args::Backup) -> Result<(), Failure> {
    let args::Backup { file: root, prefix, .. } = args;
    check_prefix(prefix)?;
    let mut others = if root.exists() { files(root)? } else { Vec::new() };
    if !others.is_empty() && !args.force {
        return Err(Failure::usage(format!(
            "{} already has files; add --force to overwrite them",
            root.display()
        )));
    }
    let options = read_options(args.common.request, args.consistency);
    let range = prefix_range(prefix);
    let listing = |at| Listing::new(client, Get { at, ..Get::of(range.clone()) }, options);
    let mut items = match at::moment(client, args.at, &range, options).await? {
        Past::Revision(at) => listing(at).all().await?,
        Past::Cut(cut) => listing(None).as_of(&cut).all().await?,
    };
    let expiring = items.extract_if(.., |item| item.lease != LeaseId::NONE).count();
    let paths = items.iter().map(|item| path_of(&item.key, prefix, &items));
    let paths = paths.collect::<Result<Vec<_>, _>>()?;
    let written: BTreeSet<_> = paths.iter().copied().collect();
    others.retain(|it| !written.contains(it.as_path()));
    let directories: BTreeSet<_> = paths.iter().flat_map(|it| it.ancestors().skip(1)).collect();
    let is_in_the_way = |other: &&PathBuf| {
        directories.contains(other.as_path()) || other.ancestors().any(|it| written.contains(it))
    };
    if let Some(other) = others.iter().find(is_in_the_way) {
        return Err(Failure::refused(format!(
            "nothing was written: {} has no key, and is in the way of another file; move it away",
            root.join(other).display()
        )));
    }
    // The values may be secrets, so only their owner may use new directories and files.
    let create = |path: &Path| {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(cannot("create", path))
    };
    create(root)?;
    for (relative, item) in paths.iter().zip(&items) {
        let path = root.join(relative);
        create(quorate_disk::parent(&path))?;
        let file =
            fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(&path);
        file.and_then(|mut it| it.write_all(item.value.as_bytes()))
            .map_err(cannot("write", &path))?;
    }
    for other in others {
        print_message(&format!(
            "warning: {} has no key, and was left as it is",
            root.join(other).display()
        ));
    }
    print_message(&format!("wrote {}{}", counted(items.len(), "file"), left_out(expiring as u64)));
    Ok(())
}

pub(super) fn check_prefix(prefix: &str) -> Result<(), Failure> {
    if prefix.is_empty() || prefix.ends_with('/') {
        return Ok(());
    }
    Err(Failure::usage(format!("the prefix must end with a slash; use --prefix {prefix}/")))
}

/// Returns the relative path of a key's file. `all` is sorted by key.
fn path_of<'a>(key: &'a Key, prefix: &str, all: &[Item]) -> Result<&'a Path, Failure> {
    let relative = &key.as_bytes()[prefix.len()..];
    let is_name = |name: &[u8]| {
        let is_special = ["", ".", ".."].iter().any(|it| name == it.as_bytes())
            || name.eq_ignore_ascii_case(GIT.as_bytes());
        !is_special && !name.contains(&0) && name.len() <= NAME_BYTES_MAX
    };
    let below = [key.as_bytes(), b"/"].concat();
    let next = all.get(all.partition_point(|item| item.key.as_bytes() < &below[..]));
    let why = if !relative.split(|byte| *byte == b'/').all(is_name) {
        "is no valid path"
    } else if next.is_some_and(|item| item.key.as_bytes().starts_with(&below)) {
        "would be both a file and a directory"
    } else {
        return Ok(Path::new(OsStr::from_bytes(relative)));
    };
    Err(Failure::refused(format!(
        "nothing was written: the key {key} {why}; export to a file instead"
    )))
}

/// Returns the relative paths of all files. A symbolic link is refused, because it could publish any file of this
/// machine, or overwrite one.
fn files(root: &Path) -> Result<Vec<PathBuf>, Failure> {
    let mut found = Vec::new();
    let mut directories = vec![PathBuf::new()];
    while let Some(directory) = directories.pop() {
        let path = root.join(&directory);
        for entry in fs::read_dir(&path).map_err(cannot("read", &path))? {
            let entry = entry.map_err(cannot("read", &path))?;
            let kind = entry.file_type().map_err(cannot("read", &path))?;
            match directory.join(entry.file_name()) {
                _ if entry.file_name() == GIT => {}
                relative if kind.is_dir() => directories.push(relative),
                relative if kind.is_file() => found.push(relative),
                _ => {
                    return Err(Failure::usage(format!(
                        "{} is a symbolic link or a special file; replace it with a regular file",
                        entry.path().display()
                    )));
                }
            }
        }
    }
    Ok(found)
}

fn cannot<'a>(what: &'a str, path: &'a Path) -> impl Fn(io::Error) -> Failure + 'a {
    move |error| Failure::usage(format!("cannot {what} {}: {error}", path.display()))
}
