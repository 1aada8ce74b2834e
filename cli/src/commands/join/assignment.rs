//! Assigns a joining machine its `[[host]]` section in `cluster.toml`. The section has the
//! machine's host name, and a host id that no other host has used. It also names the host that the
//! machine replaces, if any.

use anyhow::{Context, Result, bail};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_daemon::config::{Host, SharedConfig};
use tenfour_daemon::joining::host_sections;
use tenfour_metadata_client::api::Config;
use tenfour_report::units::ByteSize;
use tenfour_types::HostPort;
use toml::{Table, Value};

/// Exclusive upper bound of host ids. It is also the number of disk ids per host. For example, host
/// 7 has the disk ids 7000 to 7999.
const HOST_ID_LIMIT: u32 = 1000;

/// The requested configuration of the joining machine.
#[derive(Clone, Debug, Default)]
pub struct JoinOptions {
    /// The machine's host name.
    pub host_name: String,
    /// The address at which other hosts reach the machine.
    pub address: String,
    /// The machine's failure domain.
    pub rack: Option<String>,
    /// Processes to run: `meta` (a metadata replica), `node` (a storage node) or `gateway`. If
    /// empty, the host runs the roles that `cluster.toml` lists for it. A host that is not listed
    /// there runs only a storage node.
    pub roles: Vec<String>,
    /// Disk directories. If empty, the defaults from the `[node]` section of `cluster.toml` apply.
    pub disk_dirs: Vec<String>,
    pub capacity_per_disk: Option<ByteSize>,
    /// The host that the machine replaces: a host name, a host id, or a metadata replica id.
    pub host_to_replace: Option<String>,
}

/// Ids that the cluster uses or has used.
#[derive(Clone, Debug, Default)]
pub struct UsedIds {
    pub node_ids: BTreeSet<u32>,
    /// Ids of removed nodes, which are never reused.
    pub removed_node_ids: BTreeSet<u32>,
    pub disk_ids: BTreeSet<u32>,
    /// Addresses of the metadata replicas, by id.
    pub replica_addresses: BTreeMap<u64, HostPort>,
}

/// The host id and configuration assigned to a joining machine.
#[derive(Debug)]
pub struct HostAssignment {
    pub host_id: u32,
    /// The text of `cluster.toml`, including this host.
    pub config_text: String,
    /// The `[[host]]` section added for this host; `None` if the file already listed the host.
    pub added_section: Option<String>,
}

/// A permanently lost host that the joining machine replaces.
struct ReplacedHost {
    host_id: Option<u32>,
    replica: Option<u64>,
    /// Whether the replica's id differs from the id in `cluster.toml`. That happens if the replica
    /// lost its data in the past and rejoined under a new id.
    is_replica_renumbered: bool,
}

impl UsedIds {
    fn has_active_node_or_replica(&self, host: &Host) -> bool {
        let mut roles = host.roles();
        let has_replica = host
            .replica_id()
            .is_some_and(|replica_id| self.replica_addresses.contains_key(&replica_id));
        has_replica || roles.any(|role| role == "node") && self.node_ids.contains(&host.id)
    }

    /// Returns whether the host's node was removed and the host has no metadata replica.
    fn is_host_removed(&self, host_id: u32) -> bool {
        self.removed_node_ids.contains(&host_id)
            && !self.replica_addresses.contains_key(&host_id.into())
    }

    fn is_host_id_used(&self, host_id: u32) -> bool {
        let disk_id_range = host_id * HOST_ID_LIMIT..(host_id + 1) * HOST_ID_LIMIT;
        self.node_ids.contains(&host_id)
            || self.removed_node_ids.contains(&host_id)
            || self.replica_addresses.contains_key(&host_id.into())
            || self.disk_ids.range(disk_id_range).next().is_some()
    }
}

