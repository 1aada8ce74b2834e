//! The result of a check: a description, a severity, and the commands that fix the problem.

use serde::Serialize;

/// Severity of a finding, worst first. The serde names in this file appear in the JSON output,
/// which scripts parse, so they differ from the Rust names.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The cluster will not work.
    #[serde(rename = "stops")]
    Fatal,
    /// The cluster works, but with reduced performance or safety.
    Warning,
    /// The check could not be run.
    #[serde(rename = "unseen")]
    Unchecked,
    /// The check passed.
    #[serde(rename = "well")]
    Ok,
}

/// The result of one check.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Finding {
    #[serde(rename = "verdict")]
    pub severity: Severity,
    /// One-word topic, such as `disks`.
    #[serde(rename = "about")]
    pub topic: &'static str,
    /// One-sentence description.
    pub text: String,
    /// Commands that fix the problem, to be run as root.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub commands: Vec<String>,
}

impl Finding {
    fn new(severity: Severity, topic: &'static str, text: impl Into<String>) -> Self {
        Self {
            severity,
            topic,
            text: text.into(),
            commands: Vec::new(),
        }
    }

    pub fn fatal(topic: &'static str, text: impl Into<String>) -> Self {
        Self::new(Severity::Fatal, topic, text)
    }

    pub fn warning(topic: &'static str, text: impl Into<String>) -> Self {
        Self::new(Severity::Warning, topic, text)
    }

    pub fn unchecked(topic: &'static str, text: impl Into<String>) -> Self {
        Self::new(Severity::Unchecked, topic, text)
    }

    pub fn ok(topic: &'static str, text: impl Into<String>) -> Self {
        Self::new(Severity::Ok, topic, text)
    }

    /// Turns a fatal finding into a warning, for problems that the cluster can work around. Other
    /// severities are unchanged.
    pub fn downgrade_to_warning(self) -> Self {
        Self {
            severity: self.severity.max(Severity::Warning),
            ..self
        }
    }

    /// Adds a command that fixes the problem.
    pub fn with_fix(mut self, command: impl Into<String>) -> Self {
        self.commands.push(command.into());
        self
    }
}

/// Returns the first finding whose text starts with `prefix`, or panics.
#[cfg(test)]
pub fn find_by_prefix<'a>(findings: &'a [Finding], prefix: &str) -> &'a Finding {
    let first_match = findings
        .iter()
        .find(|finding| finding.text.starts_with(prefix));
    first_match.unwrap_or_else(|| panic!("no finding starts with {prefix:?}: {findings:#?}"))
}
