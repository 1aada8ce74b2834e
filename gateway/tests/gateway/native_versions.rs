//! Tests object versioning with the native client, over RDMA and HTTP, against a real gateway.

use crate::native_cluster::{ClusterFixture, buffer_from_bytes};
use crate::support::client::TestRequest;
use tenfour_client::native::{
    Client, ClientConfig, Error, From, GetOptions, Headers, ListOptions, Precondition, PutOptions,
    VersionEntry,
};
use tenfour_rdma::Provider;

const BUCKET: &str = "bucket";

async fn read_version(client: &Client, key: &str, version_id: &str) -> Result<Vec<u8>, Error> {
    let destination_buffer = client.buffer(100).await.unwrap();
    let (buffer, result) = client
        .get_version(
            BUCKET,
            key,
            version_id,
            destination_buffer,
            &GetOptions::default(),
        )
        .await;
    let result = result?;
    assert_eq!(result.object.version_id(), Some(version_id));
    Ok(buffer.unwrap()[..result.bytes].to_vec())
}

fn error_code<T: std::fmt::Debug>(result: Result<T, Error>) -> String {
    result.unwrap_err().code().unwrap_or_default().to_owned()
}

/// Lists all versions under `prefix`, in pages of `page_size`. Each tuple holds the key, the
/// version id, whether the version is the latest, and whether it is a delete marker.
async fn list_all_version_pages(
    client: &Client,
    prefix: &str,
    page_size: u64,
) -> Vec<(String, String, bool, bool)> {
    let mut options = ListOptions {
        prefix: prefix.to_owned(),
        most: page_size,
        ..ListOptions::default()
    };
    let mut versions = Vec::new();
    loop {
        let page = client.list_versions(BUCKET, &options).await.unwrap();
        assert!(page.entries.len() as u64 <= page_size);
        for entry in page.entries {
            let VersionEntry::Version {
                key,
                version,
                is_latest,
                is_marker: is_delete_marker,
                ..
            } = entry
            else {
                panic!(
                    "ListObjectVersions returned a common prefix, although no delimiter was given"
                )
            };
            versions.push((key, version, is_latest, is_delete_marker));
        }
        match page.next {
            Some(continuation_token) => options.from = From::Token(continuation_token),
            None => return versions,
        }
    }
}

async fn assert_versioning_works(client: &Client, prefix: &str) {
    let key = &format!("{prefix}/k");
    let mut version_ids = Vec::new();
    for body_text in ["one", "two"] {
        let options = PutOptions::default();
        let (_, version_id) = client
            .put_version(
                BUCKET,
                key,
                &buffer_from_bytes(client, body_text.as_bytes()).await,
                &options,
            )
            .await
            .unwrap();
        version_ids.push(version_id.unwrap());
    }
    for (version_id, body_text) in version_ids.iter().zip(["one", "two"]) {
        assert_eq!(
            read_version(client, key, version_id).await.unwrap(),
            body_text.as_bytes()
        );
        let head_output = client
            .head_version(BUCKET, key, version_id, &GetOptions::default())
            .await
            .unwrap();
        assert_eq!(
            (head_output.object.version_id(), head_output.object.size),
            (Some(version_id.as_str()), 3)
        );
    }
    let current_head = client
        .head_object(BUCKET, key, &GetOptions::default())
        .await
        .unwrap();
    assert_eq!(
        current_head.object.version_id(),
        Some(version_ids[1].as_str())
    );
    let delete_output = client
        .delete_version(BUCKET, key, None, &Precondition::None)
        .await
        .unwrap();
    let delete_marker_id = delete_output
        .version_id
        .filter(|_| delete_output.is_marker)
        .unwrap();
    assert_eq!(
        error_code(
            client
                .head_object(BUCKET, key, &GetOptions::default())
                .await
        ),
        "NoSuchKey"
    );
    assert_eq!(
        error_code(read_version(client, key, &delete_marker_id).await),
        "MethodNotAllowed"
    );
    assert_eq!(
        error_code(read_version(client, key, "nonsense").await),
        "InvalidArgument"
    );
    let expected_versions = [
        (&delete_marker_id, true, true),
        (&version_ids[1], false, false),
        (&version_ids[0], false, false),
    ];
    let expected_versions = expected_versions.map(|(version_id, is_latest, is_delete_marker)| {
        (key.clone(), version_id.clone(), is_latest, is_delete_marker)
    });
    for page_size in [1, 2, 1000] {
        assert_eq!(
            list_all_version_pages(client, &format!("{prefix}/"), page_size).await,
            expected_versions,
            "{page_size}"
        );
    }
    let marker_removal_output = client
        .delete_version(BUCKET, key, Some(&delete_marker_id), &Precondition::None)
        .await
        .unwrap();
    assert_eq!(
        (
            marker_removal_output.version_id,
            marker_removal_output.is_marker
        ),
        (Some(delete_marker_id), true)
    );
    client
        .delete_version(BUCKET, key, Some(&version_ids[1]), &Precondition::None)
        .await
        .unwrap();
    assert_eq!(
        read_version(client, key, &version_ids[0]).await.unwrap(),
        b"one"
    );
    assert_eq!(
        error_code(read_version(client, key, &version_ids[1]).await),
        "NoSuchVersion"
    );
    // `put_object` and `delete_object`, which take no version id, also work on a versioned bucket.
    client
        .put_object(
            BUCKET,
            key,
            &buffer_from_bytes(client, b"three").await,
            &PutOptions::default(),
        )
        .await
        .unwrap();
    client
        .delete_object(BUCKET, key, &Precondition::None)
        .await
        .unwrap();
    assert_eq!(
        list_all_version_pages(client, &format!("{prefix}/"), 1000)
            .await
            .len(),
        3
    );
}

