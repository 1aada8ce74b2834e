//! Injects the planned faults, and ends each one after its duration.

use crate::cluster::{Cluster, Role, SERVER_PORT};
use crate::kernel::faults::{self, DiskFault};
use crate::kernel::{self, MachineId};
use crate::plan::{Fault, SimFaultKind};
use crate::{replicas, storage};
use anyhow::{Context, Result};
use std::rc::Rc;
use std::time::Duration;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::SplitStatus;
use tenfour_metadata_client::api::{ClusterCommand, ClusterQuery, ClusterResponse};
use tenfour_types::NodeId;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

/// Injects all faults, and waits until the last one has ended. Returns an error for each fault
/// whose injection failed.
pub async fn inject_faults(
    cluster: &Rc<Cluster>,
    metadata: &Metadata,
    planned_faults: &[Fault],
    load_start: Instant,
) -> Vec<anyhow::Error> {
    let mut tasks = JoinSet::new();
    for fault in planned_faults {
        sleep_until(load_start + fault.start_offset).await;
        kernel::trace_message(&fault.to_string());
        let fault_future = apply_fault(Rc::clone(cluster), metadata.clone(), *fault);
        let fault = *fault;
        tasks.spawn_local(async move { fault_future.await.context(fault) });
    }
    tasks
        .join_all()
        .await
        .into_iter()
        .filter_map(Result::err)
        .collect()
}

async fn apply_fault(cluster: Rc<Cluster>, metadata: Metadata, fault: Fault) -> Result<()> {
    let machine = fault.machine;
    match fault.kind {
        SimFaultKind::Kill => {
            cluster.kill_server(machine);
            sleep(fault.duration).await;
            cluster.start_server(machine);
        }
        SimFaultKind::PowerCut
        | SimFaultKind::HostLoss
        | SimFaultKind::RackLoss
        | SimFaultKind::Blackout => {
            let is_affected = |other_machine: &MachineId| match fault.kind {
                SimFaultKind::Blackout => true,
                SimFaultKind::RackLoss => cluster.rack(*other_machine) == cluster.rack(machine),
                SimFaultKind::HostLoss if cluster.role(machine) == Role::Node => {
                    cluster.host(*other_machine) == cluster.host(machine)
                }
                _ => *other_machine == machine,
            };
            let affected_machines: Vec<MachineId> =
                cluster.machines().filter(is_affected).collect();
            for machine in &affected_machines {
                cluster.mark_stopped(*machine);
                set_reachable(&cluster, *machine, 0, false);
                faults::cut_power(*machine, &cluster.machine_dir(*machine));
            }
            sleep(fault.duration).await;
            for machine in affected_machines {
                set_reachable(&cluster, machine, 0, true);
                cluster.start_server(machine);
            }
        }
        SimFaultKind::Pause => {
            faults::set_frozen(machine, true);
            sleep(fault.duration).await;
            faults::set_frozen(machine, false);
        }
        SimFaultKind::Partition => {
            set_reachable(&cluster, machine, fault.random_parameter, false);
            sleep(fault.duration).await;
            set_reachable(&cluster, machine, fault.random_parameter, true);
        }
        SimFaultKind::NoMetadata => {
            let set_links_cut = |is_cut| {
                for replica_machine in cluster
                    .machines_with_role(Role::Meta)
                    .filter(|replica_machine| *replica_machine != machine)
                {
                    faults::set_link_cut(machine, replica_machine, is_cut);
                    faults::set_link_cut(replica_machine, machine, is_cut);
                }
            };
            set_links_cut(true);
            sleep(fault.duration).await;
            set_links_cut(false);
        }
        SimFaultKind::Firewall => {
            let set_blocked = |is_blocked| {
                for client in cluster.machines().filter(|client| *client != machine) {
                    faults::set_port_blocked(client, machine, SERVER_PORT, is_blocked);
                }
            };
            set_blocked(true);
            sleep(fault.duration).await;
            set_blocked(false);
        }
        SimFaultKind::CutPair => {
            let other_machine = pick_peer(&cluster, machine, fault.random_parameter);
            let set_cut = |is_cut| match (fault.random_parameter >> 32) % 3 {
                0 => faults::set_port_blocked(machine, other_machine, SERVER_PORT, is_cut),
                1 => faults::set_port_blocked(other_machine, machine, SERVER_PORT, is_cut),
                _ => {
                    faults::set_link_cut(machine, other_machine, is_cut);
                    faults::set_link_cut(other_machine, machine, is_cut);
                }
            };
            kernel::trace_message(&format!(
                "machine {machine}: cut from machine {other_machine}"
            ));
            set_cut(true);
            sleep(fault.duration).await;
            set_cut(false);
        }
        SimFaultKind::SmallMtu => {
            faults::set_small_mtu(machine, true);
            sleep(fault.duration).await;
            faults::set_small_mtu(machine, false);
        }
        SimFaultKind::Drain => {
            let node = NodeId(cluster.id_in_role(machine) as u32);
            send_cluster_command(&metadata, ClusterCommand::DrainNode { node }).await;
            sleep(fault.duration).await;
            send_cluster_command(&metadata, ClusterCommand::AdmitNodes { nodes: vec![node] }).await;
        }
        SimFaultKind::Split => split_group(&metadata, fault.random_parameter).await,
        SimFaultKind::Move => {
            replicas::move_group(&cluster, &metadata, fault.random_parameter).await?;
        }
        SimFaultKind::Rollback => {
            replicas::roll_back_replica(&cluster, machine, fault.duration).await?;
        }
        SimFaultKind::RaftPanic => replicas::panic_raft_cores(&cluster, machine).await?,
        SimFaultKind::TornRecord => storage::tear_records(&cluster, &fault).await,
        SimFaultKind::NodeRollback => storage::roll_back_node(&cluster, &fault).await?,
        SimFaultKind::CloneNode => storage::clone_node(&cluster, &fault).await?,
        SimFaultKind::ReplaceDisk => storage::replace_disk(&cluster, &fault).await?,
        SimFaultKind::Throttle => {
            faults::set_bandwidth_limit(machine, 16_000 << (fault.random_parameter % 6));
            sleep(fault.duration).await;
            faults::set_bandwidth_limit(machine, 0);
        }
        SimFaultKind::Slow => {
            faults::set_extra_latency(machine, 1_000_000 + fault.random_parameter % 100_000_000);
            sleep(fault.duration).await;
            faults::set_extra_latency(machine, 0);
        }
        SimFaultKind::Late => {
            faults::set_long_tcp_delays(machine, true);
            sleep(fault.duration).await;
            faults::set_long_tcp_delays(machine, false);
        }
        SimFaultKind::Reset => {
            let deadline = Instant::now() + fault.duration;
            let reset_interval = Duration::from_millis(3 + fault.random_parameter % 60);
            while Instant::now() < deadline {
                faults::reset_connections(machine);
                sleep(reset_interval).await;
            }
        }
        SimFaultKind::FullDisk | SimFaultKind::FailingDisk | SimFaultKind::SlowDisk => {
            let disk_fault = match fault.kind {
                SimFaultKind::FullDisk => DiskFault::Full,
                SimFaultKind::FailingDisk => DiskFault::Failing,
                _ => DiskFault::Slow {
                    extra_latency_ns: 100_000_000 + fault.random_parameter % 400_000_000,
                },
            };
            faults::set_disk_fault(machine, Some(disk_fault));
            sleep(fault.duration).await;
            faults::set_disk_fault(machine, None);
        }
        SimFaultKind::FlipBits | SimFaultKind::LostWrite | SimFaultKind::StrayWrite => {
            let damage_description = storage::corrupt_disk(&cluster, &fault)
                .await
                .unwrap_or_else(|error| format!("{error:#}"));
            kernel::trace_message(&format!("machine {machine}: {damage_description}"));
        }
        SimFaultKind::Clock => {
            let hour_ns = Duration::from_secs(3600).as_nanos() as i64;
            let skew_ns = (fault.random_parameter as i64) % hour_ns;
            // Run the clock at between half and twice its normal speed, which is 1024.
            faults::set_clock(
                machine,
                skew_ns,
                512 + (fault.random_parameter >> 32) % 1536,
            );
            sleep(fault.duration).await;
            faults::set_clock(machine, 0, 1024);
        }
    }
    kernel::trace_message(&format!("machine {machine}: fault ended"));
    Ok(())
}

