//! Keys as a tree, with `/` as the separator: for `ls`, and for completion in the shell.

use quorate_admin::json::BytesField;
use quorate_client::router::command::{CommandError, Get, Item, Range};
use quorate_client::router::{Cut, Listing, ReadOptions, Refused, Router};
use quorate_client::{Error, Key, Revision};
use serde::Serialize;

use super::at;
use super::keys::{PARTIAL, read_options};
use crate::args::{self};
use crate::wildcard::print_wildcard;
use quorate_cli_io::args::Format;
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::{CommandOutput, escaped, json_line, print_data, print_message};

/// The maximum number of keys per request. If a page ends inside a directory, the next request skips the rest of that
/// directory.
const PAGE_KEYS_MAX: u32 = 256;

/// Lists the keys with a prefix, each truncated after the next `/`, without duplicates. All pages come from the same
/// snapshot.
pub(crate) struct Children<'a> {
    client: &'a Router,
    prefix: Key,
    at: Option<Revision>,
    /// The cross-shard snapshot from which the first page was read, if any. Takes precedence over `at`.
    cut: Option<Cut>,
    options: ReadOptions,
    /// The first key of the next page, or `None` after the last page.
    from: Option<Key>,
    last: Option<Key>,
    is_partial: bool,
}

impl<'a> Children<'a> {
    pub(crate) fn of(
        client: &'a Router,
        prefix: &str,
        at: Option<Revision>,
        options: ReadOptions,
    ) -> Self {
        let from = Some(prefix.into());
        Self {
            client,
            prefix: prefix.into(),
            at,
            cut: None,
            options,
            from,
            last: None,
            is_partial: false,
        }
    }

    /// Returns the next page, or `None` after the last page.
    pub(crate) async fn next_page(&mut self) -> Result<Option<Vec<Key>>, Error> {
        let Some(from) = self.from.take() else { return Ok(None) };
        let range = Range::Span(from, end_of(&self.prefix));
        let get =
            Get { at: self.at, limit: Some(PAGE_KEYS_MAX), keys_only: true, ..Get::of(range) };
        let listing = match (&self.cut, &self.last) {
            (Some(cut), _) => Listing::new(self.client, get, self.options).as_of(cut),
            (None, Some(_)) => Listing::new(&self.client.pinned(), get, self.options),
            (None, None) => Listing::new(self.client, get, self.options),
        };
        let mut listing = listing.readable_part_of(Range::prefix(&self.prefix));
        let mut items = Vec::new();
        let mut children = Vec::new();
        while let Some(more) = listing.next().await? {
            items.extend(more);
        }
        self.is_partial |= listing.is_partial();
        for item in &items {
            let key = item.key.as_bytes();
            let slash = key.iter().skip(self.prefix.len()).position(|byte| *byte == b'/');
            let length = slash.map_or(key.len(), |at| self.prefix.len() + at + 1);
            let child = Key::from(key[..length].to_vec());
            // If a page ends with a key that is not a directory, the next page starts with the same key.
            self.from = if slash.is_some() { end_of(&child) } else { Some(child.clone()) };
            if self.last.as_ref() != Some(&child) {
                self.last = Some(child.clone());
                children.push(child);
            }
        }
        self.at = self.at.or(listing.first().map(|found| found.result.revision));
        self.cut = self.cut.take().or_else(|| listing.cut().cloned());
        if let Some(at) = self.at.filter(|_| self.cut.is_none()) {
            // The next page may come from a node that lags.
            self.options = self.options.at_least(at);
        }
        let is_last_page = items.len() < PAGE_KEYS_MAX as usize;
        if is_last_page || self.from == end_of(&self.prefix) {
            self.from = None;
        }
        Ok(Some(children))
    }

    /// Looks up a key in the snapshot of the first page. Returns `None` if that snapshot may not cover the key's shard.
    async fn beside(&self, key: Get) -> Result<Option<Vec<Item>>, Error> {
        let shard = match self.cut.as_ref().map(|cut| &cut.0[..]) {
            None => self.client.pinned(),
            Some([(_, shard, _)]) => self.client.shard(*shard)?,
            Some(_) => return Ok(None),
        };
        let options = self.options.at_least(self.at.unwrap_or_default());
        match Listing::new(&shard, Get { at: self.at, ..key }, options).all().await {
            Err(Error::Failed(CommandError::Moved(_))) => Ok(None),
            found => found.map(Some),
        }
    }
}

/// The first key after all keys with this prefix.
fn end_of(prefix: &Key) -> Option<Key> {
    match Range::prefix(prefix) {
        Range::Span(_, end) => end,
        Range::Key(_) => None,
    }
}

/// The JSON output for one entry of `ls`. `directory` is `null` if there is no such key or directory.
#[derive(Serialize)]
struct ChildJson<'a> {
    #[serde(flatten)]
    key: BytesField<'a>,
    directory: Option<bool>,
}

/// Prints whole paths, so that each line can be given to `read` or `ls`.
pub(crate) async fn ls(client: &Router, args: args::Ls) -> Result<Option<CommandOutput>, Failure> {
    let args::Ls { directory, at, consistency, common, .. } = args;
    let name = directory.unwrap_or_default();
    let is_prefix = name.is_empty() || name.ends_with('/');
    let prefix = if is_prefix { name.clone() } else { format!("{name}/") };
    let options = read_options(common.request, consistency);
    let at = at::revision(client, at, &Range::prefix(&prefix.as_str().into()), options).await?;
    let print = |child: &Key| {
        let is_directory = child.len() > prefix.len() && child.as_bytes().ends_with(b"/");
        let key = BytesField::new("key", child.as_bytes());
        print_data(match common.request.format() {
            Format::Text => format!("{}\n", escaped(child.as_bytes())),
            Format::Json => json_line(ChildJson { key, directory: Some(is_directory) }),
        })
    };
    let mut children = Children::of(client, &prefix, at, options);
    let first_page = children.next_page().await?.unwrap_or_default();
    // As in Unix, `ls` of a plain key prints its name. Unlike in Unix, the same name can also be a directory.
    let mut own = Vec::new();
    if !is_prefix {
        let range = Range::Key(name.as_str().into());
        let get = Get { keys_only: true, ..Get::of(range) };
        let found = match children.beside(get.clone()).await {
            Ok(None) if at.is_none() => Listing::new(client, get, options).all().await,
            found => found.map(Option::unwrap_or_default),
        };
        match found {
            // The user may have permission for the directory only.
            Err(Error::Refused(Refused::Denied(_))) if !first_page.is_empty() => {}
            found => own = found?,
        }
    }
    own.iter().map(|item| &item.key).chain(&first_page).try_for_each(print)?;
    while let Some(page) = children.next_page().await? {
        page.iter().try_for_each(print)?;
    }
    if children.is_partial {
        print_message(PARTIAL);
    }
    if children.last.is_some() || !own.is_empty() || name.is_empty() {
        return Ok(None);
    }
    print_wildcard("list", &name);
    let json = ChildJson { key: BytesField::new("key", name.as_bytes()), directory: None };
    let missing = CommandOutput::missing(&name, json);
    Ok(Some(CommandOutput { note: format!("no such key or directory: {name}"), ..missing }))
}
