//! The console of a gateway: a listener of its own, with pages beside S3.

use crate::config::{GatewayFile, SignInSection};
use crate::hosts::listen_address;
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

/// People's browsers take a few connections each.
const CONNECTIONS_MAX: usize = 256;
/// While its port is in use, it is tried again so often.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// How the console is served, where it is wanted: as S3 is at `s3`, but for its port. Hosts name no buckets there.
pub fn config(
    file: &GatewayFile,
    s3: &HttpConfig,
    admin: &AdminConfig,
    port: u16,
) -> Result<Option<(HttpConfig, AdminConfig)>> {
    let Some(listen) = &file.console else { return Ok(None) };
    let sign_in = file.sign_in.iter().map(SignInSection::config).collect::<Result<_>>()?;
    let http = HttpConfig {
        listen: listen_address(listen).context("console")?,
        domain: None,
        connections_max: CONNECTIONS_MAX,
        tokens: TokenConfig::default(),
        ..s3.clone()
    };
    let console = Some(ConsoleConfig { s3_port: port, sign_in });
    Ok(Some((http, AdminConfig { console, ..admin.clone() })))
}

/// Serves it until `shutdown` resolves. S3 does not stand or fall with it: while its port is in use, it waits.
pub async fn serve(
    gateway: &Gateway,
    config: Option<(HttpConfig, AdminConfig)>,
    shutdown: impl Future<Output = ()> + Send + 'static,
) {
    let Some((config, admin)) = config else { return };
    let config = config.with_counters(gateway.counters());
    let mut shutdown = Box::pin(shutdown);
    let mut has_logged = false;
    let listener = loop {
        match Server::bind(Arc::new(gateway.clone()), config.clone(), &admin).await {
            Ok(listener) => break listener,
            Err(error) if !has_logged => {
                tracing::error!("failed to serve the console: {error}; retrying every few seconds");
                has_logged = true;
            }
            Err(_) => {}
        }
        tokio::select! {
            () = &mut shutdown => return,
            () = sleep(RETRY_INTERVAL.scaled()) => {}
        }
    };
    tracing::info!("the console is at {}", url(listener.local_addr(), config.tls.is_some()));
    listener.run(shutdown).await;
}

/// What a browser is told.
pub fn url(at: SocketAddr, is_tls: bool) -> String {
    format!("{}://{at}/", if is_tls { "https" } else { "http" })
}
