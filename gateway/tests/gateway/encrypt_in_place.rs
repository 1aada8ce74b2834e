//! Tests `tenfour admin encrypt`: object versions are encrypted in place, and clients see no other
//! change.

use crate::support::client::{TestRequest, TestResponse};
use crate::support::front::spawn_http_server;
use crate::support::harness::{AllowAll, Cluster, assert_reads_back, pseudo_random_bytes, put};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_encryption::DataKey;
use tenfour_gateway::commit::CommitError;
use tenfour_gateway::jobs::encrypt::{EncryptionProgress, EncryptionScope};
use tenfour_gateway::{Gateway, GatewayConfig};
use tenfour_kms::KeysConfig;
use tenfour_kms::master::MasterKeys;
use tenfour_metadata_client::api::index::EncryptedCopy;
use tenfour_metadata_client::api::{IndexCommand, IndexQuery, IndexRejection, IndexResponse};
use tenfour_ops::requester::{AccessRequest, Requester};
use tenfour_ops::transfer::{AuthorizedBucket, ReadRange};
use tenfour_types::{BucketName, Encryption, EncryptionKind, ObjectKey, StripeId, VersionRef};
use tokio::time::{sleep, timeout};

const ROOT_CREDENTIALS: (&str, &str) = ("root", "secret");
const SSE_HEADER: &str = "x-amz-server-side-encryption";

struct EncryptionFixture {
    cluster: Cluster,
    gateway: Gateway,
    http_address: SocketAddr,
}

impl EncryptionFixture {
    async fn start() -> Self {
        let cluster = Cluster::start_small().await;
        let keys_config = KeysConfig {
            master_keys: MasterKeys::from_single_key(&DataKey::random()),
            ..KeysConfig::default()
        };
        let gateway = cluster
            .start_gateway_with(GatewayConfig {
                keys: keys_config,
                ..cluster.gateway_config()
            })
            .await;
        let (http_address, _) = spawn_http_server(&gateway).await;
        Self {
            cluster,
            gateway,
            http_address,
        }
    }

    async fn send_ok(&self, request: TestRequest) -> TestResponse {
        let response = request.send(self.http_address).await;
        assert!(
            response.status.is_success(),
            "{} {}: {}",
            request.method,
            request.path,
            response.text()
        );
        response
    }

    async fn get(&self, path: &str) -> TestResponse {
        self.send_ok(TestRequest::new("GET", path, ROOT_CREDENTIALS))
            .await
    }

    async fn put(&self, path: &str, body: impl Into<Vec<u8>>) -> TestResponse {
        let body: Vec<u8> = body.into();
        self.send_ok(
            TestRequest::new("PUT", path, ROOT_CREDENTIALS)
                .header("content-length", &body.len().to_string())
                .body(body),
        )
        .await
    }

    async fn set_versioning(&self, status: &str) {
        let xml =
            format!("<VersioningConfiguration><Status>{status}</Status></VersioningConfiguration>");
        self.put("/bucket?versioning", xml).await;
    }

    async fn encrypt(&self, bucket_name: &str, scope: &EncryptionScope) -> EncryptionProgress {
        let access_request = root_access_request(bucket_name);
        let on_progress = |_: &_, _: &_, error: Option<_>| {
            assert!(error.is_none(), "{error:?}");
        };
        self.gateway
            .encrypt_bucket(&access_request, scope, on_progress)
            .await
            .unwrap()
    }

    /// Sends a GET request. Returns a snapshot of the response, and whether the object is
    /// encrypted. The snapshot holds a hash of the body, and the headers except `SSE_HEADER` and
    /// those that vary per request.
    async fn snapshot_get_response(&self, path: &str) -> (Vec<String>, bool) {
        let mut response = self
            .send_ok(
                TestRequest::new("GET", path, ROOT_CREDENTIALS)
                    .header("x-amz-checksum-mode", "ENABLED"),
            )
            .await;
        let is_encrypted = response.headers.remove(SSE_HEADER).is_some();
        let volatile_headers = [
            "date",
            "x-amz-request-id",
            "x-amz-id-2",
            "x-tenfour-transport",
        ];
        let stable_headers = response
            .headers
            .iter()
            .filter(|(name, _)| !volatile_headers.contains(&name.as_str()));
        let mut snapshot: Vec<_> = stable_headers
            .map(|(name, value)| format!("{name}: {value:?}"))
            .collect();
        snapshot.sort();
        snapshot.push(blake3::hash(&response.body.unwrap()).to_string());
        (snapshot, is_encrypted)
    }

