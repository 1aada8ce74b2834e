//! Compares the Reed-Solomon encoders, as `tenfour bench encode` does, without building the rest of
//! tenfour.
//!
//! Run with `cargo bench -p tenfour-erasure --features bench --bench encode`. Environment
//! variables:
//!
//! - `ISAL`: path of the ISA-L library, to include it in the comparison
//! - `SHARDS`: comma-separated shard sizes in bytes
//! - `ROUNDS`: how often each measurement is repeated
//! - `MS`: duration of each measurement in milliseconds

use std::env;
use std::time::Duration;

use tenfour_erasure::bench::{Options, measure};

fn read_env_number(name: &str) -> Option<usize> {
    env::var(name).ok()?.parse().ok()
}

fn main() {
    if env::args().any(|argument| argument == "--test") {
        return;
    }
    let mut options = Options {
        isa_l: env::var_os("ISAL").map(Into::into),
        ..Options::default()
    };
    if let Ok(shard_sizes_text) = env::var("SHARDS") {
        options.shard_bytes = shard_sizes_text
            .split(',')
            .map(|size| {
                size.parse()
                    .expect("SHARDS should be a comma-separated list of sizes in bytes")
            })
            .collect();
    }
    options.rounds = read_env_number("ROUNDS").unwrap_or(options.rounds);
    options.slice =
        read_env_number("MS").map_or(options.slice, |ms| Duration::from_millis(ms as u64));
    match measure(&options, |stage| eprintln!("{stage}")) {
        Ok(report) => println!("{report}"),
        Err(error) => eprintln!("{error}"),
    }
}
