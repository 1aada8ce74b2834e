//! The gateway's console listener, which serves the web console as well as S3.

use crate::config::{GatewayFile, SignInSection};
use crate::hosts::resolve_listen_address;
use anyhow::{Context, Result};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tenfour_admin::AdminConfig;
use tenfour_admin::console::ConsoleConfig;
use tenfour_api_rdma::token::TokenConfig;
use tenfour_gateway::Gateway;
use tenfour_s3::{HttpConfig, Server};
use tenfour_types::Scaled;
use tokio::time::sleep;

/// Maximum number of console connections. Each browser opens a few.
const CONNECTIONS_MAX: usize = 256;
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Derives the console's HTTP and admin configurations from those of the S3 listener.
/// Virtual-hosted-style requests are turned off for the console. Returns `None` if the console is
/// disabled.
pub fn build_listener_configs(
    gateway_file: &GatewayFile,
    s3_config: &HttpConfig,
    admin_config: &AdminConfig,
    s3_port: u16,
) -> Result<Option<(HttpConfig, AdminConfig)>> {
    let Some(listen_option) = &gateway_file.console else {
        return Ok(None);
    };
    let sign_in_configs = gateway_file
        .sign_in
        .iter()
        .map(SignInSection::to_config)
        .collect::<Result<_>>()?;
    let http_config = HttpConfig {
        listen: resolve_listen_address(listen_option).context("invalid `console` option")?,
        domain: None,
        max_connections: CONNECTIONS_MAX,
        rdma_tokens: TokenConfig::default(),
        ..s3_config.clone()
    };
    let console_config = Some(ConsoleConfig {
        s3_port,
        sign_in_providers: sign_in_configs,
    });
    Ok(Some((
        http_config,
        AdminConfig {
            console: console_config,
            ..admin_config.clone()
        },
    )))
}

/// Serves the console until `shutdown` resolves. Also records the metrics history that the
/// console's charts show. If the console's port is in use, keeps retrying the bind without
/// affecting the S3 listener.
pub async fn serve_console(
    gateway: &Gateway,
    configs: Option<(HttpConfig, AdminConfig)>,
    shutdown: impl Future<Output = ()> + Send + 'static,
) {
    let Some((http_config, admin_config)) = configs else {
        return;
    };
    tokio::select! {
        () = bind_and_serve(gateway, http_config, &admin_config, shutdown) => {}
        () = admin_config.metrics_history.run_sampler(gateway.metadata(), &gateway.counters().requests) => {}
    }
}

async fn bind_and_serve(
    gateway: &Gateway,
    http_config: HttpConfig,
    admin_config: &AdminConfig,
    shutdown: impl Future<Output = ()> + Send + 'static,
) {
    let http_config = http_config.with_counters(gateway.counters());
    let mut shutdown = Box::pin(shutdown);
    let mut has_logged_bind_error = false;
    let server = loop {
        match Server::bind(Arc::new(gateway.clone()), http_config.clone(), admin_config).await {
            Ok(server) => break server,
            Err(error) if !has_logged_bind_error => {
                tracing::error!("failed to serve the console: {error}; retrying every few seconds");
                has_logged_bind_error = true;
            }
            Err(_) => {}
        }
        tokio::select! {
            () = &mut shutdown => return,
            () = sleep(BIND_RETRY_INTERVAL.scaled()) => {}
        }
    };
    tracing::info!(
        "the web console is listening at {}",
        format_url(server.local_addr(), http_config.tls.is_some())
    );
    server.run(shutdown).await;
}

/// Returns the console's URL.
pub fn format_url(address: SocketAddr, is_tls: bool) -> String {
    format!("{}://{address}/", if is_tls { "https" } else { "http" })
}