async fn assert_attributes_round_trip(client: &Client, key: &str) {
    let headers_sent = [
        ("x-amz-tagging", "a=1&b=2"),
        ("x-amz-storage-class", "STANDARD_IA"),
        ("content-type", "a/b"),
    ];
    let headers = Headers(
        headers_sent
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .to_vec(),
    );
    let options = PutOptions {
        headers,
        ..PutOptions::default()
    };
    client
        .put_object(
            BUCKET,
            key,
            &buffer_from_bytes(client, b"tagged").await,
            &options,
        )
        .await
        .unwrap();
    let headers_received = client
        .head_object(BUCKET, key, &GetOptions::default())
        .await
        .unwrap()
        .object
        .headers;
    assert_eq!(
        ["x-amz-tagging-count", "x-amz-storage-class", "content-type"]
            .map(|name| headers_received.get(name)),
        [Some("2"), Some("STANDARD_IA"), Some("a/b")]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn versions_are_written_read_listed_and_removed() {
    let fixture = ClusterFixture::start().await;
    let tcp_client = fixture.connect_client(Provider::Tcp).await;
    let unversioned_put_result = tcp_client
        .put_version(
            BUCKET,
            "old",
            &buffer_from_bytes(&tcp_client, b"old").await,
            &PutOptions::default(),
        )
        .await;
    assert_eq!(
        unversioned_put_result.unwrap().1,
        None,
        "an unversioned bucket should return no version id"
    );
    let versioning_xml =
        "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    let enable_request =
        TestRequest::new("PUT", "/bucket?versioning", ("root", "secret")).body(versioning_xml);
    let response = enable_request.send(fixture.http_address).await;
    assert!(response.status.is_success(), "{}", response.text());
    let mut config = ClientConfig::new("root", "secret");
    config.fallback_http = Some(format!("http://{}", fixture.http_address));
    let http_client = Client::connect(config).await.unwrap();
    let shm_client = fixture.connect_client(Provider::Shm).await;
    for client in [&tcp_client, &shm_client, &http_client] {
        let transport = client.transport().await.unwrap();
        assert_versioning_works(client, &transport).await;
        assert_attributes_round_trip(client, &format!("tagged-{transport}")).await;
        assert_eq!(read_version(client, "old", "null").await.unwrap(), b"old");
    }
    drop((tcp_client, shm_client, http_client));
    fixture.stop().await;
}
