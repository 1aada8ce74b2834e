//! The `[audit]` section of a gateway's configuration file.

use super::defaults;
use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use tenfour_ops::audit::{AuditConfig, AuditTarget, LogFileConfig, OnFailure};
use tenfour_outbound::events::SecretToken;
use tenfour_report::units::ByteSize;

/// Audit log settings. The destination is a file, a syslog server or a webhook.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuditSection {
    /// Path of the log file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<PathBuf>,
    /// Size at which the file is rotated; 0 disables rotation.
    #[serde(default = "defaults::audit_rotate_size")]
    pub rotate_size: ByteSize,
    /// Number of rotated files to keep.
    #[serde(default = "defaults::audit_keep")]
    pub keep: u32,
    /// The syslog server: `/dev/log`, `udp://HOST:PORT` or `tcp://HOST:PORT`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub syslog: Option<String>,
    /// URL of the webhook to which log lines are posted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub webhook: Option<String>,
    /// File with the bearer token to send to the webhook.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// What the gateway does while the audit log cannot be written. With `drop`, it keeps serving
    /// requests and discards their log entries. With `refuse`, it rejects new requests.
    #[serde(default = "defaults::audit_on_failure")]
    pub on_failure: String,
}

impl AuditSection {
    /// Returns a section that logs to `file`, with default settings.
    pub fn for_file(file: PathBuf) -> Self {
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

    /// Builds the audit configuration. Fails unless exactly one destination is set.
    pub fn to_audit_config(&self) -> Result<AuditConfig> {
        let audit_target = match (&self.file, &self.syslog, &self.webhook) {
            (Some(path), None, None) => {
                let path = path.clone();
                let rotate_bytes = self.rotate_size.0;
                AuditTarget::File(LogFileConfig {
                    path,
                    rotate_bytes,
                    max_rotated_files: self.keep,
                })
            }
            (None, Some(address), None) => AuditTarget::Syslog(
                address
                    .parse()
                    .context("audit.syslog is not a valid syslog address")?,
            ),
            (None, None, Some(url)) => {
                let read_token = |path: &PathBuf| {
                    let text = std::fs::read_to_string(path);
                    text.with_context(|| {
                        format!("audit: failed to read the token file {}", path.display())
                    })
                };
                let token = self.token_file.as_ref().map(read_token).transpose()?;
                let token = token.map(|token| SecretToken(token.trim().to_owned()));
                return Ok(AuditConfig {
                    target: AuditTarget::Webhook {
                        url: url.clone(),
                        token,
                    },
                    on_failure: self.parse_on_failure()?,
                });
            }
            _ => bail!("audit: set exactly one of `file`, `syslog` and `webhook`"),
        };
        if self.token_file.is_some() {
            bail!("audit: `token_file` requires `webhook`");
        }
        Ok(AuditConfig {
            target: audit_target,
            on_failure: self.parse_on_failure()?,
        })
    }

    fn parse_on_failure(&self) -> Result<OnFailure> {
        match self.on_failure.as_str() {
            "drop" => Ok(OnFailure::DropLines),
            "refuse" => Ok(OnFailure::Reject),
            other => bail!("audit: `on_failure` must be `drop` or `refuse`, not {other:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_audit_config(text: &str) -> Result<AuditConfig> {
        toml::from_str::<AuditSection>(text)?.to_audit_config()
    }

    #[test]
    fn audit_log_needs_exactly_one_destination() {
        let file_config =
            parse_audit_config("file = \"/var/log/audit.log\"\nkeep = 3\non_failure = \"refuse\"")
                .unwrap();
        let AuditTarget::File(file_target) = file_config.target else {
            panic!("{file_config:?}")
        };
        assert_eq!(
            (
                file_target.max_rotated_files,
                file_target.rotate_bytes,
                file_config.on_failure
            ),
            (3, 100 << 20, OnFailure::Reject)
        );
        assert!(matches!(
            parse_audit_config("syslog = \"/dev/log\"").unwrap().target,
            AuditTarget::Syslog(_)
        ));
        assert!(matches!(
            parse_audit_config("webhook = \"http://h/\"")
                .unwrap()
                .target,
            AuditTarget::Webhook { .. }
        ));
        for invalid_text in [
            "",
            "file = \"a\"\nsyslog = \"/dev/log\"",
            "syslog = \"here\"",
            "file = \"a\"\ntoken_file = \"b\"",
            "file = \"a\"\non_failure = \"ignore\"",
        ] {
            assert!(
                parse_audit_config(invalid_text)
                    .unwrap_err()
                    .to_string()
                    .starts_with("audit"),
                "{invalid_text}"
            );
        }
    }
}
