//! Tells a user who was denied some keys which command would allow them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::range::Range;
use crate::units::quote_for_shell;

/// The keys that a user may not read or write, and the facts that determine how to allow it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingGrant {
    pub keys: Range,
    pub is_write: bool,
    /// Whether the user may write the keys. A grant for reading alone could replace that permission.
    pub may_write: bool,
    pub role: SuggestedRole,
}

/// The role that should get a missing permission.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SuggestedRole {
    /// The user's only role, or the one with the user's name.
    Held(String),
    /// A new role with the user's name.
    New,
    /// A role with the user's name exists, and may have permissions that the user must not get.
    Undecided,
}

impl MissingGrant {
    pub(super) fn remedy(&self, user: &str) -> String {
        let role = match &self.role {
            SuggestedRole::Held(role) => role,
            SuggestedRole::New => user,
            SuggestedRole::Undecided => "ROLE",
        };
        let prefix = match self.lock() {
            Some(name) => quote_for_shell(&format!("locks/{name}/")),
            None => self.prefix().map_or("PREFIX".to_owned(), quote_for_shell),
        };
        let needs_both = self.is_write || self.may_write || self.lock().is_some();
        let only = if needs_both { "" } else { " --read" };
        let grant = match self.role {
            SuggestedRole::Held(_) => String::new(),
            _ => format!(" and `quorate user grant {user} {role}`"),
        };
        format!(
            "ask the administrator to run `quorate role allow {role} {prefix}{only}`{grant}. That allows every key \
             that starts with {prefix} to every user with the role {role}"
        )
    }

    /// Returns `None` for all keys, which are rarely meant, and for keys that no prefix in a command describes.
    fn prefix(&self) -> Option<&str> {
        let first = self.keys.first();
        let is_prefix = matches!(self.keys, Range::Key(_)) || self.keys == Range::prefix(first);
        let text = std::str::from_utf8(first.as_bytes()).ok().filter(|_| is_prefix)?;
        // A brace may begin the placeholder for the user's name.
        let is_special = |letter: char| letter.is_control() || matches!(letter, '`' | '{');
        (!text.is_empty() && !text.starts_with('-') && !text.contains(is_special)).then_some(text)
    }

    /// Returns the name of the lock that has these keys. Its clients read and write its whole queue.
    fn lock(&self) -> Option<&str> {
        Some(self.prefix()?.strip_prefix("locks/")?.rsplit_once('/')?.0)
    }
}

impl fmt::Display for MissingGrant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.lock() {
            Some(name) => write!(f, "use the lock {name}"),
            None => write!(f, "{} {}", if self.is_write { "write" } else { "read" }, self.keys),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denial_names_the_command_that_grants_the_permission() {
        let key = |text: &str| Range::Key(text.into());
        for (keys, is_write, may_write, arguments) in [
            (key("shop/mode"), false, false, "shop/mode --read"),
            (key("shop/mode"), false, true, "shop/mode"),
            (Range::prefix(&"a b/".into()), true, false, "'a b/'"),
            (key("locks/shop/job/4bcb"), false, false, "locks/shop/job/"),
            (Range::all(), false, false, "PREFIX --read"),
            (key("a\nb"), true, false, "PREFIX"),
            (key("home/{user}/x"), true, false, "PREFIX"),
        ] {
            let remedy =
                MissingGrant { keys, is_write, may_write, role: SuggestedRole::New }.remedy("ann");
            let commands =
                format!("`quorate role allow ann {arguments}` and `quorate user grant ann ann`");
            assert!(remedy.contains(&commands), "{remedy}");
        }
    }
}
