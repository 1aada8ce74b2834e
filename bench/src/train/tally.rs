//! Requests that were answered, and how long each took.

use anyhow::Result;
use hdrhistogram::Histogram;
use std::time::Duration;

/// Requests of one worker, or of several.
#[derive(Clone)]
pub(super) struct Tally {
    /// Bytes that they moved.
    pub(super) bytes: u64,
    latency_ns: Histogram<u64>,
}

impl Tally {
    pub(super) fn new() -> Result<Self> {
        Ok(Self { bytes: 0, latency_ns: Histogram::new(3)? })
    }

    pub(super) fn count(&mut self, took: Duration, bytes: u64) -> Result<()> {
        self.latency_ns.record(u64::try_from(took.as_nanos())?)?;
        self.bytes += bytes;
        Ok(())
    }

    pub(super) fn add(&mut self, more: &Self) -> Result<()> {
        self.latency_ns.add(&more.latency_ns)?;
        self.bytes += more.bytes;
        Ok(())
    }

    pub(super) fn requests(&self) -> u64 {
        self.latency_ns.len()
    }

    pub(super) fn quantile_ms(&self, quantile: f64) -> f64 {
        self.latency_ns.value_at_quantile(quantile) as f64 / 1e6
    }
}
