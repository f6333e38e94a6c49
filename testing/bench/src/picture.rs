//! Draws the throughput of a run as SVG, with a light and a dark theme.

use std::fmt::Write;

use crate::results::Results;
use crate::rows::{ROWS, Row};
use crate::sample::Spread;
use crate::tables::count;

const WIDTH: f64 = 860.0;
/// The x coordinates of the layout. Store names end at `NAMES`, the chart spans `LEFT` to `RIGHT`, and the numbers are
/// printed to its right.
const NAMES: f64 = 138.0;
const LEFT: f64 = 148.0;
const RIGHT: f64 = 700.0;
/// The height of a store's line.
const LINE: f64 = 20.0;
/// The space above the heading of a panel.
const GAP: f64 = 26.0;
/// The vertical position of the first panel.
const TOP: f64 = 34.0;

const STYLE: &str = "\
svg{color-scheme:light dark;--page:#fff;--ink:#1c1e21;--muted:#5c6167;\
--ours:#0072b2;--theirs:#a3a9b1}\
@media(prefers-color-scheme:dark){svg{--page:#1b1e22;--ink:#e7e8ea;--muted:#a2a8b0;\
--ours:#5fb6ee;--theirs:#767d86}}\
.page{fill:var(--page)}\
text{font:12px system-ui,-apple-system,'Segoe UI','Noto Sans',sans-serif;fill:var(--muted)}\
.title{font-size:16px;font-weight:600;fill:var(--ink)}\
.head{font-size:13px;font-weight:600;fill:var(--ink)}.end{text-anchor:end}\
.span{stroke:var(--ink);stroke-width:1.5}\
.ours{fill:var(--ours);stroke:var(--ours)}.theirs{fill:var(--theirs);stroke:var(--theirs)}\
.bar{stroke:none}";

/// Draws a panel for each load, with a bar for each store.
pub(crate) fn draw(results: &Results) -> String {
    let mut page = Page::new("Operations per second: median, lowest and highest of the rounds");
    for row in rows(results) {
        page.panel(row.title);
        let most = rates(results, row).map(|(_, _, rate)| rate.most).fold(1.0, f64::max);
        for (name, store, rate) in rates(results, row) {
            let y = page.line(store, &count(rate.median));
            let x = |figure: f64| LEFT + figure / most * (RIGHT - LEFT);
            page.put(format_args!(
                "<rect class=\"bar {}\" x=\"{LEFT}\" y=\"{:.1}\" width=\"{:.1}\" height=\"13\"/>",
                class(name),
                y - 6.5,
                x(rate.median) - LEFT,
            ));
            page.stroke("span", (x(rate.least), y), (x(rate.most), y));
            for end in [rate.least, rate.most] {
                page.stroke("span", (x(end), y - 3.5), (x(end), y + 3.5));
            }
        }
    }
    page.end()
}

/// Returns the measured closed-loop rows. Fixed-rate rows are omitted because all stores have the same throughput in
/// them.
fn rows(results: &Results) -> impl Iterator<Item = &'static Row> {
    let is_there = |row: &&Row| results.samples.iter().any(|sample| sample.row == row.name);
    ROWS.iter().filter(is_there).filter(|row| !row.is_paced())
}

/// The throughput in one row, for each store that was measured.
fn rates<'a>(
    results: &'a Results,
    row: &'a Row,
) -> impl Iterator<Item = (&'a str, &'a str, Spread)> {
    results.stores.iter().filter_map(move |facts| {
        let spread =
            Spread::of(results.figures(&facts.name, row.name, |sample| sample.per_second))?;
        Some((facts.name.as_str(), facts.store.as_str(), spread))
    })
}

fn class(store: &str) -> &'static str {
    if store == "quorate" { "ours" } else { "theirs" }
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// A chart that grows from top to bottom.
struct Page {
    body: String,
    title: &'static str,
    y: f64,
}

impl Page {
    fn new(title: &'static str) -> Self {
        Self { body: String::new(), title, y: TOP }
    }

    /// Starts a new panel, to which subsequent lines are added.
    fn panel(&mut self, title: &str) {
        self.y += GAP;
        let at = (24.0, self.y);
        self.text("head", at, title);
        self.y += 6.0;
    }

    /// Adds the line of a store, and returns the y coordinate of its centre.
    fn line(&mut self, store: &str, figure: &str) -> f64 {
        let y = self.y + LINE / 2.0;
        self.y += LINE;
        self.text("end", (NAMES, y + 4.0), store);
        self.text("", (RIGHT + 12.0, y + 4.0), figure);
        y
    }

    fn text(&mut self, class: &str, (x, y): (f64, f64), text: &str) {
        let text = escaped(text);
        self.put(format_args!("<text class=\"{class}\" x=\"{x:.1}\" y=\"{y:.1}\">{text}</text>"));
    }

    fn stroke(&mut self, class: &str, (x1, y1): (f64, f64), (x2, y2): (f64, f64)) {
        self.put(format_args!(
            "<line class=\"{class}\" x1=\"{x1:.1}\" y1=\"{y1:.1}\" x2=\"{x2:.1}\" y2=\"{y2:.1}\"/>"
        ));
    }

    fn put(&mut self, part: std::fmt::Arguments<'_>) {
        writeln!(self.body, "{part}").expect("a string takes everything");
    }

    fn end(self) -> String {
        let Self { body, title, y } = self;
        let height = y + 14.0;
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" \
             width=\"{WIDTH}\" height=\"{height}\" role=\"img\">\n<title>{title}</title>\n\
             <style>{STYLE}</style>\n<rect class=\"page\" width=\"{WIDTH}\" height=\"{height}\"/>\n\
             <text class=\"title\" x=\"24\" y=\"28\">{title}</text>\n{body}</svg>\n"
        )
    }
}
