//! Implements `tenfour admin node list`, `tenfour admin disk list` and `tenfour admin replica
//! list`.

use crate::commands::hosts::HostNames;
use crate::commands::session::{Session, noteln};
use anyhow::Result;
use serde_json::{Value, json};
use tenfour_report::overview::{Overview, ScanDepth};
use tenfour_report::units::ByteSize;
use tenfour_types::MetaGroupId;

/// Subcommands of `tenfour admin disk`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum DiskCommand {
    /// List the disks of all nodes, with their state and usage.
    List,
}

/// Returns the nodes and the disks, as the JSON objects that `--json` prints.
async fn fetch_nodes_and_disks(session: &Session) -> Result<(Vec<Value>, Vec<Value>)> {
    let metadata = session.metadata().await?;
    let overview = Overview::collect(&metadata, ScanDepth::Quick).await?;
    let host_names = HostNames::load(session, &*metadata.refresh_config().await?);
    let mut nodes = Vec::new();
    let mut disks = Vec::new();
    for (node_id, node) in &overview.health.status.map.nodes {
        let host = host_names.host_of(*node_id, node);
        let node_status = overview.node_json(*node_id, node);
        let disk_statuses = node_status["targets"]
            .as_array()
            .map(Vec::as_slice)
            .unwrap_or_default();
        let is_suspect = node_status["suspected"] == true;
        let state = if is_suspect {
            json!("suspect")
        } else {
            node_status["state"].clone()
        };
        let is_serving = !is_suspect && state != "DOWN" && state != "out";
        let disk_to_json = |disk: &Value| {
            let state = match () {
                () if disk["state"] == "lost" => json!("lost"),
                () if disk["late"] == true => json!("late"),
                () if disk["healthy"] == false => json!("failed"),
                () if !is_serving => json!("unreachable"),
                () => disk["state"].clone(),
            };
            json!({
                "id": disk["id"], "node": node_id.0, "host": host, "state": state, "used_bytes": disk["used_bytes"],
                "capacity_bytes": disk["capacity_bytes"], "shards": disk["shards"], "directory": disk["folder"], "problem": disk["why"],
            })
        };
        // Omit lost disks that have been replaced. A node no longer reports the health of such a
        // disk, so `healthy` is null.
        let is_not_replaced = |disk: &&Value| disk["state"] != "lost" || !disk["healthy"].is_null();
        let node_disks: Vec<Value> = disk_statuses
            .iter()
            .filter(is_not_replaced)
            .map(disk_to_json)
            .collect();
        // The sum is `None` if no disk has reported the field. The table then shows it as unknown
        // instead of zero.
        let sum_disk_field = |field_name: &str| {
            node_disks
                .iter()
                .filter_map(|disk| disk[field_name].as_u64())
                .reduce(u64::saturating_add)
        };
        nodes.push(json!({
            "id": node_id.0, "host": host, "rack": node.rack, "state": state, "disks": node_disks.len(),
            "used_bytes": sum_disk_field("used_bytes"), "capacity_bytes": sum_disk_field("capacity_bytes"),
            "shards_to_rebuild": node_status["shards_left"], "endpoints": node.endpoints,
        }));
        disks.extend(node_disks);
    }
    Ok((nodes, disks))
}

/// Prints `json_rows` as a table, and sets them as the `--json` result. Each entry of
/// `titles_and_fields` is a column's title and the JSON field that it shows.
fn print_and_set_result(
    session: &Session,
    json_rows: Vec<Value>,
    titles_and_fields: &[(&str, &str)],
) {
    let format_cell = |json_row: &Value, field_name: &str| match &json_row[field_name] {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        bytes if field_name.ends_with("_bytes") => {
            ByteSize(bytes.as_u64().unwrap_or(0)).to_string()
        }
        value => value.to_string(),
    };
    let format_row = |json_row| {
        titles_and_fields
            .iter()
            .map(|(_, field_name)| format_cell(json_row, field_name))
            .collect()
    };
    let titles: Vec<&str> = titles_and_fields.iter().map(|(title, _)| *title).collect();
    session.print_table(
        &titles,
        &json_rows.iter().map(format_row).collect::<Vec<_>>(),
    );
    session.set_result(Value::Array(json_rows));
}

