//! Serves a gateway's S3 API over HTTP, with the default configuration.

use std::net::SocketAddr;
use std::sync::Arc;
use tenfour_admin::AdminConfig;
use tenfour_gateway::Gateway;
use tenfour_s3::{HttpConfig, Server, ServerStartError};
use tokio::task::JoinHandle;

/// Binds an HTTP server for a gateway's S3 API and admin routes.
pub async fn bind_http(gateway: Gateway, config: HttpConfig) -> Result<Server, ServerStartError> {
    let config = config.with_counters(gateway.counters());
    Server::bind(Arc::new(gateway), config, &AdminConfig::default()).await
}

/// Serves the gateway on an ephemeral port until the returned task is aborted.
pub async fn spawn_http_server(gateway: &Gateway) -> (SocketAddr, JoinHandle<()>) {
    let config = HttpConfig {
        listen: "127.0.0.1:0".parse().unwrap(),
        ..HttpConfig::default()
    };
    let server = bind_http(gateway.clone(), config).await.unwrap();
    (
        server.local_addr(),
        tokio::spawn(server.run(std::future::pending())),
    )
}