    /// Encrypts the bucket. Checks that the objects are then encrypted but otherwise unchanged.
    /// Also checks that GET requests for `subresource_paths` (such as `?acl`) return the same
    /// responses as before.
    async fn encrypt_and_assert_unchanged(
        &self,
        bucket_name: &str,
        object_paths: &[String],
        subresource_paths: &[&str],
        scope: &EncryptionScope,
    ) -> EncryptionProgress {
        let mut expected_snapshots = Vec::new();
        for path in object_paths {
            expected_snapshots.push((
                path.as_str(),
                (self.snapshot_get_response(path).await.0, true),
            ));
        }
        for path in subresource_paths {
            expected_snapshots.push((*path, self.snapshot_get_response(path).await));
        }
        let progress = self.encrypt(bucket_name, scope).await;
        for (path, expected) in expected_snapshots {
            assert_eq!(self.snapshot_get_response(path).await, expected, "{path}");
        }
        progress
    }

    async fn stripe_ids(&self) -> BTreeSet<StripeId> {
        self.cluster
            .stripe_rows()
            .await
            .iter()
            .map(|row| row.id)
            .collect()
    }
}

fn root_access_request(bucket_name: &str) -> AccessRequest {
    Requester::new(ROOT_CREDENTIALS.0, ROOT_CREDENTIALS.1)
        .access_request(BucketName::new(bucket_name).unwrap(), None)
}

