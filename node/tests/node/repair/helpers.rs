//! Tests that lost shards are reconstructed by helper nodes, which hold other shards of the stripe.
//! The node with the replacement disk only stores the result.

use super::homes::replace_disk;
use super::*;
use tenfour_types::level::REMOTE_RECONSTRUCTION_LEVEL;

#[test]
fn lost_shards_are_reconstructed_by_helper_nodes() {
    run_with_provider(Provider::Tcp, async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        for (object_number, shard_bytes) in object_numbers_and_shard_sizes() {
            cluster.put_object(object_number, shard_bytes).await;
        }
        replace_disk(&mut cluster).await;
        assert!(cluster.metadata.level() >= REMOTE_RECONSTRUCTION_LEVEL);
        let helper_nodes = cluster.nodes.iter().filter(|(node_id, _)| **node_id != 5);
        let helper_repair_tasks: Vec<_> = helper_nodes
            .map(|(_, running_node)| running_node.node.start_repair(cluster.metadata.clone()))
            .collect();
        let replaced_node_repair_task = cluster.nodes[&5]
            .node
            .start_repair(cluster.metadata.clone());
        cluster.wait_until_repaired().await;
        let replaced_node_progress = replaced_node_repair_task.progress();
        let helper_bytes_read: u64 = helper_repair_tasks
            .iter()
            .map(|helper_repair| helper_repair.progress().bytes_read)
            .sum();
        // A helper fetches nine shards, and holds the tenth itself.
        assert!(
            replaced_node_progress.bytes_rebuilt > 0
                && replaced_node_progress.bytes_read < 4 * replaced_node_progress.bytes_rebuilt,
            "{replaced_node_progress:?}"
        );
        assert!(
            helper_bytes_read > 6 * replaced_node_progress.bytes_rebuilt,
            "helpers read {helper_bytes_read} bytes for {replaced_node_progress:?}"
        );
        let helper_count = helper_repair_tasks
            .iter()
            .filter(|helper_repair| helper_repair.progress().bytes_read > 0)
            .count();
        assert!(helper_count > 3, "only {helper_count} nodes took part");
        drop((replaced_node_repair_task, helper_repair_tasks));
        cluster.shut_down().await;
    });
}
