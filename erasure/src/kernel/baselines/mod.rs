//! Baseline encoders that benchmarks compare against, and a huge-page buffer for benchmark data.
//! This module is built only with the `bench` feature, and production code does not use it.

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
    pages::HugePageBuffer,
};
