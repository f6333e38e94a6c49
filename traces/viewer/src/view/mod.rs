//! The page of `quorate trace view`: a space-time diagram in one HTML file.
//!
//! The file is self-contained: it opens without a server, makes no network requests (its content security policy
//! forbids them), and contains the trace as one JSON document. It is built from these parts:
//!
//! * `page.html`, `page.css`: the page layout, in light and dark themes.
//! * `model.js`: the document in typed arrays, causality, and filters. It does not touch the DOM.
//! * `draw.js`, `shapes.js`: draw a time window on a canvas. The cost depends on the number of pixels, not of events:
//!   where events would overlap, a bar shows their density.
//! * `overview.js`, `panel.js`, `menus.js`: the overview below the diagram, the details beside it, and the filters
//!   above it.
//! * `request.js`: finds what each node did for a request.
//! * `input.js`: pointer, wheel and keyboard input.
//! * `chapters.js`: the sequence diagrams that the page opens on if the trace has chapters.
//! * `page.js`: connects the parts, and defines `window.quorate`, through which tests drive the page.
//!
//! The document is stored in columns. Events are sorted by `at`, and the events of one process also by its clock:
//!
//! ```json
//! {"title": "…", "start_unix_ns": "1700000000000000000",
//!  "processes": [{"name": "n1 (run 2)", "host": "n1", "log": "n1.2", "run": 2, "role": "node", "node": "n1",
//!                 "lostHead": false, "lostTail": true, "killed": true, "note": "", "first": 1,
//!                 "begin": 0.0, "end": 12.5}],
//!  "kinds": ["append"], "strings": ["to=n2.1 rpc=replica.append", "k"],
//!  "events": {"process": [0], "at": [12.5], "kind": [0], "level": [2], "from": [-1],
//!             "text": [0], "key": [1], "request": [-1], "background": [0]},
//!  "spans": {"process": [0], "name": [0], "start": [10.0], "end": [14.0], "request": [-1], "text": [0]},
//!  "timeline": [[0, 3900.0, "write lamp", 0]], "findings": ["…"],
//!  "chapters": [{"title": "…", "introduction": "…", "lines": ["…"], "rows": [[0, "append", "plain"]]}]}
//! ```
//!
//! The fields have these meanings:
//! * `timeline` is the list that the page opens with. Each entry has an event, a duration or `null`, a text, and for a
//!   request the event of its response.
//! * `processes` lists a server that shares its process with a node as a separate process.
//! * `background` is 1 for events that are initially hidden. The column is optional.
//! * `level` ranges from 0 (error) to 4 (trace).
//! * `from` is the send event of a receipt.
//! * `first` is the count of a process's first event in its clock, and defaults to 1.
//!
//! Times are microseconds since the start. All other numbers are indexes, and -1 means none.

use std::borrow::Cow;

const HTML: &str = include_str!("page.html");
const CSS: &str = include_str!("page.css");
/// The scripts share one scope, and each script uses the ones before it.
const SCRIPTS: &str = concat!(
    include_str!("model.js"),
    include_str!("request.js"),
    include_str!("shapes.js"),
    include_str!("draw.js"),
    include_str!("overview.js"),
    include_str!("panel.js"),
    include_str!("menus.js"),
    include_str!("input.js"),
    include_str!("chapters.js"),
    include_str!("page.js"),
);

/// Builds the page for a trace from its JSON document (see the module documentation) and the window title.
///
/// The document may contain any text. Anything that could end its script element is escaped.
#[must_use]
pub fn page(data_json: &str, title: &str) -> String {
    let data = in_script(data_json);
    let title = in_html(title);
    let parts = HTML.len() + 2 * title.len() + CSS.len() + SCRIPTS.len();
    let mut page = String::with_capacity(parts + data.len());
    // Make one pass over the template, so that braces in the inserted text are left alone.
    for (number, piece) in HTML.split("{{").enumerate() {
        let (name, text) = match number {
            0 => ("", piece),
            _ => piece.split_once("}}").expect("the frame closes its braces"),
        };
        page.push_str(match name {
            "" => "",
            "title" => &title,
            "css" => CSS,
            "data" => &data,
            "scripts" => SCRIPTS,
            other => unreachable!("the frame names {other}"),
        });
        page.push_str(text);
    }
    page
}

/// Escapes JSON for use in a script element. In JSON, `<` occurs only in strings, where it can be written as an escape.
/// Without `<`, nothing can end the element or open a comment in it.
fn in_script(json: &str) -> Cow<'_, str> {
    if json.contains('<') { json.replace('<', "\\u003c").into() } else { json.into() }
}

fn in_html(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            other => escaped.push(other),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the document from the page's script element.
    fn data(page: &str) -> &str {
        let (_, rest) = page.split_once("id=\"data\">").unwrap();
        rest.split_once("</script>").unwrap().0
    }

    #[test]
    fn hostile_text_stays_text() {
        let hostile = "</script><script>alert(1)</script><!-- {{css}} \u{2028} & \"";
        let document = serde_json::json!({ "strings": [hostile], "title": "{{data}}" }).to_string();
        let page = page(&document, "a < b & </title><script>");
        let back: serde_json::Value = serde_json::from_str(data(&page)).unwrap();
        assert_eq!(back["strings"][0], hostile);
        assert_eq!(back["title"], "{{data}}");
        assert_eq!(page.matches("<script").count(), 2, "its own two");
        assert!(page.contains("<title>a &lt; b &amp; &lt;/title&gt;&lt;script&gt;</title>"));
    }

    #[test]
    fn the_page_needs_nothing_besides_itself() {
        let page = page("{}", "t");
        for outside in ["src=", "@import", "url(", "fetch(", "XMLHttpRequest", "<link rel=\"style"]
        {
            assert!(!page.contains(outside), "{outside}");
        }
        assert!(page.contains("default-src 'none'"));
        assert!(!SCRIPTS.contains("</script") && !SCRIPTS.contains("<!--"));
    }
}
