//! What a check has found: a sentence, how bad it is, and the commands that mend it.

use serde::Serialize;

/// How bad it is, the worst first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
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
    pub verdict: Verdict,
    /// What it is about, in a word.
    pub about: &'static str,
    /// The sentence.
    pub text: String,
    /// What mends it, run as root.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub commands: Vec<String>,
}

impl Finding {
    fn new(verdict: Verdict, about: &'static str, text: impl Into<String>) -> Self {
        Self { verdict, about, text: text.into(), commands: Vec::new() }
    }

    /// It does not work like this.
    pub fn stops(about: &'static str, text: impl Into<String>) -> Self {
        Self::new(Verdict::Stops, about, text)
    }

    /// It works, but slower or less safely than it could.
    pub fn warning(about: &'static str, text: impl Into<String>) -> Self {
        Self::new(Verdict::Warning, about, text)
    }

    /// It could not be looked at.
    pub fn unseen(about: &'static str, text: impl Into<String>) -> Self {
        Self::new(Verdict::Unseen, about, text)
    }

    /// It is as it should be.
    pub fn well(about: &'static str, text: impl Into<String>) -> Self {
        Self::new(Verdict::Well, about, text)
    }

    /// The same, where something else does what does not work.
    pub fn bearable(self) -> Self {
        Self { verdict: self.verdict.max(Verdict::Warning), ..self }
    }

    /// Adds a command that mends it.
    pub fn mend(mut self, command: impl Into<String>) -> Self {
        self.commands.push(command.into());
        self
    }
}

/// Tests look for what a sentence begins with.
#[cfg(test)]
pub fn found<'a>(findings: &'a [Finding], begin: &str) -> &'a Finding {
    let found = findings.iter().find(|finding| finding.text.starts_with(begin));
    found.unwrap_or_else(|| panic!("nothing begins with {begin:?}: {findings:#?}"))
}
