//! Reads gateways' metrics from their Unix sockets. Each gateway has two sockets in the same
//! directory: one serves its cumulative counters, and the other its request metrics.

use anyhow::Result;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::time::timeout;

/// Timeout for reading from a gateway's socket.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_BYTES_MAX: u64 = 16 << 20;

/// Counters by name.
pub type Counters = BTreeMap<String, u64>;

/// Returns the counters summed over all gateways that respond, or `None` if none does.
pub async fn read_totals(socket_paths: &[PathBuf]) -> Option<Counters> {
    let mut totals: Option<Counters> = None;
    for (_, counters) in read_per_gateway(socket_paths).await {
        let totals = totals.get_or_insert_default();
        counters
            .into_iter()
            .for_each(|(name, value)| *totals.entry(name).or_default() += value);
    }
    totals
}

/// Returns the name and counters of each gateway that responds. The name is the socket's file name
/// without the extension.
pub async fn read_per_gateway(socket_paths: &[PathBuf]) -> Vec<(String, Counters)> {
    read_from_each_socket(socket_paths.to_vec()).await
}

/// Returns the name and request metrics of each gateway that responds.
pub async fn read_request_metrics<T: DeserializeOwned>(
    counter_socket_paths: &[PathBuf],
) -> Vec<(String, T)> {
    read_from_each_socket(
        counter_socket_paths
            .iter()
            .map(|path| request_metrics_socket_path(path))
            .collect(),
    )
    .await
}

/// Returns the path of a gateway's request metrics socket, next to its counter socket.
pub fn request_metrics_socket_path(counter_socket_path: &Path) -> PathBuf {
    counter_socket_path.with_extension("figures")
}

async fn read_from_each_socket<T: DeserializeOwned>(
    socket_paths: Vec<PathBuf>,
) -> Vec<(String, T)> {
    let mut responses = Vec::new();
    for path in &socket_paths {
        match read_json_from_socket(path).await {
            Ok(response) => {
                let gateway_name = path
                    .file_stem()
                    .unwrap_or_default()
                    .to_string_lossy()
                    .into_owned();
                responses.push((gateway_name, response));
            }
            Err(error) => {
                tracing::debug!(path = %path.display(), "failed to read from a gateway's metrics socket: {error:#}");
            }
        }
    }
    responses
}

async fn read_json_from_socket<T: DeserializeOwned>(path: &Path) -> Result<T> {
    let read_future = async {
        let mut json = Vec::new();
        UnixStream::connect(path)
            .await?
            .take(RESPONSE_BYTES_MAX)
            .read_to_end(&mut json)
            .await?;
        io::Result::Ok(json)
    };
    Ok(serde_json::from_slice(
        &timeout(READ_TIMEOUT.scaled(), read_future).await??,
    )?)
}

/// Time spent in one stage of the data path between two snapshots of the counters.
#[derive(Clone, Copy, Debug)]
pub struct StageUsage {
    pub name: &'static str,
    pub run_count: u64,
    /// Time spent executing the stage, excluding waits.
    pub busy_seconds: f64,
    /// Wall-clock time, including waits.
    pub wall_seconds: f64,
}

/// The stages of the data path, as `tenfour_ops::counters` names them.
const STAGE_NAMES: [&str; 7] = [
    "receive", "encode", "fanout", "pack", "commit", "lookup", "gather",
];

/// Returns the time spent in each stage between two snapshots of the counters, omitting stages that
/// did not run.
pub fn stage_usage(old_counters: &Counters, new_counters: &Counters) -> Vec<StageUsage> {
    let counter_increase = |counter_name: String| {
        let value_in = |counters: &Counters| counters.get(&counter_name).copied().unwrap_or(0);
        value_in(new_counters).saturating_sub(value_in(old_counters))
    };
    let usage_for_stage = |name: &'static str| StageUsage {
        name,
        run_count: counter_increase(format!("{name}_times")),
        busy_seconds: counter_increase(format!("{name}_busy_nanos")) as f64 / 1e9,
        wall_seconds: counter_increase(format!("{name}_wall_nanos")) as f64 / 1e9,
    };
    STAGE_NAMES
        .into_iter()
        .map(usage_for_stage)
        .filter(|stage| stage.run_count > 0)
        .collect()
}

/// Adds each counter's increase between the two snapshots to `total_increases`.
pub fn add_counter_increases(
    total_increases: &mut Counters,
    old_counters: &Counters,
    new_counters: &Counters,
) {
    for (name, value) in new_counters {
        let counter_increase = value.saturating_sub(old_counters.get(name).copied().unwrap_or(0));
        *total_increases.entry(name.clone()).or_default() += counter_increase;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stage_usage_is_the_difference_between_two_snapshots() {
        let old_counters = Counters::from([
            ("encode_times".to_owned(), 1),
            ("encode_busy_nanos".to_owned(), 1_000),
        ]);
        let new_counters = Counters::from([
            ("encode_times".to_owned(), 3),
            ("encode_busy_nanos".to_owned(), 2_000_001_000),
            ("encode_wall_nanos".to_owned(), 3_000_000_000),
            ("gather_times".to_owned(), 0),
        ]);
        let [encode_stage] = stage_usage(&old_counters, &new_counters)[..] else {
            panic!("expected exactly one stage")
        };
        assert_eq!((encode_stage.name, encode_stage.run_count), ("encode", 2));
        assert!(
            (encode_stage.busy_seconds - 2.0).abs() < 1e-9
                && (encode_stage.wall_seconds - 3.0).abs() < 1e-9
        );
    }

    #[test]
    fn stage_names_match_the_gateway() {
        let counters = tenfour_ops::counters::GatewayCounters::default();
        assert_eq!(counters.stages().map(|(name, _)| name), STAGE_NAMES);
    }
}
