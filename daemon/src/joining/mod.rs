//! Joins machines to a running cluster: join tokens, host records, and the bundle that a replica
//! sends.
//!
//! Tokens and host records are documents in group 0 (the cluster configuration group), stored with
//! the IAM documents and opaque to the metadata service. A host record is the host's section of
//! `cluster.toml`, so that each joining host learns about all hosts that joined earlier.

mod bundle;
pub mod tokens;

pub use bundle::{BundleRequest, JoinBundle, join_handler};

use anyhow::{Result, bail};
use std::collections::BTreeMap;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::IdentityChange;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection, Config};

/// Prefix of the names of host documents; the host id follows.
const HOST_PREFIX: &str = "host/";
/// Maximum number of attempts when an update conflicts with concurrent ones.
pub const ATTEMPTS_MAX: usize = 10;

/// Document updates by name; `None` deletes a document.
pub type DocumentUpdates = Vec<(String, Option<String>)>;

/// Returns the documents whose names start with `prefix`, with the prefix stripped.
fn documents<'a>(config: &'a Config, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let entries = config.identities.documents.range(prefix.to_owned()..);
    entries.map_while(move |(name, text)| Some((name.strip_prefix(prefix)?, text.as_str())))
}

/// Returns the sections of the joined hosts, by host id.
pub fn host_sections(config: &Config) -> BTreeMap<u32, String> {
    let host_documents = documents(config, HOST_PREFIX);
    host_documents
        .filter_map(|(id, section)| Some((id.parse().ok()?, section.to_owned())))
        .collect()
}

/// Returns the update that stores a host's section.
pub fn host_document(id: u32, section: &str) -> (String, Option<String>) {
    (format!("{HOST_PREFIX}{id}"), Some(section.to_owned()))
}

/// Applies the update, or returns `false` if any document has changed since `snapshot` was read.
pub async fn try_update_documents(
    metadata: &Metadata,
    snapshot: &Config,
    documents: DocumentUpdates,
) -> Result<bool> {
    let change = IdentityChange {
        revision: snapshot.identities.revision,
        documents,
        ..IdentityChange::default()
    };
    match metadata
        .cluster_command(ClusterCommand::ChangeIdentities { change })
        .await?
    {
        Ok(_) => Ok(true),
        Err(ClusterRejection::IdentitiesChanged) => Ok(false),
        Err(error) => bail!("the metadata service rejected the update: {error}"),
    }
}

/// Applies the update that `build_change` computes from the current configuration, retrying on
/// conflicts.
pub async fn update_documents(
    metadata: &Metadata,
    build_change: impl Fn(&Config) -> Result<DocumentUpdates>,
) -> Result<()> {
    for _ in 0..ATTEMPTS_MAX {
        let config = metadata.refresh_config().await?;
        if try_update_documents(metadata, &config, build_change(&config)?).await? {
            return Ok(());
        }
    }
    bail!("too many concurrent changes to users, keys or tokens: try again")
}
