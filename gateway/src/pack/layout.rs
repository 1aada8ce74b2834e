//! Computes the positions of small objects in a shared stripe, as a pure function of their lengths.
//!
//! In a *shard-aligned* layout, each object lies within one shard, so a GET reads from one node. In
//! a *contiguous* layout, the objects follow each other without padding.

use std::ops::{Range, RangeInclusive};
use tenfour_encryption::stored_bytes;
use tenfour_erasure::geometry::StripeGeometry;
use tenfour_types::Shape;
use tenfour_types::limits::{SHARD_ALIGN_BYTES, SHARD_BYTES_MIN};

/// Objects up to this size count as tiny. They share a stripe even when the packer's memory budget
/// is low, and may use more padding than other small objects.
pub(super) const TINY_BYTES_MAX: usize = 64 << 10;
/// Objects and parts up to this size always share stripes.
pub(crate) const SMALL_BYTES_MAX: usize = 256 << 10;
/// If all objects are tiny, a shard-aligned layout may use up to this many times the disk space of
/// a contiguous layout.
const TINY_ALIGNED_SPACE_FACTOR_MAX: usize = 2;
/// If any object is not tiny, the padding of a shard-aligned layout is limited to the encoded size
/// divided by this number. The encoded size covers the objects and their parity. A 10+4 stripe then
/// takes at most 1.5 times the objects' size. More padding would cost more than reading such an
/// object from two nodes.
const NON_TINY_PADDING_DIVISOR: usize = 14;

/// The layout of a shared stripe.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PackLayout {
    pub(super) geometry: StripeGeometry,
    /// Each object's byte range in the stripe's data, in the order in which the objects were passed
    /// to `plan_layout`.
    pub(super) object_ranges: Vec<Range<usize>>,
}

/// Plans the layout of a stripe. Returns `None` if there is no data, or more than fits in a stripe.
///
/// A single object gets the shape from `allowed_shapes` that takes the least disk space.
///
/// Several objects get a shard-aligned layout if it needs little padding, and takes no more space
/// than separate stripes would. Otherwise they get a contiguous layout. A GET then reads from one
/// more node for each shard boundary that the object crosses.
pub(super) fn plan_layout(
    object_lengths: &[usize],
    allowed_shapes: &RangeInclusive<Shape>,
) -> Option<PackLayout> {
    let contiguous_layout = plan_contiguous(object_lengths, allowed_shapes)?;
    if object_lengths.len() == 1 {
        return Some(contiguous_layout);
    }
    let separate_stripes_bytes: usize = object_lengths
        .iter()
        .map(|bytes| Shape::cheapest(allowed_shapes, *bytes).disk_bytes(*bytes))
        .sum();
    let are_all_tiny = object_lengths
        .iter()
        .all(|bytes| *bytes <= stored_bytes(TINY_BYTES_MAX));
    let widest_shape = *allowed_shapes.end();
    let max_disk_bytes = if are_all_tiny {
        TINY_ALIGNED_SPACE_FACTOR_MAX * disk_bytes(contiguous_layout.geometry)
    } else {
        let encoded_bytes = object_lengths.iter().sum::<usize>() * widest_shape.total_shard_count()
            / widest_shape.data_shard_count();
        encoded_bytes + encoded_bytes / NON_TINY_PADDING_DIVISOR
    };
    let max_disk_bytes = max_disk_bytes.min(separate_stripes_bytes);
    // Use at most one data shard per object, because further shards would hold only padding.
    // Restriping would widen a narrow stripe with larger objects again.
    let are_all_small = object_lengths
        .iter()
        .all(|bytes| *bytes <= stored_bytes(SMALL_BYTES_MAX));
    let aligned_shape = Shape::new(object_lengths.len())
        .filter(|_| are_all_small)
        .map_or(widest_shape, |shape| {
            shape.clamp(*allowed_shapes.start(), widest_shape)
        });
    let aligned_layout = plan_shard_aligned(object_lengths, aligned_shape)
        .filter(|layout| disk_bytes(layout.geometry) <= max_disk_bytes);
    Some(aligned_layout.unwrap_or(contiguous_layout))
}

/// Returns the total space that the stripe takes on all its disks.
fn disk_bytes(geometry: StripeGeometry) -> usize {
    geometry.shape.disk_bytes(geometry.data_bytes)
}

pub(super) fn plan_contiguous(
    object_lengths: &[usize],
    allowed_shapes: &RangeInclusive<Shape>,
) -> Option<PackLayout> {
    let mut end_offset = 0;
    let ranges = object_lengths.iter().map(|bytes| {
        end_offset += bytes;
        end_offset - bytes..end_offset
    });
    let ranges = ranges.collect();
    Some(PackLayout {
        geometry: StripeGeometry::with_shape(
            end_offset,
            Shape::cheapest(allowed_shapes, end_offset),
        )?,
        object_ranges: ranges,
    })
}

