//! Runs the bundled hash kernels in the PTX interpreter.

use super::ptx::{Memory, Program};
use crate::digest::{LEVELS, SUBTREE_BYTES, digest};
use crate::work::THREADS;
use blake3::hazmat::HasherExt as _;

const PTX: &str = include_str!("../kernel/digest.ptx");
/// Base address of the simulated device memory.
const BASE: u64 = 1 << 32;

struct SimulatedMemory(Vec<u8>);

impl Memory for SimulatedMemory {
    fn vector(&mut self, address: u64) -> &mut [u8; 16] {
        let offset = (address - BASE) as usize;
        assert!(offset.is_multiple_of(16), "unaligned vector at {offset}");
        (&mut self.0[offset..offset + 16]).try_into().unwrap()
    }
}

fn run_level(program: &Program, level: [u64; 4], memory: &mut SimulatedMemory) {
    let parameter: Vec<u8> = level.into_iter().flat_map(u64::to_le_bytes).collect();
    let blocks = level[3].div_ceil(u64::from(THREADS)) as u32;
    program.run_grid((blocks, 1), &[&parameter, &[]], memory);
}

#[test]
fn ptx_chaining_values_match_blake3() {
    let (chunks, parents) = (
        Program::parse(PTX, "chunks"),
        Program::parse(PTX, "parents"),
    );
    let bytes: Vec<u8> = (0..3 * SUBTREE_BYTES)
        .map(|index| ((index * 31) >> 3) as u8)
        .collect();
    let mut memory = SimulatedMemory(bytes.clone());
    let (first_buffer, second_buffer) = (
        BASE + bytes.len() as u64,
        BASE + bytes.len() as u64 + (SUBTREE_BYTES / 8) as u64,
    );
    memory.0.resize(bytes.len() + SUBTREE_BYTES / 4, 0);
    // Hash the second of three subtrees, so that the chunk counter is not zero.
    let mut values = vec![
        blake3::Hasher::new()
            .update(&bytes[..SUBTREE_BYTES])
            .finalize_non_root(),
    ];
    let mut count = 1 << LEVELS;
    run_level(
        &chunks,
        [BASE + SUBTREE_BYTES as u64, first_buffer, count, count],
        &mut memory,
    );
    let (mut current, mut next) = (first_buffer, second_buffer);
    for _ in 0..LEVELS {
        count /= 2;
        run_level(&parents, [current, next, 0, count], &mut memory);
        (current, next) = (next, current);
    }
    let offset = (current - BASE) as usize;
    values.push(memory.0[offset..offset + 32].try_into().unwrap());
    assert_eq!(
        digest(values, &bytes[2 * SUBTREE_BYTES..]),
        *blake3::hash(&bytes).as_bytes()
    );
}
