//! The `[[events]]` sections of a gateway's configuration file. Each defines an event target: a
//! destination for bucket notifications.

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use tenfour_outbound::events::{EventTarget, SecretToken};

/// Contents of the file passed to `tenfour up --events`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EventsFile {
    pub events: Vec<EventsSection>,
}

/// One event target: a webhook, a NATS subject or a Kafka topic.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EventsSection {
    /// The name that bucket notification configurations use for this target.
    pub name: String,
    /// URL of the webhook that each event is posted to.
    pub webhook: Option<String>,
    /// File with the bearer token to send to the webhook.
    pub token_file: Option<PathBuf>,
    /// Comma-separated NATS servers, each `nats://HOST:PORT`.
    pub nats: Option<String>,
    /// The NATS subject.
    pub subject: Option<String>,
    /// Whether each event must be acknowledged by NATS JetStream.
    #[serde(default)]
    pub jetstream: bool,
    /// Kafka bootstrap brokers, as `HOST:PORT`.
    #[serde(default)]
    pub kafka: Vec<String>,
    /// The Kafka topic.
    pub topic: Option<String>,
}

impl EventsSection {
    /// Returns the target's name and its `EventTarget`. Fails unless the section configures exactly
    /// one of a webhook, NATS and Kafka.
    pub fn to_named_target(&self) -> Result<(String, EventTarget)> {
        let event_target = match self.clone() {
            Self {
                webhook: Some(url),
                nats: None,
                subject: None,
                topic: None,
                jetstream: false,
                ..
            } if self.kafka.is_empty() => {
                let read_token = |path: &PathBuf| {
                    let text = std::fs::read_to_string(path);
                    text.with_context(|| {
                        format!("events: failed to read the token file {}", path.display())
                    })
                };
                let token = self.token_file.as_ref().map(read_token).transpose()?;
                EventTarget::Webhook {
                    url,
                    token: token.map(|token| SecretToken(token.trim().to_owned())),
                }
            }
            Self {
                nats: Some(servers),
                subject: Some(subject),
                jetstream: uses_jetstream,
                webhook: None,
                token_file: None,
                topic: None,
                ..
            } if self.kafka.is_empty() => EventTarget::Nats {
                address: servers,
                subject,
                uses_jetstream,
            },
            Self {
                kafka: bootstrap_brokers,
                topic: Some(topic),
                webhook: None,
                token_file: None,
                nats: None,
                subject: None,
                jetstream: false,
                ..
            } if !bootstrap_brokers.is_empty() => EventTarget::Kafka {
                bootstrap_brokers,
                topic,
            },
            _ => bail!(
                "events: target {:?} must set either `webhook` (optionally `token_file`), or \
                 `nats` and `subject` (optionally `jetstream`), or `kafka` and `topic`",
                self.name
            ),
        };
        Ok((self.name.clone(), event_target))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_target(text: &str) -> Result<EventTarget> {
        let events_file: EventsFile = toml::from_str(&format!("[[events]]\nname = \"a\"\n{text}"))?;
        Ok(events_file
            .events
            .into_iter()
            .next()
            .context("no [[events]] section was parsed")?
            .to_named_target()?
            .1)
    }

    #[test]
    fn target_must_be_exactly_one_kind() {
        let webhook = EventTarget::Webhook {
            url: "http://h/".into(),
            token: None,
        };
        assert_eq!(parse_target("webhook = \"http://h/\"").unwrap(), webhook);
        assert_eq!(
            parse_target("nats = \"nats://h\"\nsubject = \"s3\"")
                .unwrap()
                .kind(),
            "nats"
        );
        assert_eq!(
            parse_target("kafka = [\"h:9092\"]\ntopic = \"s3\"")
                .unwrap()
                .kind(),
            "kafka"
        );
        for invalid_text in [
            "",
            "subject = \"s3\"",
            "nats = \"nats://h\"",
            "webhook = \"http://h/\"\nsubject = \"s3\"",
            "webhook = \"http://h/\"\nkafka = [\"h:9092\"]",
            "kafka = [\"h:9092\"]",
            "webhook = \"http://h/\"\ntoken_file = \"/nowhere/token\"",
        ] {
            assert!(
                parse_target(invalid_text)
                    .unwrap_err()
                    .to_string()
                    .starts_with("events: "),
                "{invalid_text}"
            );
        }
    }
}
