//! An in-process gateway through which admin commands access the storage nodes. It serves no S3
//! clients.

use crate::config::ClusterSection;
use crate::process::wait_for_shutdown_signal;
use anyhow::{Result, bail};
use tenfour_gateway::jobs::COMMAND_GATEWAY_SUFFIX;
use tenfour_gateway::{Gateway, GatewayConfig};
use tenfour_rdma::Fabric;

pub async fn start_internal_gateway(section: &ClusterSection, fabric: Fabric) -> Result<Gateway> {
    Ok(Gateway::start(default_gateway_config(section, fabric)?).await?)
}

pub fn default_gateway_config(section: &ClusterSection, fabric: Fabric) -> Result<GatewayConfig> {
    Ok(GatewayConfig {
        fabric,
        pool_bytes: 64 << 20,
        ..GatewayConfig::new(
            section.cluster_id()?,
            section.read_cluster_key()?,
            section.metadata.clone(),
        )
    })
}

/// Like `with_gateway`, but builds a default gateway configuration from `section` and `fabric`.
pub async fn with_default_gateway<T>(
    section: &ClusterSection,
    fabric: Fabric,
    operation: impl AsyncFnOnce(&Gateway) -> Result<T>,
) -> Result<T> {
    with_gateway(default_gateway_config(section, fabric)?, operation).await
}

/// Runs `operation` with an in-process gateway, and then shuts the gateway down, even after an
/// error or a signal. The shutdown releases the gateway's lease in the metadata service. An
/// abandoned lease would delay garbage collection.
pub async fn with_gateway<T>(
    mut config: GatewayConfig,
    operation: impl AsyncFnOnce(&Gateway) -> Result<T>,
) -> Result<T> {
    config.name.push_str(COMMAND_GATEWAY_SUFFIX);
    // Listen for signals in a separate task, so that a signal is not missed while the gateway
    // starts.
    let signal_task = tokio::spawn(wait_for_shutdown_signal(false));
    let gateway = Gateway::start(config).await?;
    let outcome = tokio::select! {
        outcome = operation(&gateway) => outcome,
        signal = signal_task => signal?.and_then(|()| bail!("interrupted by a signal")),
    };
    gateway.shutdown().await;
    outcome
}
