//! Checks that the front ends agree on a finding.

use crate::attacks::web;
use crate::fleet::Fleet;
use crate::program::stdout;

/// Checks that every front end reports a finding that makes the machine with the HTTP port `http` unready.
pub fn assert_unready_everywhere(fleet: &Fleet, http: &str, code: &str) {
    let tag = format!("[{code}]");
    for command in ["status", "doctor"] {
        let output = fleet.run(&[command]);
        assert!(stdout(&output).contains(&tag) && !output.status.success(), "{output:?}");
    }
    let get = |path| web::get(http, path, "");
    let (status, text) = get("/readyz");
    assert!(status == 503 && text.contains(&tag), "{text}");
    assert!(get("/api/cluster").1.contains(&format!("\"code\":\"{code}\"")));
    assert!(get("/metrics").1.contains(&format!("quorate_finding{{code=\"{code}\"")));
}
