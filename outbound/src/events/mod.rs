//! Where events are sent: webhooks, NATS and Kafka, as the gateway's configuration names them.
//!
//! A message counts as delivered when its target has said that it has it.

mod connections;
mod kafka;
mod nats;
pub mod webhook;

use bytes::Bytes;
use connections::Pool;
use kafka::Kafka;
use nats::Nats;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;
use tenfour_types::Scaled as _;
use thiserror::Error;
use tokio::time::timeout;
use webhook::Webhook;

/// A target has so long to take one message.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest name of a target.
const NAME_MAX: usize = 64;

/// Targets, and what events say of where they come from.
#[derive(Clone, Debug, Default)]
pub struct EventsConfig {
    /// The region that clients sign for.
    pub region: String,
    /// The targets, by their names.
    pub targets: Vec<(String, EventTarget)>,
}

/// Where events go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventTarget {
    /// A POST for each event.
    Webhook {
        /// Where to, `http://` or `https://`.
        url: String,
        /// Sent as `Authorization: Bearer`.
        token: Option<Token>,
    },
    /// A message for each event.
    Nats {
        /// `nats://HOST:PORT`, or several with commas between them.
        address: String,
        /// The subject.
        subject: String,
        /// A stream of JetStream keeps them: it says so of each.
        jetstream: bool,
    },
    /// A record for each event.
    Kafka {
        /// Some of the brokers, `HOST:PORT`.
        brokers: Vec<String>,
        /// The topic.
        topic: String,
    },
}

/// What a webhook is told to know who calls.
#[derive(Clone, PartialEq, Eq)]
pub struct Token(pub String);

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(…)")
    }
}

impl EventTarget {
    /// The last part of its ARN.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Webhook { .. } => "webhook",
            Self::Nats { .. } => "nats",
            Self::Kafka { .. } => "kafka",
        }
    }
}

/// A configuration that cannot be meant.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum EventsConfigError {
    /// A name that an ARN cannot have.
    #[error("events: invalid target name {0:?}: must be 1 to 64 letters, digits, `-` or `_`")]
    Name(String),
    /// Two of one name.
    #[error("events: duplicate target name {0:?}")]
    DuplicateName(String),
    /// Not a URL that can be called.
    #[error("events: invalid URL {0:?}: must start with http:// or https://")]
    Url(String),
    /// A token that no header can carry.
    #[error("events: the token for {0:?} contains characters that are not allowed in an HTTP header")]
    Token(String),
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
        Self { reason: error.to_string(), is_rejection: false }
    }

    fn rejected(error: impl fmt::Display) -> Self {
        Self { is_rejection: true, ..Self::new(error) }
    }

    /// Whether the target was there and did not want it: then it will not want it later, unless it wants nothing now.
    pub fn is_rejection(&self) -> bool {
        self.is_rejection
    }
}

enum Sender {
    Webhook(Webhook),
    Nats(Pool<Nats>),
    Kafka(Kafka),
}

/// The targets that this gateway knows. Connections are made when they are needed.
#[derive(Default)]
pub struct EventTargets {
    region: String,
    targets: BTreeMap<String, (&'static str, Sender)>,
}

impl EventTargets {
    /// By a configuration.
    pub fn new(config: &EventsConfig) -> Result<Self, EventsConfigError> {
        let mut targets = BTreeMap::new();
        for (name, target) in &config.targets {
            let is_name_char = |next: char| next.is_ascii_alphanumeric() || "-_".contains(next);
            if name.is_empty() || name.len() > NAME_MAX || !name.chars().all(is_name_char) {
                return Err(EventsConfigError::Name(name.clone()));
            }
            let sender = match target.clone() {
                EventTarget::Webhook { url, token } => Sender::Webhook(Webhook::new(&url, token)?),
                EventTarget::Nats { address, subject, jetstream } => {
                    Sender::Nats(Pool::new(Nats::new(address, subject, jetstream)))
                }
                EventTarget::Kafka { brokers, topic } => Sender::Kafka(Kafka::new(brokers, topic)),
            };
            if targets.insert(name.clone(), (target.kind(), sender)).is_some() {
                return Err(EventsConfigError::DuplicateName(name.clone()));
            }
        }
        Ok(Self { region: config.region.clone(), targets })
    }

    /// The region that events name.
    pub fn region(&self) -> &str {
        &self.region
    }

    /// Whether there is a target of this name.
    pub fn has(&self, name: &str) -> bool {
        self.targets.contains_key(name)
    }

    /// Whether there is a target of this name and kind.
    pub fn has_kind(&self, name: &str, kind: &str) -> bool {
        self.targets.get(name).is_some_and(|(known, _)| *known == kind)
    }

    /// Delivers a message. Messages with the same key are in order, when each is sent after the one before was delivered.
    pub async fn send(&self, name: &str, key: &str, message: Bytes) -> Result<(), SendError> {
        let Some((_, sender)) = self.targets.get(name) else {
            return Err(SendError::new(format!("the gateway's configuration has no target {name:?}")));
        };
        match sender {
            Sender::Webhook(webhook) => with_timeout(webhook.send(message)).await,
            Sender::Nats(nats) => nats.send(&message).await,
            Sender::Kafka(kafka) => kafka.send(key, message).await,
        }
    }
}

async fn with_timeout<T>(step: impl Future<Output = Result<T, SendError>>) -> Result<T, SendError> {
    let limit = SEND_TIMEOUT.scaled();
    timeout(limit, step)
        .await
        .map_err(|_| SendError::new(format!("no response within {} s", limit.as_secs())))?
}

#[cfg(test)]
mod tests {
    use super::*;

    fn targets(names: &[&str], url: &str) -> Result<EventTargets, EventsConfigError> {
        let target = EventTarget::Webhook { url: url.into(), token: Some(Token("secret".into())) };
        assert!(!format!("{target:?}").contains("secret"));
        let targets = names.iter().map(|name| ((*name).to_owned(), target.clone())).collect();
        EventTargets::new(&EventsConfig { region: "r".into(), targets })
    }

    #[tokio::test]
    async fn target_names_and_urls_are_validated() {
        let known = targets(&["a", "b-c_9"], "http://127.0.0.1:1/hook").unwrap();
        assert!(known.has_kind("a", "webhook") && !known.has_kind("a", "nats") && !known.has("c"));
        assert!(
            known.send("c", "k", Bytes::new()).await.unwrap_err().to_string().contains("no target \"c\"")
        );
        let error = |names, url| targets(names, url).err();
        assert_eq!(error(&["a", "a"], "http://h/"), Some(EventsConfigError::DuplicateName("a".into())));
        assert_eq!(error(&["a:b"], "http://h/"), Some(EventsConfigError::Name("a:b".into())));
        for url in ["ftp://h/", "h", "/path"] {
            assert_eq!(error(&["a"], url), Some(EventsConfigError::Url(url.into())));
        }
    }
}
