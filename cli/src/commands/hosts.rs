//! Finds the names of the hosts that nodes run on.

use super::session::Session;
use std::collections::BTreeMap;
use tenfour_daemon::config::{SharedConfig, read_table};
use tenfour_daemon::joining::host_sections;
use tenfour_metadata_client::api::Config;
use tenfour_placement::Node;
use tenfour_rdma::{AdvertisedEndpoint, Endpoint};
use tenfour_types::NodeId;

/// Host names by node id. The names come from `[[host]]` sections in the configuration file that
/// all hosts share. For a host added with `tenfour join`, that section is stored in the metadata
/// service.
pub struct HostNames(BTreeMap<NodeId, String>);

impl HostNames {
    pub fn load(session: &Session, config: &Config) -> Self {
        let parse_joined_host = |(node_id, section): (u32, String)| {
            let table: toml::Table = section.parse().ok()?;
            Some((
                NodeId(node_id),
                table.get("host")?.get(0)?.get("name")?.as_str()?.to_owned(),
            ))
        };
        let mut name_by_node: BTreeMap<_, _> = host_sections(config)
            .into_iter()
            .filter_map(parse_joined_host)
            .collect();
        let config_table = session.config_path().and_then(|path| read_table(path).ok());
        if let Some(Ok(shared_config)) = config_table.map(SharedConfig::from_table) {
            name_by_node.extend(
                shared_config
                    .node_ids_and_names()
                    .map(|(node_id, name)| (NodeId(node_id), name.to_owned())),
            );
        }
        Self(name_by_node)
    }

    /// Returns the name of a node's host. Falls back to the host name or IP address in the node's
    /// registered endpoints.
    pub fn host_of(&self, node_id: NodeId, node: &Node) -> Option<String> {
        let host_of_endpoint = |endpoint_text: &String| match endpoint_text
            .parse::<AdvertisedEndpoint>()
            .ok()?
            .endpoint
        {
            Endpoint::TcpHost(name) | Endpoint::VerbsHost(name) => Some(name.name().to_owned()),
            endpoint => endpoint.ip().map(|ip| ip.to_string()),
        };
        self.0
            .get(&node_id)
            .cloned()
            .or_else(|| node.endpoints.iter().find_map(host_of_endpoint))
    }

    /// Appends the host name to each node id in `text`. For example, `n3` becomes `n3 on
    /// storage-3`.
    pub fn append_host_names(&self, text: &str) -> String {
        let is_separator = |character: char| " ,;:()".contains(character);
        let annotate_word = |word_with_separator: &str| {
            let word = word_with_separator.trim_end_matches(is_separator);
            let node_id = word
                .strip_prefix('n')
                .and_then(|digits| digits.parse().ok());
            match node_id.and_then(|id| self.0.get(&NodeId(id))) {
                Some(name) => word_with_separator.replacen(word, &format!("{word} on {name}"), 1),
                None => word_with_separator.to_owned(),
            }
        };
        text.split_inclusive(is_separator)
            .map(annotate_word)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_in_a_sentence_get_their_host_names() {
        let names = HostNames([(NodeId(1), "a".to_owned()), (NodeId(3), "c".to_owned())].into());
        assert_eq!(
            names.append_host_names("2 nodes (n1, n13): t3 of n3 in /mnt/n1"),
            "2 nodes (n1 on a, n13): t3 of n3 on c in /mnt/n1"
        );
    }
}
