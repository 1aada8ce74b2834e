//! Lost shards are reconstructed by nodes that hold other shards of the stripe; the new home only
//! stores them.

use super::homes::replace_disk;
use super::*;
use tenfour_types::level::REMOTE_RECONSTRUCTION;

#[test]
fn lost_shards_are_reconstructed_by_helper_nodes() {
    run_on(Provider::Tcp, async |provider| {
        let mut cluster = Cluster::start(provider).await;
        for (number, bytes) in sizes() {
            cluster.put(number, bytes).await;
        }
        replace_disk(&mut cluster).await;
        assert!(cluster.metadata.level() >= REMOTE_RECONSTRUCTION);
        let others = cluster.nodes.iter().filter(|(number, _)| **number != 5);
        let others: Vec<_> = others
            .map(|(_, running)| running.node.repair(cluster.metadata.clone()))
            .collect();
        let repair = cluster.nodes[&5].node.repair(cluster.metadata.clone());
        cluster.wait_until_repaired().await;
        let done = repair.progress();
        let read: u64 = others.iter().map(|other| other.progress().bytes_read).sum();
        // A helper fetches nine shards, and holds the tenth itself.
        assert!(
            done.bytes_rebuilt > 0 && done.bytes_read < 4 * done.bytes_rebuilt,
            "{done:?}"
        );
        assert!(
            read > 6 * done.bytes_rebuilt,
            "helpers read {read} bytes for {done:?}"
        );
        let helpers = others
            .iter()
            .filter(|other| other.progress().bytes_read > 0)
            .count();
        assert!(helpers > 3, "only {helpers} nodes took part");
        drop((repair, others));
        cluster.shut_down().await;
    });
}
