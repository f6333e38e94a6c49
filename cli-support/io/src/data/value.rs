//! Parses values as they are typed on the command line, in the shell and in scripts.
//!
//! ```text
//! value := "-" | "@" file | "@@" rest | "@=" any | any
//! ```
//!
//! `-` reads standard input, and `@FILE` reads a file. There are two escapes for literal values. `@@REST` means the
//! text `@REST`. `@=TEXT` means TEXT exactly as written, so `@=-` is a dash.

use std::fs::File;
use std::io::{self, Read};

use crate::exit::Failure;

/// The maximum number of bytes read from a file or standard input. The cluster has its own limit, the setting
/// `value_bytes_max`.
pub const INPUT_BYTES_MAX: u64 = 16 << 20;

/// Parses a value. `stdin_is_free` is false if standard input already supplies the commands or another value.
pub fn take_value(args: &str, stdin_is_free: bool) -> Result<Vec<u8>, Failure> {
    if args == "-" {
        if !stdin_is_free {
            return Err(Failure::usage(
                "- means standard input, which is already in use here; use @FILE to read a file, or \
                 @=- for a literal dash",
            ));
        }
        return read_bounded(io::stdin().lock(), "standard input");
    }
    let Some(rest) = args.strip_prefix('@') else { return Ok(args.as_bytes().to_vec()) };
    match (rest.as_bytes().first(), rest) {
        (Some(b'@'), literal) => Ok(literal.as_bytes().to_vec()),
        (Some(b'='), literal) => Ok(literal.as_bytes()[1..].to_vec()),
        (_, file) => read_file(file).map_err(|failure| {
            failure.hint(format!("to use the literal text {args}, write @{args}"))
        }),
    }
}

/// Reads a file of at most [`INPUT_BYTES_MAX`].
pub fn read_file(path: &str) -> Result<Vec<u8>, Failure> {
    let file = File::open(path);
    let file = file.map_err(|error| Failure::usage(format!("cannot read '{path}': {error}")))?;
    read_bounded(file, path)
}

fn read_bounded(from: impl Read, name: &str) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    match from.take(INPUT_BYTES_MAX + 1).read_to_end(&mut bytes) {
        Err(error) => Err(Failure::usage(format!("cannot read {name}: {error}"))),
        Ok(_) if bytes.len() as u64 > INPUT_BYTES_MAX => Err(Failure::usage(format!(
            "{name} is too long: values are limited by the setting value_bytes_max (1.5 MiB by \
             default; see `quorate settings`)"
        ))),
        Ok(_) => Ok(bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::Code;

    #[test]
    fn every_text_can_be_written() {
        let table = [
            ("plain", "plain"),
            ("", ""),
            ("--", "--"),
            ("a@b", "a@b"),
            ("@@x", "@x"),
            ("@@@x", "@@x"),
            ("@=-", "-"),
            ("@=@=x", "@=x"),
            ("@=", ""),
        ];
        for (args, meant) in table {
            assert_eq!(take_value(args, false).unwrap(), meant.as_bytes(), "{args}");
        }
        let failure = take_value("-", false).unwrap_err();
        assert!(failure.is(Code::Usage));
        assert!(failure.to_string().contains("@=-"), "{failure}");
    }
}
