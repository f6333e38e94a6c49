//! Findings: the one model of health.
//!
//! Each process reports its own findings in its status, and `quorate_admin::health` adds those that need the whole
//! cluster. `/readyz`, etcd's `/health`, `status`, `doctor`, the dashboard and the metric `quorate_finding` only filter
//! and display them. [`kinds`] is the table from which the troubleshooting page is generated. A layer has its own table.

pub mod kinds;

use std::fmt;

use serde::{Deserialize, Serialize};

/// The maximum number of findings in one status.
pub const FINDINGS_MAX: usize = 64;

/// A certificate is reported when it expires within this many days.
const CERTIFICATE_DAYS_MIN: u64 = 30;

/// What a finding means for the users of a cluster. Each severity has the effects of those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// `doctor` fails.
    Advice,
    /// `status` and the dashboard show it.
    Warning,
    /// `status` fails.
    Degraded,
    /// The affected machine's `/readyz` fails.
    Unready,
    /// The cluster does not serve, or the client cannot tell whether it does.
    Unavailable,
}

impl Severity {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Advice => "advice",
            Self::Warning => "warning",
            Self::Degraded => "degraded",
            Self::Unready => "unready",
            Self::Unavailable => "unavailable",
        }
    }
}

/// What a finding is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    /// The process that reports it. A list for the whole cluster adds the machine's name.
    Machine,
    /// The cluster. Several processes may report it, and a list for the whole cluster has it once.
    Cluster,
}

/// One row of the table of findings.
#[derive(Debug)]
pub struct Kind {
    /// The stable name that scripts and alerts use.
    pub code: &'static str,
    pub severity: Severity,
    pub scope: Scope,
    /// The explanation on the troubleshooting page.
    pub meaning: &'static str,
    /// The usual remedy. It must be safe to follow.
    pub remedy: &'static str,
}

impl Kind {
    /// Creates a finding of this kind, with the usual remedy.
    #[must_use]
    pub fn found(&self, what: impl Into<String>) -> Finding {
        let Self { code, severity, scope, remedy, .. } = *self;
        let (code, what, remedy) = (code.to_owned(), what.into(), remedy.to_owned());
        Finding { code, severity, scope, what, remedy }
    }
}

/// Defines a constant for each [`Kind`], and `ALL`.
#[macro_export]
macro_rules! kinds {
    ($($name:ident = $code:literal, $severity:ident, $scope:ident, $meaning:literal, $remedy:literal;)*) => {
        $(
            #[doc = $meaning]
            pub const $name: $crate::finding::Kind = $crate::finding::Kind {
                code: $code,
                severity: $crate::finding::Severity::$severity,
                scope: $crate::finding::Scope::$scope,
                meaning: $meaning,
                remedy: $remedy,
            };
        )*

        /// Every kind in this table.
        pub const ALL: &[$crate::finding::Kind] = &[$($name),*];
    };
}

/// A problem, and what to do about it. It carries its severity, so that an older release can judge a newer code.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    pub code: String,
    pub severity: Severity,
    pub scope: Scope,
    /// The problem. A process names no key and no user here, because its status needs no login.
    pub what: String,
    pub remedy: String,
}

impl Finding {
    #[must_use]
    pub fn is(&self, kind: &Kind) -> bool {
        self.code == kind.code
    }

    /// Replaces the usual remedy with one that fits the circumstances.
    #[must_use]
    pub fn remedy(self, remedy: impl Into<String>) -> Self {
        Self { remedy: remedy.into(), ..self }
    }

    /// Puts the name of a machine or a shard before the problem.
    #[must_use]
    pub fn at(self, place: impl fmt::Display) -> Self {
        Self { what: format!("{place}: {}", self.what), ..self }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {} [{}]", self.what, self.remedy, self.code)
    }
}

/// Describes when a certificate expires, if that is soon. The result follows the words "the certificate".
#[must_use]
pub fn expiry(valid_s: u64) -> Option<String> {
    match valid_s / (24 * 3_600) {
        0 if valid_s == 0 => Some("has expired".to_owned()),
        0 => Some("expires in less than a day".to_owned()),
        days @ ..CERTIFICATE_DAYS_MIN => {
            Some(format!("expires in {}", crate::units::counted(days, "day")))
        }
        _ => None,
    }
}

/// Returns the finding about a machine's certificate, if there is one.
#[must_use]
pub fn of_certificate(valid_s: u64) -> Option<Finding> {
    let kind = if valid_s == 0 { kinds::CERTIFICATE_EXPIRED } else { kinds::CERTIFICATE_EXPIRING };
    Some(kind.found(format!("the certificate {}", expiry(valid_s)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_never_expires_in_0_days() {
        let day = 24 * 3_600;
        for (seconds, wanted) in [
            (0, Some("has expired")),
            (day - 1, Some("expires in less than a day")),
            (day, Some("expires in 1 day")),
            (CERTIFICATE_DAYS_MIN * day, None),
        ] {
            assert_eq!(expiry(seconds).as_deref(), wanted);
        }
    }
}
