//! Tests access control through two gateways of a real cluster, by running `s3_access.py` against
//! them.

use crate::support::front::bind_http;
use crate::support::harness::Cluster;
use crate::support::scripts;
use tenfour_metadata_client::api::{ClusterCommand, User};
use tenfour_s3::HttpConfig;

const ROOT_CREDENTIALS: (&str, &str) = ("root", "secret");
const USER_CREDENTIALS: [(&str, &str); 2] =
    [("ALICE", "alice-secret-key"), ("BOB", "bob-secret-key")];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_control_matches_s3_for_boto3_and_aws_cli() {
    if !scripts::python_has_modules("awscli, boto3") {
        return;
    }
    let cluster = Cluster::start_small().await;
    for (access_key, secret_key) in USER_CREDENTIALS {
        let user = User {
            access_key: access_key.into(),
            secret_key: secret_key.into(),
            display_name: access_key.into(),
            enabled: true,
            root: false,
        };
        cluster
            .run_cluster_command(ClusterCommand::PutUser { user })
            .await;
    }
    let mut running_gateways = Vec::new();
    for _ in 0..2 {
        let gateway = cluster.start_gateway().await;
        let config = HttpConfig {
            listen: "127.0.0.1:0".parse().unwrap(),
            ..HttpConfig::default()
        };
        let http_server = bind_http(gateway.clone(), config).await.unwrap();
        running_gateways.push((
            format!("http://{}", http_server.local_addr()),
            gateway,
            tokio::spawn(http_server.run(std::future::pending())),
        ));
    }
    let urls: Vec<&str> = running_gateways.iter().map(|(url, ..)| &**url).collect();
    scripts::run_python_script(
        "s3_access.py",
        &[&urls[..], &[ROOT_CREDENTIALS.0, ROOT_CREDENTIALS.1]].concat(),
    )
    .await;
    for (_, gateway, server_task) in running_gateways {
        server_task.abort();
        gateway.shutdown().await;
    }
}