/// Assigns the joining machine its host id and `[[host]]` section.
///
/// `base_config_text` is the `cluster.toml` of a metadata replica's host. Hosts may have joined
/// since that file was written. Their sections are in `config`, which comes from the metadata
/// service.
pub fn assign_host(
    base_config_text: &str,
    config: &Config,
    used_ids: &UsedIds,
    options: &JoinOptions,
) -> Result<HostAssignment> {
    let mut joined_host_sections = host_sections(config);
    joined_host_sections.retain(|id, _| !used_ids.is_host_removed(*id));
    reject_duplicate_host_name(&joined_host_sections, used_ids, options)?;
    let ids_in_base_config: BTreeSet<u32> =
        SharedConfig::from_table(parse_table(base_config_text)?).map_or_else(
            |_| BTreeSet::new(),
            |shared_config| shared_config.host_ids().collect(),
        );
    joined_host_sections.retain(|id, _| !ids_in_base_config.contains(id));
    // If an earlier join under this name was interrupted, reuse its host id.
    let interrupted_join = joined_host_sections.iter().find(|(id, section)| {
        !used_ids.is_host_id_used(**id) && section_has_host_name(section, &options.host_name)
    });
    let resumed_host_id = interrupted_join.map(|(id, _)| *id);
    resumed_host_id
        .iter()
        .for_each(|id| drop(joined_host_sections.remove(id)));
    let config_text = joined_host_sections.values().fold(
        base_config_text.trim_end().to_owned() + "\n",
        |text, section| text + section,
    );
    let shared_config = SharedConfig::from_table(parse_table(&config_text)?)?;
    let replaced_host = options
        .host_to_replace
        .as_ref()
        .map(|name_or_id| find_replaced_host(&shared_config, used_ids, name_or_id))
        .transpose()?;

    let listed_host = shared_config.find_host(&options.host_name).ok();
    if let Some(host) = listed_host.filter(|host| {
        replaced_host
            .as_ref()
            .is_none_or(|replaced| replaced.host_id != Some(host.id))
    }) {
        if used_ids.has_active_node_or_replica(host) {
            bail!(
                "{} is already in the cluster as host {1}. If that machine is permanently lost \
                 and this one replaces it, pass --replace {1}; otherwise give this machine a \
                 different name",
                host.name,
                host.id
            );
        }
        if used_ids.is_host_removed(host.id) && host.roles().any(|role| role == "node") {
            bail!(
                "{} was removed from the cluster as host {}, but is still listed in cluster.toml: \
                 give this machine a different name, or remove that host from cluster.toml on the \
                 metadata replica's host",
                host.name,
                host.id
            );
        }
        if !options.roles.is_empty() || !options.disk_dirs.is_empty() {
            bail!(
                "cluster.toml already defines what {} runs: omit --roles and --disks",
                host.name
            );
        }
        return Ok(HostAssignment {
            host_id: host.id,
            config_text,
            added_section: None,
        });
    }
    let listed_host_ids: BTreeSet<u32> = shared_config.host_ids().collect();
    let max_host_id = listed_host_ids
        .iter()
        .chain(&used_ids.node_ids)
        .filter(|id| **id < HOST_ID_LIMIT)
        .max()
        .copied()
        .unwrap_or(0);
    let free_host_id = (max_host_id + 1..HOST_ID_LIMIT)
        .chain(1..=max_host_id)
        .find(|id| !listed_host_ids.contains(id) && !used_ids.is_host_id_used(*id));
    let host_id = resumed_host_id
        .or(free_host_id)
        .context("cannot assign a host id: the cluster already has the maximum of 999 hosts")?;
    let section = build_host_section(host_id, options, replaced_host.as_ref());
    Ok(HostAssignment {
        host_id,
        config_text: config_text + &section,
        added_section: Some(section),
    })
}

/// Fails if a machine at another address is already joining under the same host name. Otherwise
/// both machines would get the same host id, and thus the same disk ids.
fn reject_duplicate_host_name(
    joined_host_sections: &BTreeMap<u32, String>,
    used_ids: &UsedIds,
    options: &JoinOptions,
) -> Result<()> {
    let is_joining_with_same_name = |(id, section): &(&u32, &String)| {
        !used_ids.is_host_id_used(**id) && section_has_host_name(section, &options.host_name)
    };
    let Some((host_id, section)) = joined_host_sections.iter().find(is_joining_with_same_name)
    else {
        return Ok(());
    };
    match host_option(section, "address") {
        Some(address) if !address.eq_ignore_ascii_case(&options.address) => bail!(
            "host {host_id} at {address} is about to join under the same name, {}: give this machine a \
             different name. If that host is this machine, pass --address {address}",
            options.host_name
        ),
        _ => Ok(()),
    }
}

