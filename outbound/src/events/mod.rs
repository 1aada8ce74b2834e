//! Sends S3 event notifications to targets. A target is a webhook, NATS subject or Kafka topic in
//! the gateway's configuration.
//!
//! A message counts as delivered once its target has acknowledged it.

mod connections;
mod kafka;
mod nats;
pub mod webhook;

use bytes::Bytes;
use connections::ConnectionPool;
use kafka::KafkaProducer;
use nats::NatsPublisher;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;
use tenfour_types::Scaled as _;
use thiserror::Error;
use tokio::time::timeout;
use webhook::Webhook;

/// Timeout for sending one message.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
const TARGET_NAME_BYTES_MAX: usize = 64;

/// Configuration of event notifications.
#[derive(Clone, Debug, Default)]
pub struct EventsConfig {
    /// The cluster's S3 region, as used in request signatures. Every event reports it as the region
    /// where the event occurred.
    pub region: String,
    /// The targets, with their names.
    pub targets: Vec<(String, EventTarget)>,
}

/// A destination for events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventTarget {
    /// Sends one HTTP POST per event.
    Webhook {
        /// An `http://` or `https://` URL.
        url: String,
        /// Sent as `Authorization: Bearer`.
        token: Option<SecretToken>,
    },
    /// Publishes one NATS message per event.
    Nats {
        /// `nats://HOST:PORT`, or a comma-separated list of such addresses.
        address: String,
        subject: String,
        /// Whether to wait for JetStream to acknowledge each message. Requires a JetStream stream
        /// that stores the subject's messages.
        uses_jetstream: bool,
    },
    /// Produces one Kafka record per event.
    Kafka {
        /// Bootstrap brokers, as `HOST:PORT`.
        bootstrap_brokers: Vec<String>,
        topic: String,
    },
}

/// A secret with which the gateway authenticates itself, such as a webhook's bearer token. Redacted
/// in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretToken(pub String);

impl fmt::Debug for SecretToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretToken(…)")
    }
}

impl EventTarget {
    /// Returns the target's kind, which is the last component of its ARN.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Webhook { .. } => "webhook",
            Self::Nats { .. } => "nats",
            Self::Kafka { .. } => "kafka",
        }
    }
}

/// An invalid event configuration.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum EventsConfigError {
    /// The target name cannot be used in an ARN.
    #[error("events: invalid target name {0:?}: must be 1 to 64 letters, digits, `-` or `_`")]
    InvalidName(String),
    #[error("events: duplicate target name {0:?}")]
    DuplicateName(String),
    #[error("events: invalid URL {0:?}: must start with http:// or https://")]
    InvalidUrl(String),
    #[error(
        "events: the token for {0:?} contains characters that are not allowed in an HTTP header"
    )]
    InvalidToken(String),
}

/// Why a message was not delivered.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{reason}")]
pub struct SendError {
    reason: String,
    is_rejection: bool,
}

impl SendError {
    fn new(error: impl fmt::Display) -> Self {
        Self {
            reason: error.to_string(),
            is_rejection: false,
        }
    }

    fn new_rejection(error: impl fmt::Display) -> Self {
        Self {
            is_rejection: true,
            ..Self::new(error)
        }
    }

    /// Whether the target rejected this event with a client error (HTTP 4xx). A retry will probably
    /// fail too, unless the target is temporarily rejecting all events.
    pub fn is_rejection(&self) -> bool {
        self.is_rejection
    }
}

enum TargetSender {
    Webhook(Webhook),
    Nats(ConnectionPool<NatsPublisher>),
    Kafka(KafkaProducer),
}

