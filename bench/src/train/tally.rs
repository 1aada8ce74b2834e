//! Latency and byte counts of completed requests.

use anyhow::Result;
use hdrhistogram::Histogram;
use std::time::Duration;

/// Request statistics of one or more workers.
#[derive(Clone)]
pub(super) struct RequestStats {
    pub(super) transferred_bytes: u64,
    latency_ns: Histogram<u64>,
}

impl RequestStats {
    pub(super) fn new() -> Result<Self> {
        Ok(Self {
            transferred_bytes: 0,
            latency_ns: Histogram::new(3)?,
        })
    }

    pub(super) fn record_request(&mut self, latency: Duration, bytes: u64) -> Result<()> {
        self.latency_ns.record(u64::try_from(latency.as_nanos())?)?;
        self.transferred_bytes += bytes;
        Ok(())
    }

    pub(super) fn merge(&mut self, other: &Self) -> Result<()> {
        self.latency_ns.add(&other.latency_ns)?;
        self.transferred_bytes += other.transferred_bytes;
        Ok(())
    }

    pub(super) fn request_count(&self) -> u64 {
        self.latency_ns.len()
    }

    pub(super) fn quantile_ms(&self, quantile: f64) -> f64 {
        self.latency_ns.value_at_quantile(quantile) as f64 / 1e6
    }
}
