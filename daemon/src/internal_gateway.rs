//! A gateway inside the process of a command: it serves no clients, and can ask the nodes.

use crate::config::ClusterSection;
use crate::process::shutdown_signal;
use anyhow::{Result, bail};
use tenfour_gateway::{Gateway, GatewayConfig};
use tenfour_rdma::Fabric;

/// A gateway inside this process, which serves nobody: it can ask the nodes.
pub async fn internal_gateway(section: &ClusterSection, fabric: Fabric) -> Result<Gateway> {
    Ok(Gateway::start(config(section, fabric)?).await?)
}

fn config(section: &ClusterSection, fabric: Fabric) -> Result<GatewayConfig> {
    Ok(GatewayConfig {
        fabric,
        pool_bytes: 64 << 20,
        ..GatewayConfig::new(section.cluster_id()?, section.cluster_key()?, section.metadata.clone())
    })
}

/// Does the work with a gateway inside this process, which is ended also when the work fails or is interrupted: what it left
/// behind would hold back what clients delete.
pub async fn with_internal_gateway<T>(
    section: &ClusterSection,
    fabric: Fabric,
    work: impl AsyncFnOnce(&Gateway) -> Result<T>,
) -> Result<T> {
    with_gateway(config(section, fabric)?, work).await
}

/// The same, with a gateway that was configured for it.
pub async fn with_gateway<T>(
    config: GatewayConfig,
    work: impl AsyncFnOnce(&Gateway) -> Result<T>,
) -> Result<T> {
    // A task of its own, so that it listens before there is a gateway.
    let interrupted = tokio::spawn(shutdown_signal(false));
    let gateway = Gateway::start(config).await?;
    let outcome = tokio::select! {
        outcome = work(&gateway) => outcome,
        signal = interrupted => signal?.and_then(|()| bail!("interrupted")),
    };
    gateway.shutdown().await;
    outcome
}
