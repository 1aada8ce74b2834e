//! Replays a fuzz target's committed corpus in a regular test. Each crate's `fuzz` module includes
//! this file with `#[path]`.
//!
//! A target takes arbitrary bytes, asserts its invariants, and returns whether the input was valid.
//! Its corpus, `fuzz/corpus/TARGET`, holds inputs that the fuzzer found, and *seeds* (files named
//! `seed-…`). A seed is a real encoding. The test regenerates each seed and compares it with the
//! file, so that no storage or wire format changes unnoticed. Every file is replayed unchanged,
//! truncated at many lengths, and with many single-bit flips. Set `TENFOUR_WRITE_SEEDS=1` to write
//! seeds that are missing or differ.
//!
//! The test fails if the corpus is missing or empty, if a seed differs from the current encoding,
//! or if the target rejects a seed.

use std::path::{Path, PathBuf};
use std::{env, fs};

/// Maximum size of a corpus file, to keep the corpus small.
const FILE_BYTES_MAX: usize = 16 << 10;
/// Number of truncations and bit flips tried per file. The number is lower under Miri, where each
/// check takes a thousand times as long.
const MUTATIONS_PER_FILE: usize = if cfg!(miri) { 1 } else { 24 };

/// Replays the corpus of `target` through `check`. `seeds` lists pairs of a seed name and a valid
/// encoding.
pub(crate) fn replay(target: &str, check: fn(&[u8]) -> bool, seeds: &[(&str, Vec<u8>)]) {
    let mut candidate_fuzz_dirs = Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .map(|dir| dir.join("fuzz"));
    let fuzz_dir = candidate_fuzz_dirs
        .find(|dir| dir.is_dir())
        .expect("failed to find the fuzz/ directory in the workspace root");
    let program_path = fuzz_dir.join(format!("fuzz_targets/{target}.rs"));
    assert!(
        program_path.is_file(),
        "{} is missing: {target} has no fuzz program",
        program_path.display()
    );
    let corpus_dir = fuzz_dir.join("corpus").join(target);
    assert!(
        !seeds.is_empty(),
        "{target} has no seeds: add one, to show that it accepts at least one valid input"
    );
    for (name, seed) in seeds {
        compare_or_write_seed(&corpus_dir.join(format!("seed-{name}")), seed);
        assert!(check(seed), "{target} rejects its seed {name}");
    }
    let files = list_corpus_files(&corpus_dir);
    assert!(
        files.len() >= seeds.len(),
        "{} is missing or empty",
        corpus_dir.display()
    );
    for path in files {
        // Identifies the file in the test output if a check panics.
        println!("{}", path.display());
        let bytes = fs::read(&path).expect("failed to read a corpus file");
        assert!(
            bytes.len() <= FILE_BYTES_MAX,
            "{} is too large for a corpus file",
            path.display()
        );
        check(&bytes);
        check_mutations(&bytes, check);
    }
}

fn compare_or_write_seed(path: &Path, seed: &[u8]) {
    if fs::read(path).is_ok_and(|stored_seed| stored_seed == seed) {
        return;
    }
    let may_write_seeds = env::var_os("TENFOUR_WRITE_SEEDS").is_some();
    assert!(
        may_write_seeds,
        "{} differs from the current encoding. If the format change is intended, add a new \
         version and a migration, and run this test with TENFOUR_WRITE_SEEDS=1",
        path.display()
    );
    fs::create_dir_all(
        path.parent()
            .expect("a seed path should have a parent directory"),
    )
    .expect("failed to create the corpus directory");
    fs::write(path, seed).expect("failed to write the seed");
}

fn list_corpus_files(corpus_dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(corpus_dir) else {
        return Vec::new();
    };
    let mut files: Vec<PathBuf> = entries
        .map(|entry| entry.expect("failed to read a directory entry").path())
        .collect();
    files.sort();
    files
}

/// Checks truncations and bit flips at evenly spaced, deterministic positions.
fn check_mutations(bytes: &[u8], check: fn(&[u8]) -> bool) {
    let mut mutated_bytes = bytes.to_vec();
    for mutation_index in 0..MUTATIONS_PER_FILE.min(bytes.len()) {
        let offset = mutation_index * bytes.len() / MUTATIONS_PER_FILE.min(bytes.len());
        check(&bytes[..offset]);
        mutated_bytes[offset] ^= 1 << (mutation_index % 8);
        check(&mutated_bytes);
        mutated_bytes[offset] = bytes[offset];
    }
}
