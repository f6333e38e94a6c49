//! Splits a line into words, as a Unix shell does.
//!
//! '...' is literal, "..." allows \" and \\, a backslash elsewhere escapes the next character, and # starts a comment.

/// Splits a line into words. Fails if a quote is not closed.
pub fn split_words(line: &str) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut letters = line.chars();
    while let Some(letter) = letters.next() {
        match letter {
            '#' if word.is_none() => break,
            '\'' | '"' => quoted(letter, &mut letters, word.get_or_insert_default())?,
            '\\' => word.get_or_insert_default().extend(letters.next()),
            _ if letter.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(letter),
        }
    }
    words.extend(word);
    Ok(words)
}

/// Appends the quoted text to `word`, and consumes the closing quote.
fn quoted(
    quote: char,
    letters: &mut impl Iterator<Item = char>,
    word: &mut String,
) -> Result<(), String> {
    loop {
        match letters.next() {
            None => return Err(format!("a {quote} is not closed")),
            Some(letter) if letter == quote => return Ok(()),
            Some('\\') if quote == '"' => match letters.next() {
                Some(same @ ('\\' | '"')) => word.push(same),
                other => word.extend(['\\'].into_iter().chain(other)),
            },
            Some(letter) => word.push(letter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_split_as_in_a_unix_shell() {
        let table: [(&str, &[&str]); 9] = [
            ("", &[]),
            ("  # nothing", &[]),
            ("write greeting 'hello, quorum'", &["write", "greeting", "hello, quorum"]),
            ("a 'v'b\"c d\"", &["a", "vbc d"]),
            (r#""two \"words\"" '\n' "\n""#, &["two \"words\"", r"\n", r"\n"]),
            (r"a\ b \#c", &["a b", "#c"]),
            ("''", &[""]),
            ("a#b # c", &["a#b"]),
            ("k\tv\r\n", &["k", "v"]),
        ];
        for (line, words) in table {
            assert_eq!(split_words(line).unwrap(), words, "{line}");
        }
        assert!(split_words("write k 'v").unwrap_err().contains("not closed"));
    }
}
