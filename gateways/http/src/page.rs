//! The files of the dashboard. They are served as they are written: there is no build step.
//!
//! To add a section, write a module in `page/sections/`, and list it here and in `page/main.js`. That file says what a
//! section must export. Its data comes from [`crate::api`].

macro_rules! files {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!(concat!("page/", $name)))),*] };
}

const FILES: &[(&str, &str)] = files![
    "index.html",
    "dashboard.css",
    "main.js",
    "ui.js",
    "picture.js",
    "chart.js",
    "value.js",
    "sections/cluster.js",
    "sections/keys.js",
    "sections/key.js",
    "sections/leases.js",
    "sections/devices.js",
    "sections/users.js",
    "sections/settings.js",
];

/// The content of the file at this path, and its type.
pub(super) fn file(path: &str) -> Option<(&'static str, &'static str)> {
    let wanted = if path == "/" { "index.html" } else { path.strip_prefix('/')? };
    let (name, text) = FILES.iter().find(|(name, _)| *name == wanted)?;
    let kind = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        _ => "text/javascript; charset=utf-8",
    };
    Some((text, kind))
}
