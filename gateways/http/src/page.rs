//! The files of the dashboard. They are served as they are written: there is no build step.
//!
//! To add a section, write a module in `page/sections/`, and list it here and in `page/main.js`, which documents the
//! required exports. A section gets its data from the API or from [`crate::dashboard`]. A layer adds its section
//! through an [`Extension`] instead.

use std::sync::Arc;

use bytes::Bytes;

use crate::extension::{Extension, Section};

macro_rules! files {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!(concat!("page/", $name)))),*] };
}

const FILES: &[(&str, &str)] = files![
    "index.html",
    "dashboard.css",
    "main.js",
    "ui.js",
    "store.js",
    "banner.js",
    "picture.js",
    "chart.js",
    "value.js",
    "sections/cluster.js",
    "sections/keys.js",
    "sections/key.js",
    "sections/leases.js",
    "sections/users.js",
    "sections/settings.js",
];

/// The content of the file at this path, and its type.
pub(super) fn file(path: &str, extensions: &[Arc<dyn Extension>]) -> Option<(Bytes, &'static str)> {
    let wanted = if path == "/" { "index.html" } else { path.strip_prefix('/')? };
    let sections: Vec<_> = extensions.iter().map(|it| it.section()).collect();
    let text = match FILES.iter().find(|(name, _)| *name == wanted) {
        Some(("dashboard.css", text)) => {
            sections.iter().fold((*text).to_owned(), |all, it| all + it.style).into()
        }
        Some((_, text)) => Bytes::from(*text),
        None if wanted == "layers.js" => layers_module(&sections).into(),
        None => {
            let name = wanted.strip_prefix("sections/")?.strip_suffix(".js")?;
            sections.iter().find(|it| it.name == name)?.script.into()
        }
    };
    let kind = match wanted.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        _ => "text/javascript; charset=utf-8",
    };
    Some((text, kind))
}

/// A JavaScript module that exports the sections of all layers as a list.
fn layers_module(sections: &[Section]) -> String {
    let names: Vec<_> = sections.iter().map(|it| it.name).collect();
    let imports = names.iter().map(|name| format!("import {name} from './sections/{name}.js'\n"));
    format!("{}export default [{}]\n", imports.collect::<String>(), names.join(", "))
}
