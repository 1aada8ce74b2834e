//! Machines that join a cluster that runs: the tokens by which they may, the places that they were given, and what a replica hands them.
//!
//! Tokens and places are documents in group 0, among those of users and keys: the metadata service keeps them and does not read them. A place is the
//! host's section of `cluster.toml`, so that each host that joins has those of all that joined before.

mod bundle;
pub mod tokens;

pub use bundle::{BundleRequest, JoinBundle, join_handler};

use anyhow::{Result, bail};
use std::collections::BTreeMap;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::IdentityChange;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection, Config};

/// What the names of places begin with; the host's id follows.
const HOST_PREFIX: &str = "host/";
/// So often a change is decided anew when others were faster.
pub const ATTEMPTS_MAX: usize = 10;

/// A change of documents: by name, with `None` for one that goes.
pub type Documents = Vec<(String, Option<String>)>;

/// The documents whose names begin like this, by the rest.
fn documents<'a>(config: &'a Config, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let from = config.identities.documents.range(prefix.to_owned()..);
    from.map_while(move |(name, text)| Some((name.strip_prefix(prefix)?, text.as_str())))
}

/// The sections of the hosts that joined, by their ids.
pub fn hosts(config: &Config) -> BTreeMap<u32, String> {
    let all = documents(config, HOST_PREFIX);
    all.filter_map(|(id, section)| Some((id.parse().ok()?, section.to_owned()))).collect()
}

/// Gives a host its place.
pub fn host_document(id: u32, section: &str) -> (String, Option<String>) {
    (format!("{HOST_PREFIX}{id}"), Some(section.to_owned()))
}

/// Changes documents, unless somebody has changed any since the cluster was read: false then.
pub async fn try_update(metadata: &Metadata, snapshot: &Config, documents: Documents) -> Result<bool> {
    let update =
        IdentityChange { revision: snapshot.identities.revision, documents, ..IdentityChange::default() };
    match metadata.cluster(ClusterCommand::ChangeIdentities { change: update }).await? {
        Ok(_) => Ok(true),
        Err(ClusterRejection::IdentitiesChanged) => Ok(false),
        Err(error) => bail!("rejected: {error}"),
    }
}

/// Changes documents by what they are now.
pub async fn update(metadata: &Metadata, build_change: impl Fn(&Config) -> Result<Documents>) -> Result<()> {
    for _ in 0..ATTEMPTS_MAX {
        let config = metadata.refresh_config().await?;
        if try_update(metadata, &config, build_change(&config)?).await? {
            return Ok(());
        }
    }
    bail!("too many concurrent changes to users, keys or tokens: try again")
}
