//! Builds and verifies tar archives of images, which ML tools call shards. An archive is built in
//! memory, and verified incrementally as it is received.

use anyhow::{Result, ensure};
use std::collections::VecDeque;
use tenfour_client::Pattern;
use tenfour_daemon::tar::{BLOCK_BYTES, build_header};

const TAR_BLOCK_BYTES: u64 = BLOCK_BYTES as u64;
/// Size of the tar end-of-archive marker.
const END_MARKER_BYTES: u64 = 2 * TAR_BLOCK_BYTES;

/// An image stored as a file in a tar shard.
#[derive(Clone, Debug)]
pub(super) struct TarMember {
    pub(super) name: String,
    pub(super) content: Pattern,
}

/// Returns the space that an image takes in a shard, including its tar header and the padding to a
/// whole tar block.
pub(super) fn member_bytes(image_bytes: u64) -> u64 {
    TAR_BLOCK_BYTES + image_bytes.next_multiple_of(TAR_BLOCK_BYTES)
}

/// Returns the size of a shard, given the total size of its members.
pub(super) fn shard_bytes(total_member_bytes: u64) -> u64 {
    total_member_bytes + END_MARKER_BYTES
}

pub(super) fn build_shard(members: &[TarMember]) -> Result<Vec<u8>> {
    let total_member_bytes = members
        .iter()
        .map(|member| member_bytes(member.content.len()))
        .sum();
    let mut shard = vec![0; usize::try_from(shard_bytes(total_member_bytes))?];
    let mut unwritten_buffer = shard.as_mut_slice();
    for TarMember { name, content } in members {
        let (member_buffer, remainder) =
            unwritten_buffer.split_at_mut(usize::try_from(member_bytes(content.len()))?);
        let (header_block, body) = member_buffer.split_at_mut(BLOCK_BYTES);
        header_block.copy_from_slice(&build_header(name, usize::try_from(content.len())?, 0)?);
        content.copy_to(body);
        unwritten_buffer = remainder;
    }
    Ok(shard)
}

/// Verifies a shard chunk by chunk.
pub(super) struct ShardVerifier {
    /// Members that have not been received completely.
    remaining_members: VecDeque<TarMember>,
    /// Number of bytes received so far of the first member in `remaining_members`, including its
    /// header.
    offset_in_member: u64,
}

impl ShardVerifier {
    pub(super) fn new(members: Vec<TarMember>) -> Self {
        Self {
            remaining_members: members.into(),
            offset_in_member: 0,
        }
    }

    /// Verifies the next chunk, and returns the number of images that end in it.
    pub(super) fn verify_chunk(&mut self, mut chunk: &[u8]) -> Result<u64> {
        let mut completed_image_count = 0;
        while !chunk.is_empty() {
            let Some(TarMember { name, content }) = self.remaining_members.front() else {
                ensure!(
                    is_all_zeros(chunk),
                    "unexpected data after the last image of a tar shard"
                );
                return Ok(completed_image_count);
            };
            let member_len = member_bytes(content.len());
            let section_end = match self.offset_in_member {
                ..TAR_BLOCK_BYTES => TAR_BLOCK_BYTES,
                offset if offset < TAR_BLOCK_BYTES + content.len() => {
                    TAR_BLOCK_BYTES + content.len()
                }
                _ => member_len,
            };
            let (section, remainder) = chunk
                .split_at(usize::try_from(section_end - self.offset_in_member)?.min(chunk.len()));
            let is_intact = match self.offset_in_member {
                ..TAR_BLOCK_BYTES => {
                    let header = build_header(name, usize::try_from(content.len())?, 0)?;
                    header
                        .get(usize::try_from(self.offset_in_member)?..)
                        .is_some_and(|rest| rest.starts_with(section))
                }
                offset if offset < TAR_BLOCK_BYTES + content.len() => {
                    content.matches(offset - TAR_BLOCK_BYTES, section)
                }
                _ => is_all_zeros(section),
            };
            ensure!(
                is_intact,
                "image {name} in the tar shard differs from the data that was written"
            );
            self.offset_in_member += section.len() as u64;
            if self.offset_in_member == member_len {
                (self.offset_in_member, completed_image_count) = (0, completed_image_count + 1);
                self.remaining_members.pop_front();
            }
            chunk = remainder;
        }
        Ok(completed_image_count)
    }
}

fn is_all_zeros(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_members() -> Vec<TarMember> {
        let image_sizes = [1, 512, 513, 70_000];
        let build_member = |(image_number, image_bytes)| TarMember {
            name: format!("{image_number}"),
            content: Pattern::new(image_number, image_bytes),
        };
        (7..).zip(image_sizes).map(build_member).collect()
    }

    #[test]
    fn tar_command_extracts_a_shard() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("shard.tar");
        std::fs::write(&path, build_shard(&sample_members()).unwrap()).unwrap();
        let status = std::process::Command::new("tar")
            .arg("-xf")
            .arg(&path)
            .arg("-C")
            .arg(dir.path())
            .status();
        assert!(status.unwrap().success());
        for TarMember { name, content } in sample_members() {
            assert!(std::fs::read(dir.path().join(name)).unwrap() == content.to_bytes());
        }
    }

    #[test]
    fn shard_verifies_in_chunks_of_any_length() {
        let shard = build_shard(&sample_members()).unwrap();
        for chunk_len in [1, 511, 512, 4096, shard.len()] {
            let mut verifier = ShardVerifier::new(sample_members());
            let completed_image_counts = shard
                .chunks(chunk_len)
                .map(|chunk| verifier.verify_chunk(chunk).unwrap());
            assert_eq!(
                completed_image_counts.sum::<u64>(),
                4,
                "chunk length {chunk_len}"
            );
        }
    }

    #[test]
    fn any_corrupted_byte_is_detected() {
        let shard = build_shard(&sample_members()).unwrap();
        // Offsets in a header, an image, its padding, and the end marker.
        for offset in [0, 512, 600, shard.len() - 1] {
            let mut damaged_shard = shard.clone();
            damaged_shard[offset] ^= 1;
            assert!(
                ShardVerifier::new(sample_members())
                    .verify_chunk(&damaged_shard)
                    .is_err(),
                "corruption at offset {offset} was not detected"
            );
        }
    }
}
