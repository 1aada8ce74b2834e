//! Shared support code for the gateway's integration tests.

pub mod client;
pub mod front;
pub mod harness;
pub mod model;
pub mod rdma_front;
pub mod scripts;

use model::Model;
use std::net::SocketAddr;
use std::sync::Arc;
use tenfour_admin::AdminConfig;
use tenfour_api_rdma::token::TokenService;
use tenfour_ops::pace::ShortageSignal;
use tenfour_s3::{HttpConfig, Server};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// The access key and secret key of each test user. Alice owns the test buckets, and Bob owns none.
pub const ALICE: (&str, &str) = ("ALICE", "alice-secret-key");
pub const BOB: (&str, &str) = ("BOB", "bob-secret-key");

/// An HTTP server on an ephemeral port. It serves from `Model`, an in-memory backend.
pub struct ModelServer {
    pub model: Model,
    pub address: SocketAddr,
    pub token_service: Arc<TokenService>,
    pub connection_shortage_signal: ShortageSignal,
    stop_tx: oneshot::Sender<()>,
    server_task: JoinHandle<()>,
}

impl ModelServer {
    pub async fn start() -> Self {
        let model = Model::default();
        model.add_user(ALICE.0, ALICE.1, false);
        model.add_user(BOB.0, BOB.1, false);
        Self::start_with_model(model, HttpConfig::default()).await
    }

    pub async fn start_with_model(model: Model, config: HttpConfig) -> Self {
        Self::start_with_admin_config(model, config, &AdminConfig::default()).await
    }

    pub async fn start_with_admin_config(
        model: Model,
        config: HttpConfig,
        admin_config: &AdminConfig,
    ) -> Self {
        let config = HttpConfig {
            listen: "127.0.0.1:0".parse().unwrap(),
            ..config
        };
        let server = Server::bind(Arc::new(model.clone()), config, admin_config)
            .await
            .unwrap();
        let address = server.local_addr();
        let token_service = server.rdma_token_service();
        let connection_shortage_signal = server.connection_shortage();
        let (stop_tx, stop_rx) = oneshot::channel::<()>();
        let server_task = tokio::spawn(server.run(async move {
            let _ = stop_rx.await;
        }));
        Self {
            model,
            address,
            token_service,
            connection_shortage_signal,
            stop_tx,
            server_task,
        }
    }

    pub async fn stop(self) {
        let _ = self.stop_tx.send(());
        self.server_task.await.unwrap();
    }
}
