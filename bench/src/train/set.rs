//! The training data set: images whose sizes and contents are derived from a seed. Each image is
//! stored twice: as an individual object, and in a tar archive (a "shard", as ML tools call it).

use super::shard::{TarMember, member_bytes, shard_bytes};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::ops::Range;
use tenfour_client::Pattern;
use tenfour_report::units::ByteSize;

/// Identifies an object of the data set by its number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DataSetObject {
    Image(usize),
    TarShard(usize),
}

/// Describes the images and tar shards, and generates their contents. Each object's key encodes
/// every parameter that determines its content, so objects from earlier runs can be reused.
pub(super) struct DataSet {
    seed: u64,
    key_prefix: String,
    image_sizes: Vec<u64>,
    /// The range of image numbers in each tar shard.
    shard_image_ranges: Vec<Range<usize>>,
}

impl DataSet {
    /// Generates the image sizes, which range from 50% to 150% of `average_image_size`. Each tar
    /// shard holds about `shard_size` bytes.
    pub(super) fn new(
        seed: u64,
        image_count: usize,
        average_image_size: ByteSize,
        shard_size: ByteSize,
    ) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let min_bytes = (average_image_size.0 / 2).max(1);
        let max_bytes = average_image_size.0 + average_image_size.0 / 2;
        let image_sizes: Vec<u64> = (0..image_count)
            .map(|_| rng.random_range(min_bytes..=max_bytes))
            .collect();
        let shard_image_ranges = split_into_shards(&image_sizes, shard_size.0);
        Self {
            seed,
            key_prefix: format!("train/{seed}-{}/", average_image_size.0),
            image_sizes,
            shard_image_ranges,
        }
    }

    pub(super) fn key_prefix(&self) -> &str {
        &self.key_prefix
    }

    pub(super) fn images(&self) -> impl Iterator<Item = DataSetObject> {
        (0..self.image_sizes.len()).map(DataSetObject::Image)
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = DataSetObject> {
        (0..self.shard_image_ranges.len()).map(DataSetObject::TarShard)
    }

    pub(super) fn key(&self, object: DataSetObject) -> String {
        let key_prefix = &self.key_prefix;
        match object {
            DataSetObject::Image(image_number) => format!("{key_prefix}images/{image_number:08}"),
            DataSetObject::TarShard(shard_number) => {
                let image_count = self.image_sizes.len();
                let shard_count = self.shard_image_ranges.len();
                format!("{key_prefix}shards/{image_count}-in-{shard_count}/{shard_number:05}.tar")
            }
        }
    }

    pub(super) fn object_size(&self, object: DataSetObject) -> u64 {
        match object {
            DataSetObject::Image(image_number) => self.image_content(image_number).len(),
            DataSetObject::TarShard(shard_number) => {
                let image_numbers = self
                    .shard_image_ranges
                    .get(shard_number)
                    .cloned()
                    .unwrap_or_default();
                shard_bytes(
                    image_numbers
                        .map(|image_number| member_bytes(self.image_content(image_number).len()))
                        .sum(),
                )
            }
        }
    }

    pub(super) fn image_content(&self, image_number: usize) -> Pattern {
        let image_bytes = self.image_sizes.get(image_number).copied().unwrap_or(0);
        Pattern::new(self.seed.rotate_left(32) ^ image_number as u64, image_bytes)
    }

    pub(super) fn tar_members(&self, shard_number: usize) -> Vec<TarMember> {
        let image_numbers = self
            .shard_image_ranges
            .get(shard_number)
            .cloned()
            .unwrap_or_default();
        image_numbers
            .map(|image_number| TarMember {
                name: format!("{image_number:08}"),
                content: self.image_content(image_number),
            })
            .collect()
    }
}

/// Splits the images into tar shards of about `target_shard_bytes` bytes, as evenly as possible
/// without splitting an image.
fn split_into_shards(image_sizes: &[u64], target_shard_bytes: u64) -> Vec<Range<usize>> {
    let total_bytes: u64 = image_sizes.iter().copied().map(member_bytes).sum();
    let shard_count =
        (total_bytes.saturating_add(target_shard_bytes / 2) / target_shard_bytes.max(1)).max(1);
    let mut shard_image_ranges = Vec::new();
    let mut first_image_number = 0;
    let mut cumulative_bytes = 0;
    for (image_number, image_size) in image_sizes.iter().enumerate() {
        cumulative_bytes += member_bytes(*image_size);
        // The offset at which this shard would end in an exactly even split.
        let even_split_offset = u128::from(total_bytes) * (shard_image_ranges.len() as u128 + 1)
            / u128::from(shard_count);
        if u128::from(cumulative_bytes) >= even_split_offset {
            shard_image_ranges.push(first_image_number..image_number + 1);
            first_image_number = image_number + 1;
        }
    }
    shard_image_ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_sizes_depend_on_seed_but_not_on_image_count() {
        let new_data_set =
            |seed, image_count| DataSet::new(seed, image_count, ByteSize(1000), ByteSize(10_000));
        assert_eq!(
            new_data_set(1, 50).image_sizes,
            new_data_set(1, 100).image_sizes[..50]
        );
        assert_ne!(
            new_data_set(1, 50).image_sizes,
            new_data_set(2, 50).image_sizes
        );
        assert!(
            new_data_set(1, 100)
                .image_sizes
                .iter()
                .all(|bytes| (500..=1500).contains(bytes))
        );
    }

    #[test]
    fn shards_partition_images_evenly() {
        let data_set = DataSet::new(1, 1000, ByteSize(100 << 10), ByteSize(10 << 20));
        let image_numbers: Vec<usize> = data_set
            .shard_image_ranges
            .iter()
            .cloned()
            .flatten()
            .collect();
        assert_eq!(image_numbers, (0..1000).collect::<Vec<_>>());
        for shard in data_set.shards() {
            let size_mib = data_set.object_size(shard) >> 20;
            assert!(
                (9..=11).contains(&size_mib),
                "{} has {size_mib} MiB",
                data_set.key(shard)
            );
        }
        let shard_count =
            |shard_size: u64| split_into_shards(&[100, 90_000, 100], shard_size).len();
        assert_eq!(
            (shard_count(1), shard_count(u64::MAX), shard_count(0)),
            (3, 1, 3)
        );
    }
}
