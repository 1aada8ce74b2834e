//! Tests ACLs, and the default ownership and public access settings of new buckets, against a real
//! cluster.

use crate::support::client::TestRequest;
use crate::support::front::spawn_http_server;
use crate::support::harness::Cluster;
use crate::support::scripts;
use tenfour_access::acl_request::Ownership;
use tenfour_access::bucket_defaults::{BucketDefaults, DOCUMENT_NAME};
use tenfour_metadata_client::api::cluster::IdentityChange;
use tenfour_metadata_client::api::{ClusterCommand, User};

const ROOT_CREDENTIALS: (&str, &str) = ("root", "secret");
const USER_CREDENTIALS: [(&str, &str); 2] =
    [("ALICE", "alice-secret-key"), ("BOB", "bob-secret-key")];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acls_match_s3_and_new_buckets_use_cluster_defaults() {
    let cluster = Cluster::start_small().await;
    for (access_key, secret_key) in USER_CREDENTIALS {
        let user = User {
            access_key: access_key.into(),
            secret_key: secret_key.into(),
            display_name: access_key.to_lowercase(),
            enabled: true,
            root: false,
        };
        cluster
            .run_cluster_command(ClusterCommand::PutUser { user })
            .await;
    }
    let gateway = cluster.start_gateway().await;
    let (address, server_task) = spawn_http_server(&gateway).await;

    let create_public_read_bucket = async |bucket_path: &str| {
        let request = TestRequest::new("PUT", bucket_path, USER_CREDENTIALS[0])
            .header("x-amz-acl", "public-read");
        let response = request.send(address).await;
        (
            response.status.as_u16(),
            if response.status.is_success() {
                String::new()
            } else {
                response.code()
            },
        )
    };
    assert_eq!(
        create_public_read_bucket("/old-clients").await,
        (400, "InvalidBucketAclWithObjectOwnership".to_owned())
    );
    let set_bucket_defaults = async |object_ownership, public_access_block, expected_revision| {
        let defaults = BucketDefaults {
            object_ownership,
            public_access_block,
        };
        let documents = vec![(DOCUMENT_NAME.to_owned(), Some(defaults.to_document()))];
        let change = IdentityChange {
            expected_revision,
            documents,
            ..IdentityChange::default()
        };
        cluster
            .run_cluster_command(ClusterCommand::ChangeIdentities { change })
            .await;
    };
    set_bucket_defaults(Ownership::ObjectWriter, true, 0).await;
    assert_eq!(
        create_public_read_bucket("/old-clients").await,
        (403, "AccessDenied".to_owned())
    );
    set_bucket_defaults(Ownership::ObjectWriter, false, 1).await;
    assert_eq!(
        create_public_read_bucket("/old-clients").await,
        (200, String::new())
    );
    set_bucket_defaults(Ownership::BucketOwnerEnforced, true, 2).await;

    run_boto3_script(&format!("http://{address}")).await;
    server_task.abort();
    gateway.shutdown().await;
}

async fn run_boto3_script(endpoint_url: &str) {
    if !scripts::python_has_modules("awscli, boto3") {
        return;
    }
    scripts::run_python_script(
        "s3_acls.py",
        &[endpoint_url, ROOT_CREDENTIALS.0, ROOT_CREDENTIALS.1],
    )
    .await;
}