pub(super) async fn list_nodes(session: &Session) -> Result<()> {
    let columns = [
        ("node", "id"),
        ("host", "host"),
        ("rack", "rack"),
        ("state", "state"),
        ("disks", "disks"),
        ("used", "used_bytes"),
        ("capacity", "capacity_bytes"),
        ("shards to rebuild", "shards_to_rebuild"),
    ];
    print_and_set_result(session, fetch_nodes_and_disks(session).await?.0, &columns);
    Ok(())
}

pub(super) async fn list_disks(session: &Session) -> Result<()> {
    let columns = [
        ("disk", "id"),
        ("node", "node"),
        ("host", "host"),
        ("state", "state"),
        ("used", "used_bytes"),
        ("capacity", "capacity_bytes"),
        ("shards", "shards"),
        ("directory", "directory"),
        ("problem", "problem"),
    ];
    let disks = fetch_nodes_and_disks(session).await?.1;
    // Nodes report a directory and a problem only for disks that are out of service. If all disks
    // are in service, omit these last two columns.
    let has_problems = disks.iter().any(|disk| !disk["problem"].is_null());
    let column_count = if has_problems {
        columns.len()
    } else {
        columns.len() - 2
    };
    print_and_set_result(session, disks, &columns[..column_count]);
    Ok(())
}

pub(super) async fn list_replicas(session: &Session) -> Result<()> {
    let status = session.metadata().await?.status().await?;
    let cluster_group_status = status.group_status(MetaGroupId(0));
    let mut replica_roles: Vec<(u64, &str)> = Vec::new();
    replica_roles.extend(
        cluster_group_status
            .iter()
            .flat_map(|group| &group.voters)
            .map(|id| (*id, "voter")),
    );
    replica_roles.extend(
        cluster_group_status
            .iter()
            .flat_map(|group| &group.learners)
            .map(|id| (*id, "learner")),
    );
    replica_roles.sort_unstable();
    let unresponsive_count = replica_roles
        .iter()
        .filter(|(id, _)| {
            status
                .replicas
                .iter()
                .all(|(_, replica)| replica.replica_id != *id)
        })
        .count();
    let replica_to_json = |(replica_id, role): (u64, &str)| {
        let address_and_status = status
            .replicas
            .iter()
            .find(|(_, replica)| replica.replica_id == replica_id);
        // `status.unreachable_addresses` does not include replica ids. An unresponsive replica's
        // address is therefore known only if it is the only unresponsive replica, and the list has
        // exactly one address.
        let unreachable_address = status
            .unreachable_addresses
            .first()
            .filter(|_| (unresponsive_count, status.unreachable_addresses.len()) == (1, 1));
        let address = address_and_status
            .map(|(address, _)| address)
            .or(unreachable_address);
        json!({
            "id": replica_id, "address": address.map(ToString::to_string), "role": role,
            "state": if address_and_status.is_some() { "up" } else { "DOWN" },
            "groups": status.group_statuses().filter(|group| group.voters.contains(&replica_id)).count(),
            "leads": status.group_statuses().filter(|group| status.leader_id(group.group) == Some(replica_id)).count(),
        })
    };
    let columns = [
        ("replica", "id"),
        ("address", "address"),
        ("role", "role"),
        ("state", "state"),
        ("groups", "groups"),
        ("leads", "leads"),
    ];
    print_and_set_result(
        session,
        replica_roles.into_iter().map(replica_to_json).collect(),
        &columns,
    );
    for address in &status.unreachable_addresses {
        noteln!(
            session,
            "no response from the metadata replica at {address}"
        );
    }
    Ok(())
}
