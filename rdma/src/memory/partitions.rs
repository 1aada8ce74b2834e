//! Divides a registered memory pool into NUMA partitions. Each NUMA node that has an RDMA device
//! gets an equal share of the pages.
//!
//! The pool remains a single mapping, with one memory registration per RDMA device. If there is
//! only one partition, the allocator ignores NUMA preferences.

use super::PAGE_BYTES;
use std::ops::Range;

/// Partitions are aligned to huge pages, since a huge page cannot span NUMA nodes.
const PAGES_PER_HUGE_PAGE: u32 = 512;

/// The pages of a pool that are placed on one NUMA node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct NumaPartition {
    pub(super) node_id: usize,
    pub(super) page_range: Range<u32>,
}

impl NumaPartition {
    pub(super) fn bytes(&self) -> Range<usize> {
        self.page_range.start as usize * PAGE_BYTES..self.page_range.end as usize * PAGE_BYTES
    }
}

/// Divides `page_count` pages evenly among `numa_nodes`.
pub(super) fn partition_pages(page_count: u32, numa_nodes: &[usize]) -> Vec<NumaPartition> {
    let pages_per_node = page_count
        .div_ceil(numa_nodes.len().max(1) as u32)
        .next_multiple_of(PAGES_PER_HUGE_PAGE);
    let partition_start = |index: u32| index.saturating_mul(pages_per_node).min(page_count);
    (0..)
        .zip(numa_nodes)
        .map(|(index, node_id)| NumaPartition {
            node_id: *node_id,
            page_range: partition_start(index)..partition_start(index + 1),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_are_huge_page_aligned() {
        let new_partition = |node_id, page_range| NumaPartition {
            node_id,
            page_range,
        };
        assert_eq!(
            partition_pages(4096, &[0, 2]),
            [new_partition(0, 0..2048), new_partition(2, 2048..4096)]
        );
        assert_eq!(
            partition_pages(1000, &[0, 1]),
            [new_partition(0, 0..512), new_partition(1, 512..1000)]
        );
        assert_eq!(
            partition_pages(100, &[0, 1]),
            [new_partition(0, 0..100), new_partition(1, 100..100)]
        );
        assert_eq!(
            (partition_pages(7, &[3]), partition_pages(7, &[])),
            (vec![new_partition(3, 0..7)], Vec::new())
        );
    }
}
