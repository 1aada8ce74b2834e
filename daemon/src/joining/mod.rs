//! Joins machines to a running cluster. Covers join tokens, host records, and the bundle of
//! configuration and keys that a metadata replica sends to a joining machine.
//!
//! A host record is the text of a host's `[[host]]` section in `cluster.toml`. A joining host reads
//! these records to learn about all hosts that joined earlier.
//!
//! Tokens and host records are stored as documents. A document is a named text that the metadata
//! service stores without interpreting it. Documents, including those of IAM, live in the Raft
//! group that holds the cluster configuration (group 0).

mod bundle;
pub mod tokens;

pub use bundle::{BundleRequest, JoinBundle, join_handler};

use anyhow::{Result, bail};
use std::collections::BTreeMap;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::IdentityChange;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection, Config};

/// A host record's document name is this prefix followed by the host id.
const HOST_PREFIX: &str = "host/";
/// Maximum number of attempts when an update conflicts with concurrent ones.
pub const UPDATE_ATTEMPTS_MAX: usize = 10;

/// Pairs of a document name and its new text. `None` deletes the document.
pub type DocumentUpdates = Vec<(String, Option<String>)>;

/// Returns the documents whose names start with `prefix`, with the prefix stripped.
fn documents_with_prefix<'a>(
    config: &'a Config,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    let entries = config.identities.documents.range(prefix.to_owned()..);
    entries.map_while(move |(name, text)| Some((name.strip_prefix(prefix)?, text.as_str())))
}

/// Returns the `cluster.toml` sections of the hosts that have joined, by host id.
pub fn host_sections(config: &Config) -> BTreeMap<u32, String> {
    let host_documents = documents_with_prefix(config, HOST_PREFIX);
    host_documents
        .filter_map(|(id, section)| Some((id.parse().ok()?, section.to_owned())))
        .collect()
}

/// Returns the document update that stores a host's `[[host]]` section.
pub fn host_document_update(host_id: u32, section_text: &str) -> (String, Option<String>) {
    (
        format!("{HOST_PREFIX}{host_id}"),
        Some(section_text.to_owned()),
    )
}

/// Applies `updates` atomically. Returns `false` and changes nothing if any document (including IAM
/// data) has changed since `config_snapshot` was read.
pub async fn try_update_documents(
    metadata: &Metadata,
    config_snapshot: &Config,
    updates: DocumentUpdates,
) -> Result<bool> {
    let change = IdentityChange {
        expected_revision: config_snapshot.identities.revision,
        documents: updates,
        ..IdentityChange::default()
    };
    match metadata
        .cluster_command(ClusterCommand::ChangeIdentities { change })
        .await?
    {
        Ok(_) => Ok(true),
        Err(ClusterRejection::IdentitiesChanged) => Ok(false),
        Err(error) => bail!(
            "the metadata service rejected the update of the join tokens or host records: {error}"
        ),
    }
}

/// Applies the updates that `build_updates` computes from the current configuration, retrying on
/// conflicts.
pub async fn update_documents(
    metadata: &Metadata,
    build_updates: impl Fn(&Config) -> Result<DocumentUpdates>,
) -> Result<()> {
    for _ in 0..UPDATE_ATTEMPTS_MAX {
        let config = metadata.refresh_config().await?;
        if try_update_documents(metadata, &config, build_updates(&config)?).await? {
            return Ok(());
        }
    }
    bail!(
        "failed to update the join tokens or host records: too many concurrent changes to users, keys or tokens; try again"
    )
}
