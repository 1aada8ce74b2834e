//! What a check has found: a sentence, how bad it is, and the commands that mend it.

use serde::Serialize;

/// How bad it is, the worst first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// It does not work like this.
    Stops,
    /// It works, but slower or less safely than it could.
    Warning,
    /// It could not be looked at.
    Unseen,
    /// It is as it should be.
    Well,
}

/// One of them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Finding {
    /// How bad it is.
    pub verdict: Severity,
    /// What it is about, in a word.
    pub about: &'static str,
    /// The sentence.
    pub text: String,
    /// What mends it, run as root.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub commands: Vec<String>,
}

impl Finding {
    fn new(verdict: Severity, about: &'static str, text: impl Into<String>) -> Self {
        Self { verdict, about, text: text.into(), commands: Vec::new() }
    }

    /// It does not work like this.
    pub fn fatal(about: &'static str, text: impl Into<String>) -> Self {
        Self::new(Severity::Stops, about, text)
    }

    /// It works, but slower or less safely than it could.
    pub fn warning(about: &'static str, text: impl Into<String>) -> Self {
        Self::new(Severity::Warning, about, text)
    }

    /// It could not be looked at.
    pub fn unchecked(about: &'static str, text: impl Into<String>) -> Self {
        Self::new(Severity::Unseen, about, text)
    }

    /// It is as it should be.
    pub fn ok(about: &'static str, text: impl Into<String>) -> Self {
        Self::new(Severity::Well, about, text)
    }

    /// The same, where something else does what does not work.
    pub fn downgrade_to_warning(self) -> Self {
        Self { verdict: self.verdict.max(Severity::Warning), ..self }
    }

    /// Adds a command that mends it.
    pub fn with_fix(mut self, command: impl Into<String>) -> Self {
        self.commands.push(command.into());
        self
    }
}

/// Tests look for what a sentence begins with.
#[cfg(test)]
pub fn find_by_prefix<'a>(findings: &'a [Finding], prefix: &str) -> &'a Finding {
    let found = findings.iter().find(|finding| finding.text.starts_with(prefix));
    found.unwrap_or_else(|| panic!("no finding starts with {prefix:?}: {findings:#?}"))
}
