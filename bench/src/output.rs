//! Helpers for the benchmarks' results.

use anyhow::{Context, Result};
use std::path::Path;
use std::time::Duration;

pub(super) fn write_json(path: &Path, report: &impl serde::Serialize) -> Result<()> {
    std::fs::write(path, serde_json::to_vec_pretty(report)?)
        .with_context(|| format!("failed to write {}", path.display()))
}

pub(super) fn median(durations: &mut [Duration]) -> Duration {
    durations.sort_unstable();
    *durations
        .get(durations.len() / 2)
        .unwrap_or(&Duration::ZERO)
}