fn parse_table(text: &str) -> Result<Table> {
    text.parse()
        .context("the cluster's configuration file is invalid")
}

/// Reads a string option from a `[[host]]` section.
fn host_option(section_text: &str, option_name: &str) -> Option<String> {
    parse_table(section_text)
        .ok()?
        .get("host")?
        .get(0)?
        .get(option_name)?
        .as_str()
        .map(str::to_owned)
}

fn section_has_host_name(section_text: &str, host_name: &str) -> bool {
    host_option(section_text, "name")
        .is_some_and(|section_host_name| section_host_name.eq_ignore_ascii_case(host_name))
}

fn find_replaced_host(
    shared_config: &SharedConfig,
    used_ids: &UsedIds,
    name_or_id: &str,
) -> Result<ReplacedHost> {
    let matches_name_or_id = |host: &&Host| {
        host.id.to_string() == name_or_id || host.name.eq_ignore_ascii_case(name_or_id)
    };
    let Some(host) = shared_config.hosts.iter().find(matches_name_or_id) else {
        let replica_id = name_or_id
            .parse::<u64>()
            .ok()
            .filter(|replica_id| used_ids.replica_addresses.contains_key(replica_id));
        if replica_id.is_none() {
            let known_replicas = used_ids
                .replica_addresses
                .iter()
                .map(|(id, address)| format!("{id} at {address}"));
            bail!(
                "--replace {name_or_id}: no such host, and no metadata replica with that id \
                 (known replicas: {})",
                known_replicas.collect::<Vec<_>>().join(", ")
            );
        }
        return Ok(ReplacedHost {
            host_id: None,
            replica: replica_id,
            is_replica_renumbered: true,
        });
    };
    let host_replica_address = shared_config.replica_address(host);
    let replica_at_address = used_ids
        .replica_addresses
        .iter()
        .find(|(_, replica_address)| {
            replica_address
                .to_string()
                .eq_ignore_ascii_case(&host_replica_address)
        });
    let configured_replica_id = host.replica_id();
    let replica_id = configured_replica_id
        .map(|configured_id| replica_at_address.map_or(configured_id, |(id, _)| *id));
    Ok(ReplacedHost {
        host_id: Some(host.id),
        replica: replica_id,
        is_replica_renumbered: replica_id != configured_replica_id,
    })
}

