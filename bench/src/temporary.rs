//! The directory and options of the temporary clusters that some benchmarks start.

use anyhow::{Context, Result};
use std::path::Path;
use tempfile::TempDir;
use tenfour_daemon::config::defaults;
use tenfour_daemon::local::addresses::find_free_loopback_addresses;
use tenfour_daemon::local::console::ConsoleListen;
use tenfour_daemon::local::fabric::FabricArguments;
use tenfour_daemon::local::layout::LocalClusterOptions;
use tenfour_report::units::{ByteSize, Period};

/// Creates a temporary directory in `parent_dir`. The default parent is the system's temporary
/// directory.
pub(super) fn create_temp_dir(parent_dir: Option<&Path>) -> Result<TempDir> {
    let parent_dir = parent_dir.map_or_else(std::env::temp_dir, Path::to_owned);
    let create_result = tempfile::Builder::new()
        .prefix("tenfour-bench-")
        .tempdir_in(&parent_dir);
    create_result.with_context(|| {
        format!(
            "failed to create a temporary directory in {}",
            parent_dir.display()
        )
    })
}

/// Returns the options for a cluster of 14 nodes and one gateway, with the gateway's cache and
/// metadata backups disabled.
pub(super) fn cluster_options(
    fabric: &FabricArguments,
    etag_algorithm: &str,
) -> Result<LocalClusterOptions> {
    Ok(LocalClusterOptions {
        s3_address: *find_free_loopback_addresses(1, &[])?
            .first()
            .context("failed to find a free TCP port for the temporary cluster")?,
        console: ConsoleListen::Disabled,
        rdma_address: None,
        direct_reads: false,
        tls: None,
        node_count: None,
        gateway_count: 1,
        region: None,
        domain: None,
        fabric: fabric.clone(),
        etag_algorithm: etag_algorithm.to_owned(),
        codec: "auto".to_owned(),
        credentials: None,
        segment_size: ByteSize::from_mib(64),
        cache_size: ByteSize::default(),
        metadata_backup_every: Period::default(),
        lifecycle_day: defaults::lifecycle_day(),
        encrypt_by_default: false,
        sse_c_without_tls: false,
        sigv2_mode: defaults::sigv2(),
        event_targets: Vec::new(),
        audit_log_path: None,
        master_key_file: None,
        kms: Vec::new(),
    })
}