/// Picks a server that `machine` talks to. Replicas and gateways are preferred, since nodes would
/// otherwise nearly always be picked.
fn pick_peer(cluster: &Cluster, machine: MachineId, random_value: u64) -> MachineId {
    let peers: Vec<MachineId> = cluster
        .machines()
        .filter(|peer| *peer != machine)
        .filter(|peer| cluster.role(*peer) != Role::Node || cluster.id_in_role(*peer) == 1)
        .collect();
    peers[(random_value % peers.len() as u64) as usize]
}

/// Sends a cluster command as an operator would, and retries until the metadata service responds. A
/// rejection is ignored.
async fn send_cluster_command(metadata: &Metadata, command: ClusterCommand) {
    while let Err(error) = metadata.cluster_command(command.clone()).await {
        kernel::trace_message(&format!("{command:?}: {error}"));
        sleep(Duration::from_millis(100)).await;
    }
}

/// Splits a metadata group, and waits for the split to complete. `random_value` selects the group.
/// The split may not complete until all other faults have ended.
async fn split_group(metadata: &Metadata, random_value: u64) {
    let group_ids = metadata.index_groups();
    let Some(group) = group_ids
        .get(random_value as usize % group_ids.len().max(1))
        .copied()
    else {
        return;
    };
    send_cluster_command(metadata, ClusterCommand::SplitGroup { group }).await;
    let is_split_complete = |response| {
        matches!(
            response,
            Ok(ClusterResponse::Splits(SplitStatus {
                current_split: None,
                ..
            }))
        )
    };
    while !is_split_complete(metadata.cluster_query(ClusterQuery::Splits).await) {
        sleep(Duration::from_millis(100)).await;
    }
}

/// Partitions a machine from all others, or reconnects it. `direction_selector % 3` selects the
/// affected traffic: 0 for both directions, 1 for inbound only and 2 for outbound only.
fn set_reachable(
    cluster: &Cluster,
    machine: MachineId,
    direction_selector: u64,
    is_reachable: bool,
) {
    for other_machine in
        (0..=*cluster.machines().end()).filter(|other_machine| *other_machine != machine)
    {
        if direction_selector % 3 != 1 {
            faults::set_link_cut(machine, other_machine, !is_reachable);
        }
        if direction_selector % 3 != 2 {
            faults::set_link_cut(other_machine, machine, !is_reachable);
        }
    }
}