/// Builds the `[[host]]` section for `cluster.toml`.
fn build_host_section(
    host_id: u32,
    options: &JoinOptions,
    replaced_host: Option<&ReplacedHost>,
) -> String {
    let toml_string = |text: &str| Value::String(text.to_owned()).to_string();
    let mut section_text = format!(
        "\n[[host]]\nname = {}\nid = {host_id}\n",
        toml_string(&options.host_name)
    );
    section_text += &format!("address = {}\n", toml_string(&options.address));
    if let Some(rack) = &options.rack {
        section_text += &format!("rack = {}\n", toml_string(rack));
    }
    if let Some(replaced_host_id) = replaced_host.and_then(|replaced| replaced.host_id) {
        section_text += &format!("replaces = {replaced_host_id}\n");
    }
    let is_role_requested = |role: &str| {
        options
            .roles
            .iter()
            .any(|requested_role| requested_role == role)
    };
    if is_role_requested("meta") {
        let replaced_replica_id = replaced_host
            .filter(|replaced| replaced.is_replica_renumbered)
            .and_then(|replaced| replaced.replica);
        let meta_value = replaced_replica_id.map_or("true".to_owned(), |replica_id| {
            format!("{{ replaces = {replica_id} }}")
        });
        section_text += &format!("meta = {meta_value}\n");
    }
    if is_role_requested("node") || options.roles.is_empty() {
        let disk_list = options
            .disk_dirs
            .iter()
            .map(|dir| toml_string(dir))
            .collect::<Vec<_>>()
            .join(", ");
        let disks_option = (!disk_list.is_empty()).then(|| format!("disks = [{disk_list}]"));
        let capacity_option = options
            .capacity_per_disk
            // Use the serialized form, because `Display` rounds the size.
            .and_then(|capacity| Value::try_from(capacity).ok())
            .map(|capacity| format!("capacity = {capacity}"));
        let node_options = disks_option
            .into_iter()
            .chain(capacity_option)
            .collect::<Vec<_>>()
            .join(", ");
        section_text += &if node_options.is_empty() {
            "node = true\n".to_owned()
        } else {
            format!("node = {{ {node_options} }}\n")
        };
    }
    section_text
        + if is_role_requested("gateway") {
            "gateway = true\n"
        } else {
            ""
        }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tenfour_daemon::config::{MetaFile, NodeFile};
    use tenfour_daemon::joining::host_document_update;
    use tenfour_metadata_client::api::cluster::Identities;

    const BASE_CONFIG_TEXT: &str = "[cluster]\nid = '5f'\nkey_file = 'key'\n[meta]\nfolder = '/meta'\n\
                        [node]\ndisks = ['/mnt/disk-{1...2}']\ncapacity = '1TiB'\n\
                        [[host]]\nname = 'storage-{1...3}'\nid = 1\nmeta = true\nnode = true\n";

    fn initial_used_ids() -> UsedIds {
        let replica_addresses =
            [1u64, 2, 3].map(|id| (id, format!("storage-{id}:9101").parse().unwrap()));
        let node_ids = [1, 2, 3].into();
        let disk_ids = [1001, 2001, 3001, 4009].into();
        UsedIds {
            node_ids,
            disk_ids,
            replica_addresses: replica_addresses.into(),
            ..UsedIds::default()
        }
    }

    fn join_options(host_name: &str, roles: &[&str], host_to_replace: Option<&str>) -> JoinOptions {
        JoinOptions {
            host_name: host_name.to_owned(),
            address: "10.0.0.9".to_owned(),
            roles: roles.iter().map(|role| (*role).to_owned()).collect(),
            host_to_replace: host_to_replace.map(str::to_owned),
            ..JoinOptions::default()
        }
    }

    fn config_with_joined_hosts(assignments: &[&HostAssignment]) -> Config {
        let mut identities = Identities::default();
        for assignment in assignments {
            let (document_key, text) = host_document_update(
                assignment.host_id,
                assignment.added_section.as_ref().unwrap(),
            );
            identities.documents.insert(document_key, text.unwrap());
        }
        Config {
            identities: Arc::new(identities),
            ..Config::default()
        }
    }

    #[test]
    fn each_host_gets_unused_id_and_sees_earlier_joins() {
        let first_host = assign_host(
            BASE_CONFIG_TEXT,
            &Config::default(),
            &initial_used_ids(),
            &join_options("new-a", &[], None),
        )
        .unwrap();
        assert_eq!(first_host.host_id, 5, "id 4 is taken by a leftover disk");
        let config = config_with_joined_hosts(&[&first_host]);
        let resumed_host = assign_host(
            BASE_CONFIG_TEXT,
            &config,
            &initial_used_ids(),
            &join_options("new-a", &["node"], None),
        )
        .unwrap();
        assert_eq!(
            (resumed_host.host_id, &resumed_host.config_text),
            (5, &first_host.config_text)
        );
        let second_host = assign_host(
            BASE_CONFIG_TEXT,
            &config,
            &initial_used_ids(),
            &join_options("new-b", &["node"], None),
        )
        .unwrap();
        let shared_config =
            SharedConfig::from_table(second_host.config_text.parse().unwrap()).unwrap();
        let ids_and_names: Vec<_> = shared_config
            .hosts
            .iter()
            .skip(3)
            .map(|host| (host.id, &*host.name))
            .collect();
        assert_eq!(ids_and_names, [(5, "new-a"), (6, "new-b")]);
        let node_config: NodeFile = shared_config
            .expand_process_config(&shared_config.hosts[4], "node")
            .unwrap()
            .try_into()
            .unwrap();
        assert_eq!(
            (node_config.listen[0].as_str(), node_config.disks[1].id),
            ("10.0.0.9:9201", 6002)
        );
        let options_with_other_address = JoinOptions {
            address: "10.0.0.8".to_owned(),
            ..join_options("new-b", &["node"], None)
        };
        let duplicate_name_error = assign_host(
            BASE_CONFIG_TEXT,
            &config_with_joined_hosts(&[&first_host, &second_host]),
            &initial_used_ids(),
            &options_with_other_address,
        )
        .unwrap_err();
        assert!(
            duplicate_name_error
                .to_string()
                .contains("pass --address 10.0.0.9"),
            "{duplicate_name_error}"
        );
        let third_host = assign_host(
            &second_host.config_text,
            &config,
            &initial_used_ids(),
            &join_options("new-c", &["node"], None),
        )
        .unwrap();
        assert_eq!(
            third_host.host_id, 7,
            "the file already lists all earlier hosts"
        );
    }

    #[test]
    fn replacement_may_reuse_host_name() {
        let config = Config::default();
        let roles = ["meta"];
        let error = assign_host(
            BASE_CONFIG_TEXT,
            &config,
            &initial_used_ids(),
            &join_options("storage-2", &roles, None),
        )
        .unwrap_err();
        assert!(error.to_string().contains("pass --replace 2"), "{error}");
        for (name, host_to_replace) in [("storage-2", "2"), ("other", "storage-2")] {
            let assignment = assign_host(
                BASE_CONFIG_TEXT,
                &config,
                &initial_used_ids(),
                &join_options(name, &roles, Some(host_to_replace)),
            )
            .unwrap();
            let shared_config =
                SharedConfig::from_table(assignment.config_text.parse().unwrap()).unwrap();
            let process_config = shared_config
                .expand_process_config(shared_config.find_host(name).unwrap(), "meta")
                .unwrap();
            let replica_config: MetaFile = process_config.try_into().unwrap();
            assert_eq!(
                (replica_config.id, replica_config.replaces),
                (5, Some(2)),
                "{name}"
            );
        }
        // Simulate that replica 2 lost its data and rejoined with id 4.
        let mut used_ids = initial_used_ids();
        let address = used_ids.replica_addresses.remove(&2).unwrap();
        used_ids.replica_addresses.insert(4, address);
        let assignment = assign_host(
            BASE_CONFIG_TEXT,
            &config,
            &used_ids,
            &join_options("other", &roles, Some("2")),
        )
        .unwrap();
        assert!(
            assignment
                .added_section
                .unwrap()
                .contains("meta = { replaces = 4 }")
        );
        let unknown_host_error = assign_host(
            BASE_CONFIG_TEXT,
            &config,
            &used_ids,
            &join_options("other", &roles, Some("9")),
        )
        .unwrap_err();
        assert!(
            unknown_host_error
                .to_string()
                .contains("4 at storage-2:9101"),
            "{unknown_host_error}"
        );
    }

    #[test]
    fn host_listed_in_cluster_toml_keeps_its_id_and_roles() {
        let config = Config::default();
        let mut used_ids = initial_used_ids();
        used_ids.node_ids.remove(&3);
        used_ids.replica_addresses.remove(&3);
        let assignment = assign_host(
            BASE_CONFIG_TEXT,
            &config,
            &used_ids,
            &join_options("storage-3", &[], None),
        )
        .unwrap();
        assert_eq!((assignment.host_id, assignment.added_section), (3, None));
        assert!(
            assign_host(
                BASE_CONFIG_TEXT,
                &config,
                &used_ids,
                &join_options("storage-3", &["gateway"], None)
            )
            .is_err()
        );
        used_ids.removed_node_ids.insert(3);
        let removed_host_error = assign_host(
            BASE_CONFIG_TEXT,
            &config,
            &used_ids,
            &join_options("storage-3", &[], None),
        )
        .unwrap_err();
        assert!(
            removed_host_error.to_string().contains("was removed"),
            "{removed_host_error}"
        );
    }

    #[test]
    fn removed_host_rejoins_with_new_id() {
        let first_host = assign_host(
            BASE_CONFIG_TEXT,
            &Config::default(),
            &initial_used_ids(),
            &join_options("new-a", &[], None),
        )
        .unwrap();
        let used_ids = UsedIds {
            removed_node_ids: [5].into(),
            ..initial_used_ids()
        };
        let rejoined_host = assign_host(
            BASE_CONFIG_TEXT,
            &config_with_joined_hosts(&[&first_host]),
            &used_ids,
            &join_options("new-a", &[], None),
        )
        .unwrap();
        assert_eq!(rejoined_host.host_id, 6);
        let next_host = assign_host(
            BASE_CONFIG_TEXT,
            &config_with_joined_hosts(&[&first_host, &rejoined_host]),
            &used_ids,
            &join_options("new-b", &[], None),
        )
        .unwrap();
        assert_eq!(next_host.host_id, 7);
    }
}
