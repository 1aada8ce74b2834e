//! Replays a fuzz target's committed corpus in a regular test. Each crate's `fuzz` module includes
//! this file with `#[path]`.
//!
//! A target takes arbitrary bytes, asserts its invariants, and returns whether the input was valid.
//! Its corpus, `fuzz/corpus/TARGET`, holds inputs that the fuzzer found, and *seeds* (`seed-…`):
//! real encodings that the test regenerates and compares, so that no storage or wire format changes
//! unnoticed. Every file is replayed unchanged, truncated at many lengths, and with many single-bit
//! flips. Set `TENFOUR_WRITE_SEEDS=1` to write seeds that are missing or differ.
//!
//! The test fails if the corpus is missing or empty, if a seed differs from the current encoding,
//! or if the target rejects a seed.

use std::path::{Path, PathBuf};
use std::{env, fs};

/// Maximum size of a corpus file, to keep the corpus small.
const FILE_BYTES_MAX: usize = 16 << 10;
/// Number of truncations and bit flips tried per file. Reduced under Miri, where each takes a
/// thousand times as long.
const DAMAGES: usize = if cfg!(miri) { 1 } else { 24 };

/// Replays the corpus of `target` through `check`. `seeds` are named, valid encodings.
pub(crate) fn replay(target: &str, check: fn(&[u8]) -> bool, seeds: &[(&str, Vec<u8>)]) {
    let mut candidates = Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .map(|dir| dir.join("fuzz"));
    let root = candidates
        .find(|dir| dir.is_dir())
        .expect("fuzz/ in the workspace root");
    let program = root.join(format!("fuzz_targets/{target}.rs"));
    assert!(
        program.is_file(),
        "{} is missing: {target} has no fuzz program",
        program.display()
    );
    let corpus = root.join("corpus").join(target);
    assert!(
        !seeds.is_empty(),
        "{target} needs a seed, to show that it accepts any input at all"
    );
    for (name, seed) in seeds {
        compare_seed(&corpus.join(format!("seed-{name}")), seed);
        assert!(check(seed), "{target} rejects its seed {name}");
    }
    let files = files(&corpus);
    assert!(
        files.len() >= seeds.len(),
        "{} is missing or empty",
        corpus.display()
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
        damaged(&bytes, check);
    }
}

fn compare_seed(path: &Path, seed: &[u8]) {
    if fs::read(path).is_ok_and(|kept| kept == seed) {
        return;
    }
    let writes = env::var_os("TENFOUR_WRITE_SEEDS").is_some();
    assert!(
        writes,
        "{} differs from the current encoding. If the format change is intended, add a new \
         version and a migration, and run this test with TENFOUR_WRITE_SEEDS=1",
        path.display()
    );
    fs::create_dir_all(path.parent().expect("a seed path has a parent directory"))
        .expect("failed to create the corpus directory");
    fs::write(path, seed).expect("failed to write the seed");
}

fn files(corpus: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(corpus) else {
        return Vec::new();
    };
    let mut files: Vec<PathBuf> = entries
        .map(|entry| entry.expect("failed to read a directory entry").path())
        .collect();
    files.sort();
    files
}

/// Checks truncations and bit flips at evenly spaced, deterministic positions.
fn damaged(bytes: &[u8], check: fn(&[u8]) -> bool) {
    let mut copy = bytes.to_vec();
    for number in 0..DAMAGES.min(bytes.len()) {
        let at = number * bytes.len() / DAMAGES.min(bytes.len());
        check(&bytes[..at]);
        copy[at] ^= 1 << (number % 8);
        check(&copy);
        copy[at] = bytes[at];
    }
}
