//! What a metadata replica's process gives to a machine with a token: the file for all hosts as it lies here, the cluster key, and the master key to
//! who is to run a gateway.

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

/// Options of a replica's own file that are of that replica alone.
const PER_REPLICA_OPTIONS: [&str; 7] =
    ["id", "listen", "ready_listen", "peers", "credentials_file", "replace_lost", "replaces"];

/// What the machine says.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BundleRequest {
    /// Its name.
    pub name: String,
    /// What it is to run; empty: what the file for all hosts says, else a node.
    pub roles: Vec<String>,
}

/// What it gets.
#[derive(Serialize, Deserialize)]
pub struct JoinBundle {
    /// The text of `cluster.toml`.
    pub file: String,
    /// The folder in which that lies here: paths in the text begin with it.
    pub folder: PathBuf,
    /// The cluster key, as its file has it.
    pub cluster_key: String,
    /// The master keys, as their file has them, where there is one here.
    pub master_key: Option<String>,
}

impl Drop for JoinBundle {
    fn drop(&mut self) {
        self.cluster_key.zeroize();
        self.master_key.zeroize();
    }
}

/// For the process of a replica with this configuration, from the file that it was read from.
pub fn join_handler(path: PathBuf, file: MetaFile) -> JoinHandler {
    Arc::new(move |join_request| {
        build_bundle(&path, &file, join_request).map_err(|error| format!("{error:#}").into())
    })
}

fn build_bundle(path: &Path, file: &MetaFile, join_request: &JoinRequest) -> Result<Vec<u8>> {
    let mut request: BundleRequest = serde_json::from_slice(&join_request.request)
        .context("failed to parse the join request: the joining machine may run a different version")?;
    let table = config::read_table(path)?;
    let shared = SharedConfig::is_shared(&table).then(|| SharedConfig::read(table)).transpose();
    let shared = shared.with_context(|| path.display().to_string())?;
    let listed = shared.as_ref().and_then(|shared| shared.host(&request.name).ok());
    if let Some(host) = listed.filter(|_| request.roles.is_empty()) {
        request.roles.extend(host.roles().map(str::to_owned));
    }
    if request.roles.is_empty() {
        request.roles.push("node".to_owned());
    }
    tokens::check(&join_request.config, join_request.token, &request.roles, now_ms())?;
    let runs_gateway = request.roles.iter().any(|role| role == "gateway");
    let master_key = shared.as_ref().and_then(SharedConfig::master_key_file).filter(|_| runs_gateway);
    let text =
        if shared.is_some() { fs::read_to_string(path).with_path(path)? } else { shared_config(file)? };
    let key_file = &file.cluster.key_file;
    let bundle = JoinBundle {
        file: text,
        folder: std::path::absolute(parent_dir(path)).with_path(path)?,
        cluster_key: fs::read_to_string(key_file).with_path(key_file)?,
        // It may be kept off the hosts of replicas.
        master_key: master_key.and_then(|path| fs::read_to_string(path).ok()),
    };
    Ok(serde_json::to_vec(&bundle)?)
}

/// A file for all hosts, to which hosts can be added, of a cluster whose processes have files of their own.
fn shared_config(file: &MetaFile) -> Result<String> {
    let mut meta = Table::try_from(file)?;
    let mut cluster = meta.remove("cluster").context("missing [cluster] section")?;
    if let Some(cluster) = cluster.as_table_mut() {
        let replicas = file.peers.values().map(|address| Value::String(address.to_string()));
        cluster.insert("metadata".to_owned(), Value::Array(replicas.collect()));
    }
    PER_REPLICA_OPTIONS.iter().for_each(|option| drop(meta.remove(*option)));
    // The first host in the new file is not the first of the cluster.
    meta.insert("bootstrap".to_owned(), Value::Boolean(false));
    let all = [("cluster", cluster), ("meta", Value::Table(meta))];
    Ok(Table::from_iter(all.map(|(name, value)| (name.to_owned(), value))).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_config_is_generated_if_cluster_has_none() {
        let text = "id = 1\nlisten = '10.0.0.1:9101'\nfolder = '/meta'\nindex_groups = 4\nbootstrap = true\n\
                    [peers]\n1 = '10.0.0.1:9101'\n2 = 'meta-2:9101'\n\
                    [cluster]\nid = '5f'\nkey_file = '/etc/tenfour/cluster.key'\nmetadata = []\n";
        let made = shared_config(&toml::from_str(text).unwrap()).unwrap();
        let host = "[[host]]\nname = 'new'\nid = 9\naddress = '10.0.0.9'\nmeta = true\n";
        let shared = SharedConfig::read(format!("{made}\n{host}").parse().unwrap()).unwrap();
        let part = shared.process_config(shared.host("new").unwrap(), "meta").unwrap();
        let replica: MetaFile = part.try_into().unwrap();
        assert_eq!((replica.id, replica.index_groups, replica.bootstrap), (9, 4, false));
        assert_eq!((replica.folder, replica.cluster.metadata.len()), (PathBuf::from("/meta"), 2));
    }
}
