//! Machines that join a cluster that runs: the tokens by which they may, the places that they were given, and what a replica hands them.
//!
//! Tokens and places are documents in group 0, among those of users and keys: the metadata service keeps them and does not read them. A place is the
//! host's section of `cluster.toml`, so that each host that joins has those of all that joined before.

mod hand_out;
pub mod tokens;

pub use hand_out::{HandedOut, Request, hand_out};

use anyhow::{Result, bail};
use std::collections::BTreeMap;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::IdentityChange;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRefusal, Config};

/// What the names of places begin with; the host's id follows.
const HOST: &str = "host/";
/// So often a change is decided anew when others were faster.
pub const ATTEMPTS: usize = 10;

/// A change of documents: by name, with `None` for one that goes.
pub type Documents = Vec<(String, Option<String>)>;

/// The documents whose names begin like this, by the rest.
fn documents<'a>(config: &'a Config, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let from = config.identities.documents.range(prefix.to_owned()..);
    from.map_while(move |(name, text)| Some((name.strip_prefix(prefix)?, text.as_str())))
}

/// The sections of the hosts that joined, by their ids.
pub fn hosts(config: &Config) -> BTreeMap<u32, String> {
    let all = documents(config, HOST);
    all.filter_map(|(id, section)| Some((id.parse().ok()?, section.to_owned()))).collect()
}

/// Gives a host its place.
pub fn host(id: u32, section: &str) -> (String, Option<String>) {
    (format!("{HOST}{id}"), Some(section.to_owned()))
}

/// Changes documents, unless somebody has changed any since the cluster was read: false then.
pub async fn put(metadata: &Metadata, read: &Config, documents: Documents) -> Result<bool> {
    let change =
        IdentityChange { revision: read.identities.revision, documents, ..IdentityChange::default() };
    match metadata.cluster(ClusterCommand::ChangeIdentities { change }).await? {
        Ok(_) => Ok(true),
        Err(ClusterRefusal::IdentitiesChanged) => Ok(false),
        Err(refusal) => bail!("refused: {refusal}"),
    }
}

/// Changes documents by what they are now.
pub async fn change(metadata: &Metadata, decide: impl Fn(&Config) -> Result<Documents>) -> Result<()> {
    for _ in 0..ATTEMPTS {
        let config = metadata.refresh_config().await?;
        if put(metadata, &config, decide(&config)?).await? {
            return Ok(());
        }
    }
    bail!("users, keys and tokens are being changed all the time: try again")
}
