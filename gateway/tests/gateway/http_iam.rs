//! Tests managing users, groups, roles and policies with boto3 and the AWS CLI, against a real
//! cluster.

use crate::support::front::serve;
use crate::support::harness::Cluster;
use crate::support::scripts;
use std::net::SocketAddr;

const ROOT: (&str, &str) = ("root", "secret");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn boto3_and_the_aws_cli_manage_users_groups_roles_and_policies() {
    if !scripts::python_has_modules("awscli, boto3") {
        return;
    }
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.gateway().await;
    let (address, server_task) = serve(&gateway).await;
    run_iam_script(address).await;
    server_task.abort();
    gateway.shutdown().await;
}

async fn run_iam_script(address: SocketAddr) {
    scripts::run("s3_iam.py", &[&format!("http://{address}"), ROOT.0, ROOT.1]).await;
}
