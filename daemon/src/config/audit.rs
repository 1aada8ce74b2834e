//! Where requests are logged: the `[audit]` of a gateway's file.

use super::defaults;
use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use tenfour_ops::audit::{AuditConfig, AuditTarget, FileTarget, OnFailure};
use tenfour_outbound::events::Token;
use tenfour_report::units::ByteSize;

/// The audit log: a file, a syslog server, or a webhook.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuditSection {
    /// The file that lines are written to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<PathBuf>,
    /// With so many bytes the file is renamed, and another is begun; 0: never.
    #[serde(default = "defaults::audit_rotate_size")]
    pub rotate_size: ByteSize,
    /// So many renamed files are kept.
    #[serde(default = "defaults::audit_keep")]
    pub keep: u32,
    /// The syslog server: `/dev/log`, `udp://HOST:PORT` or `tcp://HOST:PORT`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub syslog: Option<String>,
    /// The URL that lines are posted to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub webhook: Option<String>,
    /// A file with the token that the webhook is sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// `drop` or `refuse`: what happens to requests while the log cannot be written.
    #[serde(default = "defaults::audit_on_failure")]
    pub on_failure: String,
}

impl AuditSection {
    /// A file, with defaults for all else.
    pub fn to_file(file: PathBuf) -> Self {
        Self {
            file: Some(file),
            rotate_size: defaults::audit_rotate_size(),
            keep: defaults::audit_keep(),
            syslog: None,
            webhook: None,
            token_file: None,
            on_failure: defaults::audit_on_failure(),
        }
    }

    /// What it says; an error when it names no target, or two.
    pub fn config(&self) -> Result<AuditConfig> {
        let target = match (&self.file, &self.syslog, &self.webhook) {
            (Some(path), None, None) => {
                let (path, rotate_bytes) = (path.clone(), self.rotate_size.0);
                AuditTarget::File(FileTarget { path, rotate_bytes, keep: self.keep })
            }
            (None, Some(address), None) => AuditTarget::Syslog(address.parse().context("audit.syslog")?),
            (None, None, Some(url)) => {
                let read = |file: &PathBuf| {
                    let text = std::fs::read_to_string(file);
                    text.with_context(|| format!("audit: failed to read the token file {}", file.display()))
                };
                let token = self.token_file.as_ref().map(read).transpose()?;
                let token = token.map(|token| Token(token.trim().to_owned()));
                return Ok(AuditConfig {
                    target: AuditTarget::Webhook { url: url.clone(), token },
                    on_failure: self.on_failure()?,
                });
            }
            _ => bail!("audit: set exactly one of `file`, `syslog` and `webhook`"),
        };
        if self.token_file.is_some() {
            bail!("audit: `token_file` requires `webhook`");
        }
        Ok(AuditConfig { target, on_failure: self.on_failure()? })
    }

    fn on_failure(&self) -> Result<OnFailure> {
        match self.on_failure.as_str() {
            "drop" => Ok(OnFailure::Drop),
            "refuse" => Ok(OnFailure::Refuse),
            other => bail!("invalid audit.on_failure = {other:?}: must be drop or refuse"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(text: &str) -> Result<AuditConfig> {
        toml::from_str::<AuditSection>(text)?.config()
    }

    #[test]
    fn audit_log_needs_exactly_one_target() {
        let file = config("file = \"/var/log/audit.log\"\nkeep = 3\non_failure = \"refuse\"").unwrap();
        let AuditTarget::File(target) = file.target else { panic!("{file:?}") };
        assert_eq!((target.keep, target.rotate_bytes, file.on_failure), (3, 100 << 20, OnFailure::Refuse));
        assert!(matches!(config("syslog = \"/dev/log\"").unwrap().target, AuditTarget::Syslog(_)));
        assert!(matches!(config("webhook = \"http://h/\"").unwrap().target, AuditTarget::Webhook { .. }));
        for wrong in [
            "",
            "file = \"a\"\nsyslog = \"/dev/log\"",
            "syslog = \"here\"",
            "file = \"a\"\ntoken_file = \"b\"",
            "file = \"a\"\non_failure = \"ignore\"",
        ] {
            assert!(config(wrong).unwrap_err().to_string().starts_with("audit"), "{wrong}");
        }
    }
}
