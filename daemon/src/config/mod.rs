//! TOML configuration files. Each process has one. A single-machine cluster also has a plan file,
//! which lists the cluster's processes and their settings.
//!
//! Every process option is documented in docs/operations/configuration.md. Unknown options are
//! errors.

mod audit;
pub mod defaults;
mod events;
mod hints;
mod identity_providers;
mod kms;
mod known_replicas;
pub mod limits;
mod master_key;
mod memory;
mod plan;
mod process;
mod proxies;
mod shared;
mod sign_in;
mod traces;

pub use audit::AuditSection;
pub use events::{EventsFile, EventsSection};
pub use hints::add_hints_to_error;
pub use identity_providers::{IdentityProviderSection, build_identity_provider_configs};
pub use kms::{KmsSection, build_service_configs, read_kms_file};
pub use known_replicas::{load_known_replicas, save_known_replicas};
pub use master_key::{
    GatewayKeySettings, has_master_keys_in_environment, load_master_keys, read_gateway_key_settings,
};
pub use memory::parse_cache_size;
pub use plan::LocalClusterPlan;
pub use process::{DiskSection, GatewayFile, LogOptions, MetaFile, NodeFile, parse_capacity};
pub use proxies::ProxiesSection;
pub use shared::{
    DEFAULT_SHARED_FILE_PATH, Host, NoConfigFileError, ProcessFile, RoleNotOnHostError,
    SharedConfig, default_config_path, expand_ranges, hostname, read_cluster_section,
    read_process_config, read_table,
};
pub use sign_in::SignInSection;
pub use traces::TracingSection;

use crate::files::write_private_text;
use anyhow::{Context, Result};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};
use std::path::{Path, PathBuf};
use tenfour_rdma::{
    ClusterKey, SERVICE_LEVEL_COUNT, TRAFFIC_CLASS_DEFAULT, set_process_busy_poll, set_process_qos,
};
use tenfour_types::{ClusterId, HostPort, Level, TimeScale, WireEncryption};

/// The `[cluster]` section: the cluster's identity, and how to reach it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterSection {
    /// The cluster id, as 32 hexadecimal digits.
    pub id: String,
    /// File with the cluster key (64 hexadecimal digits), readable only by its owner.
    pub key_file: PathBuf,
    /// Addresses of the metadata replicas.
    pub metadata: Vec<HostPort>,
    /// Multiplier for all timeouts, heartbeat intervals and hedging delays. Set it above 1 on slow
    /// machines. It must be the same across the cluster.
    #[serde(default)]
    pub timeout_scale: TimeScale,
    /// Highest feature level that the process advertises. Defaults to the newest level that the
    /// process supports.
    ///
    /// The feature level determines which formats and features the cluster uses. Set this option to
    /// keep the cluster from moving to a higher level during an upgrade.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub level: Option<Level>,
    /// Whether to encrypt TCP connections within the cluster: `auto`, `always` or `never`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub wire_encryption: WireEncryption,
    /// Traffic class (DSCP and ECN) of RDMA packets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rdma_traffic_class: Option<u8>,
    /// InfiniBand service level, 0 to 15.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "deserialize_service_level"
    )]
    pub rdma_service_level: Option<u8>,
    /// How long shared-memory (`shm`) and RDMA (`verbs`) connections busy-poll before they sleep,
    /// in microseconds. Defaults to 0. Intended for processes with dedicated cores.
    #[serde(default, skip_serializing_if = "is_default")]
    pub busy_poll_us: u16,
}

/// Returns whether an option has its default value. Options at their default are omitted when a
/// file is written, because older releases reject options that they do not know.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn deserialize_service_level<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u8>, D::Error> {
    let service_level = u8::deserialize(deserializer)?;
    let error_message = format!(
        "invalid rdma_service_level = {service_level}: must be between 0 and {}",
        SERVICE_LEVEL_COUNT - 1
    );
    if service_level < SERVICE_LEVEL_COUNT {
        Ok(Some(service_level))
    } else {
        Err(D::Error::custom(error_message))
    }
}

impl ClusterSection {
    /// Applies `timeout_scale`, `level`, `wire_encryption` and the RDMA settings to this
    /// process.
    pub fn apply_to_process(&self) {
        self.timeout_scale.set_for_process();
        self.wire_encryption.set_for_process();
        let traffic_class = self.rdma_traffic_class.unwrap_or(TRAFFIC_CLASS_DEFAULT);
        set_process_qos(traffic_class, self.rdma_service_level.unwrap_or(0));
        set_process_busy_poll(self.busy_poll_us);
        if let Some(level) = self.level {
            level.set_process_max();
        }
    }