/// The gateway's configured event targets. Connections are opened on demand.
#[derive(Default)]
pub struct EventTargets {
    region: String,
    /// Each target's kind (see [`EventTarget::kind`]) and sender, by target name.
    targets: BTreeMap<String, (&'static str, TargetSender)>,
}

impl EventTargets {
    pub fn new(config: &EventsConfig) -> Result<Self, EventsConfigError> {
        let mut targets = BTreeMap::new();
        for (name, target) in &config.targets {
            let is_name_char =
                |character: char| character.is_ascii_alphanumeric() || "-_".contains(character);
            if name.is_empty()
                || name.len() > TARGET_NAME_BYTES_MAX
                || !name.chars().all(is_name_char)
            {
                return Err(EventsConfigError::InvalidName(name.clone()));
            }
            let sender = match target.clone() {
                EventTarget::Webhook { url, token } => {
                    TargetSender::Webhook(Webhook::new(&url, token)?)
                }
                EventTarget::Nats {
                    address,
                    subject,
                    uses_jetstream,
                } => TargetSender::Nats(ConnectionPool::new(NatsPublisher::new(
                    address,
                    subject,
                    uses_jetstream,
                ))),
                EventTarget::Kafka {
                    bootstrap_brokers,
                    topic,
                } => TargetSender::Kafka(KafkaProducer::new(bootstrap_brokers, topic)),
            };
            if targets
                .insert(name.clone(), (target.kind(), sender))
                .is_some()
            {
                return Err(EventsConfigError::DuplicateName(name.clone()));
            }
        }
        Ok(Self {
            region: config.region.clone(),
            targets,
        })
    }

    /// Returns the region reported in events.
    pub fn region(&self) -> &str {
        &self.region
    }

    /// Returns the targets' ARNs, which notification rules use to refer to them.
    pub fn target_arns(&self) -> Vec<String> {
        let targets = self.targets.iter();
        targets
            .map(|(name, (kind, _))| format!("arn:tenfour:sqs::{name}:{kind}"))
            .collect()
    }

    pub fn has_target(&self, target_name: &str) -> bool {
        self.targets.contains_key(target_name)
    }

    /// Whether there is a target of this name and kind.
    pub fn has_target_of_kind(&self, target_name: &str, kind: &str) -> bool {
        self.targets
            .get(target_name)
            .is_some_and(|(target_kind, _)| *target_kind == kind)
    }

    /// Delivers a message to the named target. Messages with the same `ordering_key` stay in order,
    /// provided that the caller waits for each delivery before it sends the next message.
    pub async fn send(
        &self,
        target_name: &str,
        ordering_key: &str,
        message: Bytes,
    ) -> Result<(), SendError> {
        let Some((_, sender)) = self.targets.get(target_name) else {
            return Err(SendError::new(format!(
                "the gateway's configuration has no event notification target {target_name:?}"
            )));
        };
        match sender {
            TargetSender::Webhook(webhook) => with_send_timeout(webhook.send(message)).await,
            TargetSender::Nats(nats) => nats.send(&message).await,
            TargetSender::Kafka(kafka) => kafka.send(ordering_key, message).await,
        }
    }
}

async fn with_send_timeout<T>(
    future: impl Future<Output = Result<T, SendError>>,
) -> Result<T, SendError> {
    let send_timeout = SEND_TIMEOUT.scaled();
    timeout(send_timeout, future).await.map_err(|_| {
        SendError::new(format!(
            "the event target sent no response within {} s",
            send_timeout.as_secs()
        ))
    })?
}

#[cfg(test)]
mod tests {
    use super::*;

    fn webhook_targets(
        target_names: &[&str],
        url: &str,
    ) -> Result<EventTargets, EventsConfigError> {
        let target = EventTarget::Webhook {
            url: url.into(),
            token: Some(SecretToken("secret".into())),
        };
        assert!(!format!("{target:?}").contains("secret"));
        let targets = target_names
            .iter()
            .map(|name| ((*name).to_owned(), target.clone()))
            .collect();
        EventTargets::new(&EventsConfig {
            region: "r".into(),
            targets,
        })
    }

    #[tokio::test]
    async fn target_names_and_urls_are_validated() {
        let event_targets = webhook_targets(&["a", "b-c_9"], "http://127.0.0.1:1/hook").unwrap();
        assert!(
            event_targets.has_target_of_kind("a", "webhook")
                && !event_targets.has_target_of_kind("a", "nats")
                && !event_targets.has_target("c")
        );
        assert!(
            event_targets
                .send("c", "k", Bytes::new())
                .await
                .unwrap_err()
                .to_string()
                .contains("no event notification target \"c\"")
        );
        let config_error = |names, url| webhook_targets(names, url).err();
        assert_eq!(
            config_error(&["a", "a"], "http://h/"),
            Some(EventsConfigError::DuplicateName("a".into()))
        );
        assert_eq!(
            config_error(&["a:b"], "http://h/"),
            Some(EventsConfigError::InvalidName("a:b".into()))
        );
        for url in ["ftp://h/", "h", "/path"] {
            assert_eq!(
                config_error(&["a"], url),
                Some(EventsConfigError::InvalidUrl(url.into()))
            );
        }
    }
}
