//! Tests the GPU's BLAKE3 kernels, by running their bundled PTX (NVIDIA's assembly language) in an
//! interpreter. The kernels hash one subtree of BLAKE3's binary tree, one tree level per launch.

use super::ptx::{ParsedKernel, VectorMemory};
use crate::digest::{SUBTREE_BYTES, SUBTREE_LEVELS, finish_digest};
use crate::work::THREADS_PER_BLOCK;
use blake3::hazmat::HasherExt as _;

const BLAKE3_PTX: &str = include_str!("../kernel/digest.ptx");
/// Base address of the simulated device memory.
const BASE_ADDRESS: u64 = 1 << 32;

struct SimulatedMemory(Vec<u8>);

impl VectorMemory for SimulatedMemory {
    fn vector_at(&mut self, address: u64) -> &mut [u8; 16] {
        let offset = (address - BASE_ADDRESS) as usize;
        assert!(offset.is_multiple_of(16), "unaligned vector at {offset}");
        (&mut self.0[offset..offset + 16]).try_into().unwrap()
    }
}

fn run_tree_level(kernel: &ParsedKernel, parameter_fields: [u64; 4], memory: &mut SimulatedMemory) {
    let parameter_bytes: Vec<u8> = parameter_fields
        .into_iter()
        .flat_map(u64::to_le_bytes)
        .collect();
    let block_count = parameter_fields[3].div_ceil(u64::from(THREADS_PER_BLOCK)) as u32;
    kernel.run_grid(block_count, 1, &[&parameter_bytes, &[]], memory);
}

#[test]
fn ptx_chaining_values_match_blake3() {
    let chunk_kernel = ParsedKernel::parse(BLAKE3_PTX, "chunks");
    let parent_kernel = ParsedKernel::parse(BLAKE3_PTX, "parents");
    let input: Vec<u8> = (0..3 * SUBTREE_BYTES)
        .map(|index| ((index * 31) >> 3) as u8)
        .collect();
    let mut memory = SimulatedMemory(input.clone());
    let first_scratch_address = BASE_ADDRESS + input.len() as u64;
    let second_scratch_address = BASE_ADDRESS + input.len() as u64 + (SUBTREE_BYTES / 8) as u64;
    memory.0.resize(input.len() + SUBTREE_BYTES / 4, 0);
    // Run the kernels on the second of three subtrees, so that BLAKE3's chunk counter does not
    // start at zero. The CPU hashes the other two.
    let mut chaining_values = vec![
        blake3::Hasher::new()
            .update(&input[..SUBTREE_BYTES])
            .finalize_non_root(),
    ];
    let mut node_count = 1 << SUBTREE_LEVELS;
    run_tree_level(
        &chunk_kernel,
        [
            BASE_ADDRESS + SUBTREE_BYTES as u64,
            first_scratch_address,
            node_count,
            node_count,
        ],
        &mut memory,
    );
    let mut current_level_address = first_scratch_address;
    let mut next_level_address = second_scratch_address;
    for _ in 0..SUBTREE_LEVELS {
        node_count /= 2;
        run_tree_level(
            &parent_kernel,
            [current_level_address, next_level_address, 0, node_count],
            &mut memory,
        );
        (current_level_address, next_level_address) = (next_level_address, current_level_address);
    }
    let subtree_root_offset = (current_level_address - BASE_ADDRESS) as usize;
    chaining_values.push(
        memory.0[subtree_root_offset..subtree_root_offset + 32]
            .try_into()
            .unwrap(),
    );
    assert_eq!(
        finish_digest(chaining_values, &input[2 * SUBTREE_BYTES..]),
        *blake3::hash(&input).as_bytes()
    );
}