    /// Parses the cluster id.
    pub fn cluster_id(&self) -> Result<ClusterId> {
        let bytes = hex::decode(&self.id)
            .ok()
            .and_then(|bytes| bytes.try_into().ok());
        bytes.map(ClusterId).with_context(|| {
            format!(
                "invalid cluster.id {:?}: must be 32 hexadecimal digits",
                self.id
            )
        })
    }

    /// Reads the cluster key from `key_file`.
    pub fn read_cluster_key(&self) -> Result<ClusterKey> {
        let display_path = self.key_file.display();
        let text = std::fs::read_to_string(&self.key_file)
            .with_context(|| format!("failed to read the cluster key file {display_path}"))?;
        ClusterKey::from_hex(strip_bom(&text).trim())
            .ok()
            .with_context(|| {
                format!("invalid cluster key in {display_path}: must be 64 hexadecimal digits")
            })
    }
}

/// The settings that the configuration files of nodes, metadata replicas and gateways have in
/// common.
#[derive(Clone, Debug, Deserialize)]
pub struct CommonConfig {
    pub cluster: ClusterSection,
}

/// The S3 access key and secret key stored in a `credentials` file.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "UncheckedCredentials")]
pub struct Credentials {
    pub access_key: String,
    pub secret_key: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct UncheckedCredentials {
    access_key: String,
    secret_key: String,
}

impl TryFrom<UncheckedCredentials> for Credentials {
    type Error = anyhow::Error;

    fn try_from(unchecked: UncheckedCredentials) -> Result<Self> {
        Self::new(&unchecked.access_key, &unchecked.secret_key)
    }
}

impl Credentials {
    /// Fails unless both keys have only characters that are safe in SigV4 headers and URLs.
    pub fn new(access_key: &str, secret_key: &str) -> Result<Self> {
        let is_allowed =
            |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
        if !(3..=128).contains(&access_key.len()) || !access_key.bytes().all(is_allowed) {
            anyhow::bail!("the access key must be 3 to 128 letters, digits, '-', '_' or '.'");
        }
        validate_secret_key(secret_key)?;
        Ok(Self {
            access_key: access_key.to_owned(),
            secret_key: secret_key.to_owned(),
        })
    }
}

/// Checks that a secret key is usable with SigV4.
pub fn validate_secret_key(secret_key: &str) -> Result<()> {
    if !(8..=128).contains(&secret_key.len())
        || !secret_key.bytes().all(|byte| byte.is_ascii_graphic())
    {
        anyhow::bail!("the secret key must be 8 to 128 printable ASCII characters, without spaces");
    }
    Ok(())
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials")
            .field("access_key", &self.access_key)
            .finish_non_exhaustive()
    }
}

/// Reads a TOML file. Errors include the file's path and the line number.
pub fn read_toml_file<T: DeserializeOwned>(path: &Path) -> Result<T> {
    let text = std::fs::read_to_string(path)
        .with_context(|| format!("failed to read {}", path.display()))?;
    let text = strip_bom(&text);
    toml::from_str(text)
        .map_err(|error| describe_without_values(&error, text))
        .with_context(|| format!("{} is not a valid configuration", path.display()))
}

/// Describes a TOML error by its line number. The library's own text quotes the line, which may hold
/// a secret, and would be logged at every start.
fn describe_without_values(error: &toml::de::Error, text: &str) -> anyhow::Error {
    let message = match error.message().split_once(", expected ") {
        Some((found, expected)) if found.starts_with("invalid ") => format!("expected {expected}"),
        _ => error.message().trim().replace('\n', ": "),
    };
    match error
        .span()
        .filter(|span| *span != (0..0))
        .and_then(|span| text.get(..span.start))
    {
        Some(earlier_text) => {
            anyhow::anyhow!("line {}: {message}", earlier_text.matches('\n').count() + 1)
        }
        None => anyhow::anyhow!(message),
    }
}

/// Removes the byte order mark that some editors write at the start of a file.
fn strip_bom(text: &str) -> &str {
    text.trim_start_matches('\u{feff}')
}

/// Atomically writes a TOML file that only its owner can read.
pub fn write_private_toml<T: Serialize>(path: &Path, value: &T) -> Result<()> {
    write_private_text(path, &toml::to_string_pretty(value)?)
}
