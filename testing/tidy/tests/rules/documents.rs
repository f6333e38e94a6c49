//! Checks the links in the documentation, its tables of contents, and the error messages that it quotes.

use std::fs;
use std::path::{Path, PathBuf};

use regex::Regex;

use quorate_tidy::{files, root, sources};

fn pages(dir: &Path) -> Vec<PathBuf> {
    let mut found = files(dir);
    found.retain(|file| file.extension().is_some_and(|it| it == "md"));
    found
}

/// Returns the text of a page without its code blocks.
fn prose(page: &Path) -> String {
    fs::read_to_string(page).unwrap().split("```").step_by(2).collect()
}

/// Returns the anchors that GitHub and mdBook generate for the headings of a page.
fn anchors(page: &Path) -> Vec<String> {
    let text = prose(page).to_lowercase();
    let headings = text.lines().filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let words = heading.trim_start_matches('#').trim().replace(' ', "-");
        words.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
    };
    headings.map(anchor).collect()
}

/// Returns the file that a relative link leads to, unless that file or the link's anchor does not exist.
fn resolve(dir: &Path, link: &str) -> Option<PathBuf> {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let file = dir.join(path).canonicalize().ok()?;
    (anchor.is_empty() || anchors(&file).iter().any(|it| it == anchor)).then_some(file)
}

/// Returns the links of a page within the repository, each with the file that it leads to.
fn links(page: &Path) -> Vec<(String, Option<PathBuf>)> {
    let name = page.file_name().unwrap().to_str().unwrap();
    let mut found = Vec::new();
    for captures in Regex::new(r"\]\(([^):\s]+)\)").unwrap().captures_iter(&prose(page)) {
        let link = &captures[1];
        let link = if link.starts_with('#') { format!("{name}{link}") } else { link.to_owned() };
        let target = resolve(page.parent().unwrap(), &link);
        found.push((link, target));
    }
    found
}

#[test]
fn every_link_leads_to_a_page_and_a_heading_that_exist() {
    let book = root().join("docs").canonicalize().unwrap();
    let mut broken = Vec::new();
    for page in pages(&root().canonicalize().unwrap()) {
        for (link, target) in links(&page) {
            // mdBook publishes only `docs/`, so a link that leaves it would be dead on the website.
            let must_stay_in_book = page.starts_with(&book);
            if !target.is_some_and(|file| file.starts_with(&book) || !must_stay_in_book) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn every_page_that_code_or_configuration_mentions_exists() {
    let mention = Regex::new(r"\bdocs/[\w/-]+\.md(#[\w-]+)?").unwrap();
    let mut broken = Vec::new();
    for file in files(&root()) {
        let Ok(text) = fs::read_to_string(&file) else { continue };
        for path in mention.find_iter(&text).map(|it| it.as_str()) {
            if resolve(&root(), path).is_none() {
                broken.push(format!("{}: {path}", file.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn every_page_is_in_the_table_of_contents() {
    let contents = root().join("docs/SUMMARY.md").canonicalize().unwrap();
    let listed: Vec<_> = links(&contents).into_iter().filter_map(|(_, file)| file).collect();
    let mut missing = pages(contents.parent().unwrap());
    missing.retain(|page| *page != contents && !listed.contains(page));
    assert!(missing.is_empty(), "add these to docs/SUMMARY.md: {missing:#?}");
}

#[test]
fn the_program_has_every_error_message_of_the_troubleshooting_page() {
    let mut product = sources(&root());
    product.retain(|file| !file.starts_with(root().join("testing")));
    let code: String = product.iter().map(|file| fs::read_to_string(file).unwrap()).collect();
    // Join the string literals that continue on the next line.
    let code = Regex::new(r"\\\n\s*").unwrap().replace_all(&code, "");
    let page = prose(&root().join("docs/runbooks/troubleshooting.md"));
    let messages: Vec<_> = page.lines().filter_map(|line| line.strip_prefix("### ")).collect();
    assert!(messages.len() > 20);
    let mut missing: Vec<_> = messages.iter().flat_map(|it| it.split('…')).map(str::trim).collect();
    missing.retain(|fragment| !code.contains(fragment));
    assert!(missing.is_empty(), "{missing:#?}");
}

#[test]
fn each_excerpt_of_the_tour_is_in_the_file_that_is_linked_before_it() {
    let unindented = |text: &str| text.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let link = Regex::new(r"\]\(([^)]+\.rs)\)").unwrap();
    let tour = fs::read_to_string(root().join("TOUR.md")).unwrap();
    let pieces: Vec<_> = tour.split("```").collect();
    assert!(pieces.len() > 20);
    for [text, excerpt] in pieces.as_chunks().0 {
        let excerpt = excerpt.strip_prefix("rust\n").unwrap();
        let file = &link.captures_iter(text).last().unwrap()[1];
        let code = fs::read_to_string(root().join(file)).unwrap();
        assert!(unindented(&code).contains(&unindented(excerpt)), "{file} lacks:\n{excerpt}");
    }
}