fn version_path(path: &str, put_response: &TestResponse) -> String {
    format!(
        "{path}?versionId={}",
        put_response.headers["x-amz-version-id"].to_str().unwrap()
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_versions_are_encrypted_and_none_is_added_or_lost() {
    let fixture = EncryptionFixture::start().await;
    fixture.put("/bucket/k", "first").await;
    fixture.put("/bucket/empty", "").await;
    fixture.set_versioning("Enabled").await;
    let mut object_paths = vec![
        "/bucket/k?versionId=null".to_owned(),
        "/bucket/empty".to_owned(),
    ];
    for (path, size) in [
        ("/bucket/k", 300_000),
        ("/bucket/k", 6),
        ("/bucket/deleted", 7),
    ] {
        object_paths.push(version_path(
            path,
            &fixture.put(path, pseudo_random_bytes(1, size)).await,
        ));
    }
    fixture
        .send_ok(TestRequest::new(
            "DELETE",
            "/bucket/deleted",
            ROOT_CREDENTIALS,
        ))
        .await;
    fixture.set_versioning("Suspended").await;

    let progress = fixture
        .encrypt_and_assert_unchanged(
            "bucket",
            &object_paths,
            &["/bucket?versions"],
            &EncryptionScope::default(),
        )
        .await;
    assert_eq!(
        (
            progress.encrypted_versions,
            progress.encrypted_bytes,
            progress.skipped_versions
        ),
        (5, 300_018, 0)
    );
    let second_run_progress = fixture.encrypt("bucket", &EncryptionScope::default()).await;
    assert_eq!(
        (
            second_run_progress.encrypted_versions,
            second_run_progress.skipped_versions
        ),
        (0, 5)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acls_and_locks_are_preserved_and_default_retention_is_not_added() {
    let fixture = EncryptionFixture::start().await;
    let create_request = TestRequest::new("PUT", "/locked", ROOT_CREDENTIALS)
        .header("x-amz-bucket-object-lock-enabled", "true");
    fixture
        .send_ok(create_request.header("x-amz-object-ownership", "ObjectWriter"))
        .await;
    fixture
        .send_ok(TestRequest::new(
            "DELETE",
            "/locked?publicAccessBlock",
            ROOT_CREDENTIALS,
        ))
        .await;
    let public_put = TestRequest::new("PUT", "/locked/public", ROOT_CREDENTIALS)
        .header("x-amz-acl", "public-read");
    let public_put = public_put
        .header("x-amz-tagging", "a=b")
        .header("x-amz-meta-c", "d");
    fixture
        .send_ok(
            public_put
                .header("x-amz-storage-class", "STANDARD_IA")
                .body("hello"),
        )
        .await;
    let rule =
        "<Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule>";
    let lock_configuration = format!(
        "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>{rule}</ObjectLockConfiguration>"
    );
    fixture.put("/locked?object-lock", lock_configuration).await;
    let legal_hold_put = TestRequest::new("PUT", "/locked/retained", ROOT_CREDENTIALS)
        .header("content-md5", "XUFAKrxLKna5cZ2REBfFkg==");
    fixture
        .send_ok(
            legal_hold_put
                .header("x-amz-object-lock-legal-hold", "ON")
                .body("hello"),
        )
        .await;

    let object_paths = ["/locked/public", "/locked/retained"].map(str::to_owned);
    let subresource_paths = [
        "/locked?versions",
        "/locked/public?acl",
        "/locked/public?tagging",
    ];
    fixture
        .encrypt_and_assert_unchanged(
            "locked",
            &object_paths,
            &subresource_paths,
            &EncryptionScope::default(),
        )
        .await;
    assert!(
        fixture
            .get("/locked/public?acl")
            .await
            .text()
            .contains("AllUsers")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn multipart_object_keeps_its_parts_and_its_plaintext_is_released() {
    encrypt_multipart_object(&EncryptionScope::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn object_too_large_for_one_commit_is_staged_and_leaves_no_upload() {
    encrypt_multipart_object(&EncryptionScope {
        single_commit_bytes_max: Some(1),
        ..EncryptionScope::default()
    })
    .await;
}

async fn encrypt_multipart_object(scope: &EncryptionScope) {
    let fixture = EncryptionFixture::start().await;
    let create_response_xml = fixture
        .send_ok(TestRequest::new(
            "POST",
            "/bucket/k?uploads",
            ROOT_CREDENTIALS,
        ))
        .await
        .text();
    let upload_id = create_response_xml
        .split_once("<UploadId>")
        .and_then(|(_, rest)| rest.split_once('<'))
        .unwrap()
        .0;
    let mut parts_xml = String::new();
    // The first part fills exactly one stripe as plaintext, and needs two stripes as ciphertext.
    for (part_number, size) in [(1, 10 << 20), (7, 1000)] {
        let path = format!("/bucket/k?partNumber={part_number}&uploadId={upload_id}");
        let put_response = fixture
            .put(&path, pseudo_random_bytes(part_number, size))
            .await;
        let etag = put_response.headers["etag"].to_str().unwrap();
        parts_xml +=
            &format!("<Part><PartNumber>{part_number}</PartNumber><ETag>{etag}</ETag></Part>");
    }
    let complete_request = TestRequest::new(
        "POST",
        &format!("/bucket/k?uploadId={upload_id}"),
        ROOT_CREDENTIALS,
    );
    fixture
        .send_ok(complete_request.body(format!(
            "<CompleteMultipartUpload>{parts_xml}</CompleteMultipartUpload>"
        )))
        .await;
    let plaintext_stripe_ids = fixture.stripe_ids().await;

    let object_paths = ["/bucket/k", "/bucket/k?partNumber=2"].map(str::to_owned);
    fixture
        .encrypt_and_assert_unchanged(
            "bucket",
            &object_paths,
            &["/bucket?versions", "/bucket?uploads"],
            scope,
        )
        .await;
    let plaintext_release_future = async {
        while !fixture
            .stripe_ids()
            .await
            .is_disjoint(&plaintext_stripe_ids)
        {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(Duration::from_secs(60), plaintext_release_future)
        .await
        .expect("the plaintext stripes must be released");
    assert_eq!(
        fixture.get("/bucket/k?partNumber=2").await.body.unwrap(),
        pseudo_random_bytes(7, 1000)
    );

    fixture
        .send_ok(TestRequest::new("DELETE", "/bucket/k", ROOT_CREDENTIALS))
        .await;
    let full_release_future = async {
        while !fixture.stripe_ids().await.is_empty() {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(Duration::from_secs(60), full_release_future)
        .await
        .expect("the encrypted stripes must be released");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tags_set_during_encryption_are_preserved() {
    let fixture = EncryptionFixture::start().await;
    fixture
        .put("/bucket/k", pseudo_random_bytes(1, 1 << 20))
        .await;
    // Slow down shard writes, so that the tagging request completes while the object is being
    // encrypted. Tagging writes no shards, so it is not delayed.
    fixture.cluster.nodes.keys().for_each(|&node_id| {
        fixture
            .cluster
            .set_flush_delay(node_id, Duration::from_millis(300));
    });
    let tagging_future = async {
        while fixture
            .gateway
            .counters()
            .encrypted_bytes
            .load(Ordering::Relaxed)
            == 0
        {
            sleep(Duration::from_millis(1)).await;
        }
        let tagging_xml =
            "<Tagging><TagSet><Tag><Key>set</Key><Value>meanwhile</Value></Tag></TagSet></Tagging>";
        fixture.put("/bucket/k?tagging", tagging_xml).await;
    };
    let scope = EncryptionScope::default();
    let ((), progress) = tokio::join!(tagging_future, fixture.encrypt("bucket", &scope));
    assert_eq!(progress.encrypted_versions, 1);
    assert!(
        fixture
            .get("/bucket/k?tagging")
            .await
            .text()
            .contains("meanwhile")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reader_opened_before_encryption_still_sees_plaintext_segments() {
    let fixture = EncryptionFixture::start().await;
    let gateway = &fixture.gateway;
    let key = ObjectKey::new("k").unwrap();
    put(gateway, "k", pseudo_random_bytes(1, 300_000))
        .await
        .unwrap();
    let opened_object = gateway.get(&AllowAll, &key, ReadRange::All).await.unwrap();
    // A segment says where in a stripe a range of the object's data is stored. An open reader
    // queries more segments as it advances, and when it resumes after a pause.
    let query_segments = async || {
        let version_command_id = opened_object.manifest.version;
        let range = (0, u64::MAX);
        let make_query = |bucket: &AuthorizedBucket| {
            let query = IndexQuery::Segments {
                bucket: bucket.id,
                key: key.clone(),
                version_command_id,
                range,
            };
            (gateway.metadata().group_of(bucket.id, &key), query)
        };
        gateway.query_group(&AllowAll, make_query).await.unwrap()
    };
    let segments_before = query_segments().await;
    assert!(
        matches!(&segments_before, IndexResponse::Segments(Some(segment_list)) if !segment_list.is_empty())
    );
    assert_eq!(
        fixture
            .encrypt("bucket", &EncryptionScope::default())
            .await
            .encrypted_versions,
        1
    );
    assert_eq!(query_segments().await, segments_before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encrypt_command_for_an_overwritten_version_is_rejected() {
    let fixture = EncryptionFixture::start().await;
    let gateway = &fixture.gateway;
    let key = ObjectKey::new("k").unwrap();
    let overwritten_command_id = put(gateway, "k", Vec::new()).await.unwrap().command_id;
    put(gateway, "k", b"newer".to_vec()).await.unwrap();
    let kind = EncryptionKind::S3;
    let data_key = vec![1];
    let key_id = "default".to_owned();
    let encryption = Encryption {
        kind,
        data_key,
        key_id,
        context: None,
        bucket_key: false,
    };
    let encrypted_copy = EncryptedCopy {
        source_manifest_version: overwritten_command_id,
        encryption,
        extents: Vec::new(),
        stripes: Vec::new(),
    };
    let make_command = |bucket: &AuthorizedBucket, _| IndexCommand::Encrypt {
        bucket: bucket.id,
        key: key.clone(),
        version: VersionRef::Null,
        copy: encrypted_copy.clone(),
    };
    let expected_error = CommitError::Rejected(IndexRejection::PreconditionFailed);
    assert_eq!(
        gateway.commit(&AllowAll, &key, make_command).await,
        Err(expected_error)
    );
    assert_reads_back(gateway, "k", b"newer").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resume_key_advances_only_after_all_versions_of_a_key_are_encrypted() {
    let fixture = EncryptionFixture::start().await;
    fixture.set_versioning("Enabled").await;
    for key in ["a", "b", "b", "c"] {
        fixture.put(&format!("/bucket/{key}"), "hello").await;
    }
    let scope = EncryptionScope {
        start_after: Some("a".into()),
        ..EncryptionScope::default()
    };
    let mut resume_keys = Vec::new();
    let on_progress =
        |progress: &EncryptionProgress, _: &_, _| resume_keys.push(progress.resume_after.clone());
    fixture
        .gateway
        .encrypt_bucket(&root_access_request("bucket"), &scope, on_progress)
        .await
        .unwrap();
    assert_eq!(resume_keys, ["a", "a", "b"].map(|key| Some(key.to_owned())));
    assert!(!fixture.snapshot_get_response("/bucket/a").await.1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn appended_object_is_unchanged_by_merging_and_encryption() {
    let fixture = EncryptionFixture::start().await;
    // The large record makes the object two units, which encryption then stages.
    for (key, first_record_bytes) in [("small", 1), ("large", 64 << 20)] {
        let path = format!("/bucket/{key}");
        let mut data = Vec::new();
        for is_encrypted in [false, true] {
            for seed in 0..20 {
                let size = if data.is_empty() {
                    first_record_bytes
                } else {
                    5000
                };
                let record = pseudo_random_bytes(seed, size);
                let mut request = TestRequest::new("PUT", &path, ROOT_CREDENTIALS)
                    .header("content-length", &size.to_string())
                    .header("x-amz-write-offset-bytes", &data.len().to_string());
                if is_encrypted {
                    request = request.header(SSE_HEADER, "AES256");
                }
                data.extend_from_slice(&record);
                fixture.send_ok(request.body(record)).await;
            }
            let (before, _) = fixture.snapshot_get_response(&path).await;
            let mut merged_count = 0;
            for group_id in fixture.gateway.metadata().index_groups() {
                merged_count += fixture
                    .gateway
                    .merge_group(group_id, Duration::ZERO)
                    .await
                    .unwrap()
                    .written_chunk_count;
            }
            assert_eq!(merged_count, 1);
            let scope = EncryptionScope {
                single_commit_bytes_max: Some(1),
                ..EncryptionScope::default()
            };
            fixture.encrypt("bucket", &scope).await;
            assert_eq!(fixture.snapshot_get_response(&path).await, (before, true));
        }
        assert!(fixture.get(&path).await.body.unwrap() == data);
    }
}
