//! Tests managing users, groups, roles and policies with boto3 and the AWS CLI, against a real
//! cluster.

use crate::support::front::spawn_http_server;
use crate::support::harness::Cluster;
use crate::support::scripts;
use std::net::SocketAddr;

const ROOT_CREDENTIALS: (&str, &str) = ("root", "secret");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn boto3_and_the_aws_cli_manage_users_groups_roles_and_policies() {
    if !scripts::python_has_modules("awscli, boto3") {
        return;
    }
    let cluster = Cluster::start_small().await;
    let gateway = cluster.start_gateway().await;
    let (address, server_task) = spawn_http_server(&gateway).await;
    run_iam_script(address).await;
    server_task.abort();
    gateway.shutdown().await;
}

async fn run_iam_script(address: SocketAddr) {
    scripts::run_python_script(
        "s3_iam.py",
        &[
            &format!("http://{address}"),
            ROOT_CREDENTIALS.0,
            ROOT_CREDENTIALS.1,
        ],
    )
    .await;
}
