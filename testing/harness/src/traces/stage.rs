//! Shows documents in a browser, one page after the other.

use std::fs;

use serde_json::Value;

use crate::browser::Browser;

pub struct Stage {
    pub browser: Browser,
    dir: tempfile::TempDir,
}

impl Stage {
    /// Starts a browser.
    pub fn start() -> Self {
        let mut browser = Browser::start();
        browser.size(1440, 900, false);
        Self { browser, dir: tempfile::tempdir().unwrap() }
    }

    pub fn show(&mut self, document: &str, hash: &str) -> Value {
        let file = self.dir.path().join("page.html");
        fs::write(&file, quorate_trace_viewer::view::page(document, "A trace of a test")).unwrap();
        self.browser.open(&file, hash)
    }

    pub fn run(&mut self, expression: &str) -> Value {
        self.browser.run(expression)
    }

    pub fn state(&mut self) -> Value {
        self.run("quorate.state()")
    }

    /// Waits until the condition holds on the page.
    pub fn until(&mut self, condition: &str) {
        let done = format!(
            "new Promise((resolve) => {{
               const end = performance.now() + 60000;
               const look = () => {{
                 if ({condition}) resolve(true);
                 else if (performance.now() > end) resolve(false);
                 else setTimeout(look, 10);
               }};
               look();
             }})"
        );
        assert_eq!(self.run(&done), true, "waited for {condition}");
    }

    pub fn picture(&mut self, name: &str) {
        // Cargo sets `CARGO_TARGET_TMPDIR` only while it compiles a test program.
        let test = std::env::current_exe().unwrap();
        let tmp = test.ancestors().map(|dir| dir.join("tmp")).find(|tmp| tmp.is_dir());
        let dir = tmp.expect("Cargo creates target/tmp").join("view");
        fs::create_dir_all(&dir).unwrap();
        self.run("quorate.draw && quorate.draw()");
        let picture = self.browser.picture();
        assert!(picture.len() > 10_000, "{name}: a picture of something");
        fs::write(dir.join(format!("{name}.png")), picture).unwrap();
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            let problems = self.browser.problems();
            assert!(problems.is_empty(), "the page reported errors: {problems:#?}");
        }
    }
}
