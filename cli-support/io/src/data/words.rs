//! Splits a line of `txn`, a script or the shell into words.
//!
//! A quote character starts quoting only at the start of a word. Elsewhere, quotes and backslashes are ordinary
//! characters, so that JSON and Windows paths are stored as typed. '...' is literal, and "..." allows \" and \\. A #
//! starts a comment at the start of a line, or as a word of its own.

const QUOTES: [char; 2] = ['\'', '"'];

/// Splits a line into words. Fails if quoted text touches unquoted text. A Unix shell would join the two, but the
/// user's intent is unclear.
pub fn split_words(line: &str) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii_start();
    while !rest.is_empty() {
        let after_hash = rest.strip_prefix('#');
        if after_hash
            .is_some_and(|it| words.is_empty() || it.is_empty() || it.starts_with(is_space))
        {
            break;
        }
        let (word, after) = take_word(rest)?;
        words.push(word);
        rest = after.trim_ascii_start();
    }
    Ok(words)
}

/// Returns the offset of the last word of an unfinished line, and the text of that word so far.
pub fn last_word(line: &str) -> (usize, String) {
    let mut rest = line.trim_ascii_start();
    loop {
        let start = line.len() - rest.len();
        match take_word(rest) {
            Ok((word, "")) => return (start, word),
            Ok((_, after)) => rest = after.trim_ascii_start(),
            // The quote may not be closed yet.
            Err(_) => {
                let closed: String = rest.chars().chain(rest.chars().next()).collect();
                return (start, take_word(&closed).map_or(rest.to_owned(), |(word, _)| word));
            }
        }
    }
}

/// Quotes `word` if necessary, so that [`split_words`] parses it as a single word.
pub fn quote(word: &str) -> String {
    match split_words(word) {
        Ok(words) if words == [word] => word.to_owned(),
        _ => format!("\"{}\"", word.replace('\\', r"\\").replace('"', "\\\"")),
    }
}

fn is_space(letter: char) -> bool {
    letter.is_ascii_whitespace()
}

/// Returns the word at the start of `text`, and what follows it.
fn take_word(text: &str) -> Result<(String, &str), String> {
    let Some(quote) = text.chars().next().filter(|first| QUOTES.contains(first)) else {
        let (word, after) = text.split_at(text.find(is_space).unwrap_or(text.len()));
        return match word.split_once('=') {
            Some((option, value)) if option.starts_with("--") && value.starts_with(QUOTES) => {
                Err(format!(
                    "put a space between {option} and its quoted value, or quote the whole word"
                ))
            }
            _ => Ok((word.to_owned(), after)),
        };
    };
    let (word, after) = take_quoted(quote, &text[1..])?;
    if after.starts_with(|next| !is_space(next)) {
        return Err(format!(
            "put a space after the closing {quote}; inside \"...\", write \\\" for a double quote"
        ));
    }
    Ok((word, after))
}

/// Returns the text up to the closing quote, and what follows that quote.
fn take_quoted(quote: char, text: &str) -> Result<(String, &str), String> {
    let mut word = String::new();
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        if letter == quote {
            return Ok((word, letters.as_str()));
        }
        let may_escape = quote == '"' && letter == '\\';
        match may_escape && letters.as_str().starts_with(['\\', '"']) {
            true => word.extend(letters.next()),
            false => word.push(letter),
        }
    }
    Err(format!("the opening {quote} is not closed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leading_quote_quotes() {
        let table: [(&str, &[&str]); 12] = [
            ("", &[]),
            ("  # nothing", &[]),
            ("write greeting 'hello, quorum'", &["write", "greeting", "hello, quorum"]),
            (r#"k {"host":"db"}"#, &["k", r#"{"host":"db"}"#]),
            (r"C:\app\new \\host\ it's", &[r"C:\app\new", r"\\host\", "it's"]),
            (r#""two \"words\"" '\n' "\n""#, &["two \"words\"", r"\n", r"\n"]),
            ("''", &[""]),
            ("color #fff #", &["color", "#fff"]),
            ("a#b # c", &["a#b"]),
            ("k\tv\r\n", &["k", "v"]),
            ("10\u{a0}km", &["10\u{a0}km"]),
            ("a='b' '--c=\"d\"'", &["a='b'", "--c=\"d\""]),
        ];
        for (line, words) in table {
            assert_eq!(split_words(line).unwrap(), words, "{line}");
            for word in words {
                assert_eq!(split_words(&quote(word)).unwrap(), [*word]);
            }
        }
    }

    #[test]
    fn unclear_quoting_is_refused() {
        let table = [
            ("write k 'v", "not closed"),
            (r"write k 'it'\''s'", "after the closing '"),
            ("delete --prefix='app/'", "between --prefix and"),
        ];
        for (line, hint) in table {
            assert!(split_words(line).unwrap_err().contains(hint), "{line}");
        }
    }
}
