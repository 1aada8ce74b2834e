//! S3 compatibility tests against a real cluster. One test sends requests exactly as real clients
//! do. The other covers every header and XML element in botocore's description of the S3 API (its
//! service model).

use crate::support::front::bind_http;
use crate::support::harness::Cluster;
use crate::support::scripts;
use tenfour_encryption::DataKey;
use tenfour_gateway::GatewayConfig;
use tenfour_kms::KeysConfig;
use tenfour_kms::master::MasterKeys;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_ops::encryption::EncryptionSettings;
use tenfour_ops::now_ms;
use tenfour_s3::{HttpConfig, SigV2};

/// A region other than us-east-1, so that clients have to discover it.
const NON_DEFAULT_REGION: &str = "eu-test-1";

/// Runs a Python test script once for each filter, passing the filter as `--only`. Using several
/// filters keeps each run short.
async fn run_script_against_cluster(script_name: &str, test_filters: &[&str]) {
    if !scripts::python_has_modules("boto3") {
        return;
    }
    let cluster = Cluster::start_small().await;
    cluster
        .run_cluster_command(ClusterCommand::SetTime { now_ms: now_ms() })
        .await;
    let gateway_config = GatewayConfig {
        keys: KeysConfig {
            master_keys: MasterKeys::from_single_key(&DataKey::random()),
            ..KeysConfig::default()
        },
        encryption: EncryptionSettings {
            allow_sse_c_over_http: true,
            ..EncryptionSettings::default()
        },
        ..cluster.gateway_config()
    };
    let gateway = cluster.start_gateway_with(gateway_config).await;
    let listen_address = "127.0.0.1:0".parse().unwrap();
    let http_config = HttpConfig {
        listen: listen_address,
        region: NON_DEFAULT_REGION.into(),
        sigv2: SigV2::On,
        ..HttpConfig::default()
    };
    let http_server = bind_http(gateway.clone(), http_config).await.unwrap();
    let endpoint_url = format!("http://{}", http_server.local_addr());
    let server_task = tokio::spawn(http_server.run(std::future::pending()));
    for filter in test_filters {
        scripts::run_python_script(
            script_name,
            &[
                &endpoint_url,
                "root",
                "secret",
                "--region",
                NON_DEFAULT_REGION,
                "--only",
                filter,
            ],
        )
        .await;
    }
    server_task.abort();
    gateway.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_header_or_element_of_the_s3_model_is_silently_ignored() {
    run_script_against_cluster("s3_model.py", &["every_header", "every_xml", "unsupported"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_are_accepted_as_real_clients_send_them() {
    run_script_against_cluster("s3_requests.py", &[""]).await;
}
