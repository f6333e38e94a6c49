//! Finds the password for a database in the same places as libpq.

use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

/// Returns the password from `PGPASSWORD` if that is set, and otherwise from the password file. `wanted` holds the
/// host, port, database and user.
pub(crate) fn find(wanted: [&str; 4]) -> Result<Option<String>, String> {
    if let Some(password) = variable("PGPASSWORD") {
        return Ok(Some(password));
    }
    let named = variable("PGPASSFILE").map(PathBuf::from);
    let is_named = named.is_some();
    let Some(path) = named.or_else(|| Some(std::env::home_dir()?.join(".pgpass"))) else {
        return Ok(None);
    };
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound || !is_named => return Ok(None),
        Err(error) => return Err(format!("cannot read {}: {error}", path.display())),
    };
    // Allow group access, because a service needs it to read a file that root owns.
    if path.metadata().is_ok_and(|found| found.permissions().mode() & 0o007 != 0) {
        let path = path.display();
        return Err(format!("every user can read the passwords in {path}; run `chmod o= {path}`"));
    }
    Ok(look_up(&text, wanted))
}

/// An environment variable that is not empty.
pub(crate) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// The password of the first line that matches.
fn look_up(file: &str, wanted: [&str; 4]) -> Option<String> {
    let lines = file.lines().filter(|line| !line.starts_with('#')).map(fields);
    let matches = |fields: &Vec<String>| {
        fields.iter().zip(wanted).all(|(field, wanted)| field == "*" || field == wanted)
    };
    lines.filter(matches).find_map(|fields| fields.into_iter().nth(wanted.len()))
}

/// Splits a line at colons. A backslash escapes the next character.
fn fields(line: &str) -> Vec<String> {
    let mut fields = Vec::new();
    let mut field = String::new();
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match character {
            ':' => fields.push(std::mem::take(&mut field)),
            '\\' => field.push(characters.next().unwrap_or('\\')),
            other => field.push(other),
        }
    }
    fields.push(field);
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_matching_line_has_the_password() {
        let file = "#*:*:*:*:comment\n\na:5432\na:5432:db:sink:one\\:two\\\\\n*:*:*:sink:any\n";
        assert_eq!(look_up(file, ["a", "5432", "db", "sink"]).unwrap(), "one:two\\");
        assert_eq!(look_up(file, ["b", "5432", "db", "sink"]).unwrap(), "any");
        assert_eq!(look_up(file, ["a", "5432", "db", "other"]), None);
    }
}
