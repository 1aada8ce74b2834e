//! Builds the bundle that a metadata replica sends to a machine that joins the cluster with a valid
//! join token. The bundle holds the cluster key and `cluster.toml`, the configuration file that all
//! hosts share. A machine that will run a gateway also gets the master key.

use super::tokens;
use crate::config::{self, MetaFile, SharedConfig};
use crate::files::{PathContext, parent_dir};
use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tenfour_metadata::{JoinHandler, JoinRequest};
use tenfour_report::units::now_ms;
use toml::{Table, Value};
use zeroize::Zeroize;

/// Options that apply to one replica only. They are omitted when a shared configuration file is
/// generated from that replica's own configuration file.
const PER_REPLICA_OPTIONS: [&str; 7] = [
    "id",
    "listen",
    "ready_listen",
    "peers",
    "credentials_file",
    "replace_lost",
    "replaces",
];

/// The joining machine's request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BundleRequest {
    /// The machine's host name.
    pub name: String,
    /// The roles to run: "meta", "node" or "gateway". If the list is empty, the roles come from the
    /// machine's `[[host]]` section in the shared file. A machine without such a section runs only
    /// a storage node.
    pub roles: Vec<String>,
}

/// The configuration and keys sent to a joining machine.
#[derive(Serialize, Deserialize)]
pub struct JoinBundle {
    /// The text of `cluster.toml`.
    pub file: String,
    /// The directory of `cluster.toml` on the replica's host. The joining machine must adjust the
    /// paths in `file` that point into this directory.
    #[serde(rename = "folder")]
    pub config_dir: PathBuf,
    /// Contents of the cluster key file.
    pub cluster_key: String,
    /// Contents of the master key file. Present only if the joining machine will run a gateway and
    /// the replica's host has that file.
    pub master_key: Option<String>,
}

impl Drop for JoinBundle {
    fn drop(&mut self) {
        self.cluster_key.zeroize();
        self.master_key.zeroize();
    }
}

/// Returns the handler for join requests. `replica_config` is the replica's configuration, which
/// was read from `config_path`.
pub fn join_handler(config_path: PathBuf, replica_config: MetaFile) -> JoinHandler {
    Arc::new(move |join_request| {
        build_bundle(&config_path, &replica_config, join_request)
            .map_err(|error| format!("{error:#}").into())
    })
}

fn build_bundle(
    config_path: &Path,
    replica_config: &MetaFile,
    join_request: &JoinRequest,
) -> Result<Vec<u8>> {
    let mut bundle_request: BundleRequest = serde_json::from_slice(&join_request.body).context(
        "failed to parse the join request: the joining machine may run a different release of tenfour",
    )?;
    let table = config::read_table(config_path)?;
    let shared_config = SharedConfig::is_shared_file(&table)
        .then(|| SharedConfig::from_table(table))
        .transpose();
    let shared_config = shared_config.with_context(|| config_path.display().to_string())?;
    let listed_host = shared_config
        .as_ref()
        .and_then(|shared_config| shared_config.find_host(&bundle_request.name).ok());
    if let Some(host) = listed_host.filter(|_| bundle_request.roles.is_empty()) {
        bundle_request.roles.extend(host.roles().map(str::to_owned));
    }
    if bundle_request.roles.is_empty() {
        bundle_request.roles.push("node".to_owned());
    }
    tokens::validate_token(
        &join_request.config,
        join_request.token_id,
        &bundle_request.roles,
        now_ms(),
    )?;
    let runs_gateway = bundle_request.roles.iter().any(|role| role == "gateway");
    let master_key_path = shared_config
        .as_ref()
        .and_then(SharedConfig::master_key_file)
        .filter(|_| runs_gateway);
    let config_text = if shared_config.is_some() {
        fs::read_to_string(config_path).with_path(config_path)?
    } else {
        generate_shared_config(replica_config)?
    };
    let key_file = &replica_config.cluster.key_file;
    let bundle = JoinBundle {
        file: config_text,
        config_dir: std::path::absolute(parent_dir(config_path)).with_path(config_path)?,
        cluster_key: fs::read_to_string(key_file).with_path(key_file)?,
        // A missing master key file is not an error, because operators may choose not to store the
        // key on the replicas' hosts.
        master_key: master_key_path.and_then(|path| fs::read_to_string(path).ok()),
    };
    Ok(serde_json::to_vec(&bundle)?)
}

/// Generates a shared configuration file for a cluster in which each process has its own file. The
/// result has no `[[host]]` sections. Each joining machine adds its own.
fn generate_shared_config(replica_config: &MetaFile) -> Result<String> {
    let mut meta_options = Table::try_from(replica_config)?;
    let mut cluster = meta_options
        .remove("cluster")
        .context("missing [cluster] section")?;
    if let Some(cluster) = cluster.as_table_mut() {
        let replica_addresses = replica_config
            .peers
            .values()
            .map(|address| Value::String(address.to_string()));
        cluster.insert(
            "metadata".to_owned(),
            Value::Array(replica_addresses.collect()),
        );
    }
    PER_REPLICA_OPTIONS
        .iter()
        .for_each(|option| drop(meta_options.remove(*option)));
    // The first host in the new file must not bootstrap, since the cluster already exists.
    meta_options.insert("bootstrap".to_owned(), Value::Boolean(false));
    let sections = [("cluster", cluster), ("meta", Value::Table(meta_options))];
    Ok(Table::from_iter(sections.map(|(name, value)| (name.to_owned(), value))).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_config_is_generated_if_cluster_has_none() {
        let text = "id = 1\nlisten = '10.0.0.1:9101'\nfolder = '/meta'\nindex_groups = 4\nbootstrap = \
             true\n[peers]\n1 = '10.0.0.1:9101'\n2 = 'meta-2:9101'\n[cluster]\nid = \
             '5f'\nkey_file = '/etc/tenfour/cluster.key'\nmetadata = []\n";
        let generated_text = generate_shared_config(&toml::from_str(text).unwrap()).unwrap();
        let host_section = "[[host]]\nname = 'new'\nid = 9\naddress = '10.0.0.9'\nmeta = true\n";
        let shared_config =
            SharedConfig::from_table(format!("{generated_text}\n{host_section}").parse().unwrap())
                .unwrap();
        let new_replica_table = shared_config
            .expand_process_config(shared_config.find_host("new").unwrap(), "meta")
            .unwrap();
        let new_replica_config: MetaFile = new_replica_table.try_into().unwrap();
        assert_eq!(
            (
                new_replica_config.id,
                new_replica_config.index_groups,
                new_replica_config.bootstrap
            ),
            (9, 4, false)
        );
        assert_eq!(
            (
                new_replica_config.dir,
                new_replica_config.cluster.metadata.len()
            ),
            (PathBuf::from("/meta"), 2)
        );
    }
}
