//! Benchmark baselines, and the memory that benchmarks run on. Built only with the `bench` feature;
//! the data path does not use them.

#[cfg(target_arch = "x86_64")]
mod castagnoli;
mod isal;
mod pages;
#[cfg(target_arch = "x86_64")]
mod traffic;

#[cfg(target_arch = "x86_64")]
pub(crate) use {castagnoli::Crc32cEncoder, traffic::TrafficGenerator};
pub(crate) use {
    isal::{IsaL, IsaLLoadError, IsaLTables},
    pages::Pages,
};
