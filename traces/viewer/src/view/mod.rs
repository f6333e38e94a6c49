//! The page of `quorate trace view`: a space-time diagram in one HTML file.
//!
//! The file is complete: it opens without a server, makes no network requests (its content security
//! policy forbids them), and contains the trace as one JSON document. The parts:
//!
//! * `page.html`, `page.css`: the frame, in light and dark.
//! * `model.js`: the document in typed arrays, causality, and filters. It does not touch the page.
//! * `draw.js`, `shapes.js`: draw a window of time on a canvas. The cost depends on the pixels, not on the events:
//!   where events would touch, a bar shows their density.
//! * `overview.js`, `panel.js`, `menus.js`: the overview below the diagram, the details beside it, the filters above.
//! * `request.js`: finds what each node did for a request.
//! * `input.js`: pointer, wheel and keys.
//! * `page.js`: connects the parts, and has `window.quorate`, through which tests drive the page.
//!
//! The document has columns. Events are sorted by `at`, and those of one process also by its clock:
//!
//! ```json
//! {"title": "…", "start_unix_ns": "1700000000000000000",
//!  "processes": [{"name": "node-1.2", "host": "node-1", "run": 2, "role": "node", "node": "n1",
//!                 "lostHead": false, "lostTail": true, "killed": true, "note": "", "first": 1,
//!                 "begin": 0.0, "end": 12.5}],
//!  "kinds": ["append"], "strings": ["to=node-2.1 rpc=replica.append", "k"],
//!  "events": {"process": [0], "at": [12.5], "kind": [0], "level": [2], "from": [-1],
//!             "text": [0], "key": [1], "request": [-1], "background": [0]},
//!  "spans": {"process": [0], "name": [0], "start": [10.0], "end": [14.0], "request": [-1], "text": [0]},
//!  "timeline": [[0, 3900.0, "write lamp", 0]], "findings": ["…"]}
//! ```
//!
//! `timeline` is the list that the page begins with: an event, how long it took or `null`, a text, and for a
//! request the event of its answer. A server that shares its process with a node is a process of its own here.
//! `background` is 1 for events that are hidden at first, and may be left out. Times are
//! microseconds since the start. `level` is 0 (error) to 4 (trace). `from` is the send event of a receipt. `first` is
//! the count of a process's first event in its clock, 1 if left out. All other numbers are indexes, and -1 means none.

use std::borrow::Cow;

const HTML: &str = include_str!("page.html");
const CSS: &str = include_str!("page.css");
/// The scripts share one scope, and each uses those before it.
const SCRIPTS: &str = concat!(
    include_str!("model.js"),
    include_str!("request.js"),
    include_str!("shapes.js"),
    include_str!("draw.js"),
    include_str!("overview.js"),
    include_str!("panel.js"),
    include_str!("menus.js"),
    include_str!("input.js"),
    include_str!("page.js"),
);

/// The page of a trace, from its document (see the module) and the title of the window.
///
/// The document may contain any text: whatever could end its script element is escaped.
#[must_use]
pub fn page(data_json: &str, title: &str) -> String {
    let data = in_script(data_json);
    let title = in_html(title);
    let parts = HTML.len() + 2 * title.len() + CSS.len() + SCRIPTS.len();
    let mut page = String::with_capacity(parts + data.len());
    // One pass over the frame, so that braces in the inserted text are left alone.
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

/// JSON that can stand in a script element. In JSON, `<` occurs in strings only, where it may be
/// written as an escape; without it nothing ends the element or opens a comment in it.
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

    /// The document as the page's script element holds it.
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