/// Places the objects longest first, each in the least full shard.
fn plan_shard_aligned(object_lengths: &[usize], shape: Shape) -> Option<PackLayout> {
    let mut indexes_longest_first: Vec<usize> = (0..object_lengths.len()).collect();
    indexes_longest_first
        .sort_by_key(|object_index| std::cmp::Reverse(object_lengths.get(*object_index)));
    let mut used_bytes_by_shard = vec![0; shape.data_shard_count()];
    let mut shard_and_range_by_object = vec![(0, 0..0); object_lengths.len()];
    for object_index in indexes_longest_first {
        let (shard_index, shard_used_bytes) = used_bytes_by_shard
            .iter_mut()
            .enumerate()
            .min_by_key(|(_, used_bytes)| **used_bytes)?;
        let start = *shard_used_bytes;
        *shard_used_bytes += object_lengths.get(object_index)?;
        *shard_and_range_by_object.get_mut(object_index)? = (shard_index, start..*shard_used_bytes);
    }
    let max_used_bytes = used_bytes_by_shard.into_iter().max()?;
    let shard_bytes = max_used_bytes
        .next_multiple_of(SHARD_ALIGN_BYTES)
        .max(SHARD_BYTES_MIN);
    let to_stripe_range = |(shard_index, range): (usize, Range<usize>)| {
        shard_index * shard_bytes + range.start..shard_index * shard_bytes + range.end
    };
    let object_ranges = shard_and_range_by_object
        .into_iter()
        .map(to_stripe_range)
        .collect();
    Some(PackLayout {
        geometry: StripeGeometry::with_shape(shape.data_shard_count() * shard_bytes, shape)?,
        object_ranges,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Plans a layout with only the 10+4 shape, as clusters below feature level 4 do.
    fn plan_full_width_layout(object_lengths: &[usize]) -> Option<PackLayout> {
        super::plan_layout(object_lengths, &(Shape::FULL..=Shape::FULL))
    }

    #[test]
    fn few_objects_get_a_shard_each_in_a_shortened_stripe() {
        for widest_shape in [Shape::new(4).unwrap(), Shape::FULL] {
            for object_count in 2..=12 {
                let layout = super::plan_layout(
                    &vec![4096; object_count],
                    &(Shape::NARROWEST..=widest_shape),
                )
                .unwrap();
                assert_eq!(
                    layout.geometry.shape.data_shard_count(),
                    object_count.min(widest_shape.data_shard_count())
                );
                assert_eq!(shard_counts_per_object(&layout), vec![1; object_count]);
            }
        }
    }

    fn shard_counts_per_object(layout: &PackLayout) -> Vec<usize> {
        layout
            .object_ranges
            .iter()
            .map(|range| layout.geometry.shard_ranges(range.clone()).count())
            .collect()
    }

    #[test]
    fn single_object_gets_normal_geometry() {
        for bytes in [1, 3904, 4096, 65_536] {
            let layout = plan_full_width_layout(&[bytes]).unwrap();
            assert_eq!(
                layout,
                PackLayout {
                    geometry: StripeGeometry::new(bytes).unwrap(),
                    object_ranges: std::iter::once(0..bytes).collect()
                }
            );
        }
        assert_eq!(plan_full_width_layout(&[]), None);
        assert_eq!(plan_full_width_layout(&[usize::MAX >> 8, 1]), None);
    }

    #[test]
    fn small_objects_are_shard_aligned_and_save_space() {
        let layout = plan_full_width_layout(&[4096; 10]).unwrap();
        assert_eq!(shard_counts_per_object(&layout), [1; 10]);
        assert_eq!(
            disk_bytes(layout.geometry),
            14 * 8192,
            "ten separate stripes would take five times as much"
        );
        assert_eq!(
            shard_counts_per_object(&plan_full_width_layout(&[4096; 16]).unwrap()),
            [1; 16]
        );
    }

    #[test]
    fn objects_of_very_different_sizes_are_laid_out_contiguously() {
        let layout = plan_full_width_layout(&[65_536, 1000]).unwrap();
        assert_eq!(layout.object_ranges, [0..65_536, 65_536..66_536]);
        assert_eq!(disk_bytes(layout.geometry), 14 * 8192);
    }

    #[test]
    fn larger_objects_are_aligned_only_with_little_padding() {
        let object_bytes = 100 << 10;
        let total_disk_bytes = |layout: &PackLayout| disk_bytes(layout.geometry);
        let ten_object_layout = plan_full_width_layout(&[object_bytes; 10]).unwrap();
        assert_eq!(shard_counts_per_object(&ten_object_layout), [1; 10]);
        for (object_count, max_shards_per_object) in [
            (3, 4),
            (5, 2),
            (8, 2),
            (10, 1),
            (11, 2),
            (16, 2),
            (20, 1),
            (27, 2),
        ] {
            let layout = plan_full_width_layout(&vec![object_bytes; object_count]).unwrap();
            assert!(
                shard_counts_per_object(&layout).into_iter().max() <= Some(max_shards_per_object),
                "{layout:?}"
            );
            // The limit of 1.5 times the data also covers shard headers, and padding to whole disk
            // blocks.
            assert!(
                total_disk_bytes(&layout) <= object_count * object_bytes * 3 / 2,
                "{object_count}: {}",
                total_disk_bytes(&layout)
            );
        }
    }

    proptest! {
        #[test]
        fn objects_do_not_overlap_and_sharing_costs_no_more_than_a_stripe_each(
            lengths in prop_oneof![
                prop::collection::vec(prop_oneof![1..5000_usize, 1..=65_536_usize], 1..130),
                prop::collection::vec(1..=262_144_usize, 1..30),
            ],
        ) {
            let layout = plan_full_width_layout(&lengths).unwrap();
            let mut ranges = layout.object_ranges.clone();
            prop_assert!(ranges.iter().zip(&lengths).all(|(range, bytes)| range.len() == *bytes));
            ranges.sort_by_key(|range| range.start);
            prop_assert!(ranges.windows(2).all(|pair| pair[0].end <= pair[1].start));
            prop_assert!(ranges.last().unwrap().end <= layout.geometry.data_bytes);
            let separate_stripes_bytes: usize = lengths.iter().map(|bytes| disk_bytes(StripeGeometry::new(*bytes).unwrap())).sum();
            prop_assert!(disk_bytes(layout.geometry) <= separate_stripes_bytes);
        }
    }
}
