//! NUMA partitions of a pool: an equal share on each node that has a device.
//!
//! The pool remains a single mapping, with one registration per device. With a single node there is
//! one partition, which allocation ignores.

#[cfg(feature = "verbs")]
use super::PAGE_BYTES;
use std::ops::Range;

/// Partitions are aligned to huge pages, since a huge page belongs to one node.
const HUGE_PAGE_PAGES: u32 = 512;

/// The pages on one node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct NumaPartition {
    pub(super) node: usize,
    pub(super) pages: Range<u32>,
}

impl NumaPartition {
    /// Returns the partition's byte range in the pool.
    #[cfg(feature = "verbs")]
    pub(super) fn bytes(&self) -> Range<usize> {
        self.pages.start as usize * PAGE_BYTES..self.pages.end as usize * PAGE_BYTES
    }
}

/// Divides `pages` among `nodes`.
pub(super) fn partition(pages: u32, nodes: &[usize]) -> Vec<NumaPartition> {
    let pages_per_node = pages
        .div_ceil(nodes.len().max(1) as u32)
        .next_multiple_of(HUGE_PAGE_PAGES);
    let boundary = |number: u32| number.saturating_mul(pages_per_node).min(pages);
    (0..)
        .zip(nodes)
        .map(|(number, node)| NumaPartition {
            node: *node,
            pages: boundary(number)..boundary(number + 1),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_are_huge_page_aligned() {
        let part = |node, pages| NumaPartition { node, pages };
        assert_eq!(
            partition(4096, &[0, 2]),
            [part(0, 0..2048), part(2, 2048..4096)]
        );
        assert_eq!(
            partition(1000, &[0, 1]),
            [part(0, 0..512), part(1, 512..1000)]
        );
        assert_eq!(
            partition(100, &[0, 1]),
            [part(0, 0..100), part(1, 100..100)]
        );
        assert_eq!(
            (partition(7, &[3]), partition(7, &[])),
            (vec![part(3, 0..7)], Vec::new())
        );
    }
}
