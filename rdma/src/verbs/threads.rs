//! Threads that poll a NIC's completion queues. They run on the NIC's NUMA node, whose CPU caches
//! hold the data that the NIC has just written.
//!
//! Each NUMA node with an active NIC gets its own tokio runtime, which lives as long as the
//! process. No runtime is created if the process is restricted to one NUMA node.

use crate::numa::NumaTopology;
use parking_lot::Mutex;
use rustix::thread::{CpuSet, sched_setaffinity};
use std::collections::BTreeMap;
use std::io;
use tokio::runtime::{Builder, Handle, Runtime};

const THREADS_PER_NUMA_NODE_MAX: usize = 8;

static RUNTIMES_BY_NUMA_NODE: Mutex<BTreeMap<usize, Runtime>> = Mutex::new(BTreeMap::new());

/// Returns the runtime for tasks that serve a NIC on this NUMA node. Returns the caller's runtime
/// if the NUMA node is unknown, or if the process runs on only one NUMA node.
pub(super) fn runtime_for_numa_node(numa_node: Option<usize>) -> io::Result<Handle> {
    let current_runtime = || Handle::try_current().map_err(io::Error::other);
    let node_and_cpus = numa_node.and_then(|numa_node| {
        Some((
            numa_node,
            NumaTopology::for_process().cpus_of_node(numa_node)?,
        ))
    });
    let Some((numa_node, cpu_ids)) = node_and_cpus else {
        return current_runtime();
    };
    let mut runtimes = RUNTIMES_BY_NUMA_NODE.lock();
    if let Some(runtime) = runtimes.get(&numa_node) {
        return Ok(runtime.handle().clone());
    }
    let runtime = build_pinned_runtime(numa_node, cpu_ids)?;
    let handle = runtime.handle().clone();
    runtimes.insert(numa_node, runtime);
    tracing::info!(
        node = numa_node,
        threads = cpu_ids.len().min(THREADS_PER_NUMA_NODE_MAX),
        "started completion polling threads on the RDMA device's NUMA node"
    );
    Ok(handle)
}

fn build_pinned_runtime(numa_node: usize, cpu_ids: &[usize]) -> io::Result<Runtime> {
    let mut cpu_set = CpuSet::new();
    cpu_ids
        .iter()
        .filter(|cpu| **cpu < CpuSet::MAX_CPU)
        .for_each(|cpu| cpu_set.set(*cpu));
    let pin_thread = move || {
        if let Err(error) = sched_setaffinity(None, &cpu_set) {
            tracing::warn!(node = numa_node, %error, "failed to pin an RDMA polling thread to its NUMA node");
        }
    };
    Builder::new_multi_thread()
        .worker_threads(cpu_ids.len().clamp(1, THREADS_PER_NUMA_NODE_MAX))
        .thread_name(format!("rdma-numa-{numa_node}"))
        .on_thread_start(pin_thread)
        .enable_all()
        .build()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::thread::sched_getaffinity;

    #[test]
    fn threads_are_pinned_to_given_cpus() {
        let allowed_cpus = sched_getaffinity(None).unwrap();
        let last_cpu = (0..CpuSet::MAX_CPU)
            .rfind(|cpu| allowed_cpus.is_set(*cpu))
            .unwrap();
        let runtime = build_pinned_runtime(1, &[last_cpu]).unwrap();
        let worker_affinity = runtime
            .block_on(async { tokio::spawn(async { sched_getaffinity(None) }).await })
            .unwrap()
            .unwrap();
        assert!(worker_affinity.count() == 1 && worker_affinity.is_set(last_cpu));
    }

    #[tokio::test]
    async fn unknown_numa_node_uses_callers_runtime() {
        assert_eq!(
            runtime_for_numa_node(None).unwrap().id(),
            Handle::current().id()
        );
    }
}
