//! Tests object versioning with the SDK, over RDMA and HTTP, against a real gateway.

use crate::native_cluster::{ClusterFixture, body};
use crate::support::client::TestRequest;
use tenfour_client::native::{
    Client, ClientConfig, Error, From, GetOptions, Headers, ListOptions, Precondition, PutOptions,
    VersionEntry,
};
use tenfour_rdma::Provider;

const BUCKET: &str = "bucket";

async fn read(client: &Client, key: &str, version: &str) -> Result<Vec<u8>, Error> {
    let destination = client.buffer(100).await.unwrap();
    let (buffer, result) = client
        .get_version(BUCKET, key, version, destination, &GetOptions::default())
        .await;
    let result = result?;
    assert_eq!(result.object.version_id(), Some(version));
    Ok(buffer.unwrap()[..result.bytes].to_vec())
}

fn code<T: std::fmt::Debug>(result: Result<T, Error>) -> String {
    result.unwrap_err().code().unwrap_or_default().to_owned()
}

/// Lists all versions in pages of `limit`, as (key, version id, is latest, is delete marker).
async fn list_all_versions(
    client: &Client,
    prefix: &str,
    limit: u64,
) -> Vec<(String, String, bool, bool)> {
    let mut options = ListOptions {
        prefix: prefix.to_owned(),
        most: limit,
        ..ListOptions::default()
    };
    let mut versions = Vec::new();
    loop {
        let page = client.list_versions(BUCKET, &options).await.unwrap();
        assert!(page.entries.len() as u64 <= limit);
        for entry in page.entries {
            let VersionEntry::Version {
                key,
                version,
                is_latest,
                is_marker,
                ..
            } = entry
            else {
                panic!("unexpected common prefix without a delimiter")
            };
            versions.push((key, version, is_latest, is_marker));
        }
        match page.next {
            Some(next) => options.from = From::Token(next),
            None => return versions,
        }
    }
}

async fn assert_versions_kept(client: &Client, prefix: &str) {
    let key = &format!("{prefix}/k");
    let mut ids = Vec::new();
    for text in ["one", "two"] {
        let options = PutOptions::default();
        let (_, id) = client
            .put_version(BUCKET, key, &body(client, text.as_bytes()).await, &options)
            .await
            .unwrap();
        ids.push(id.unwrap());
    }
    for (id, text) in ids.iter().zip(["one", "two"]) {
        assert_eq!(read(client, key, id).await.unwrap(), text.as_bytes());
        let head = client
            .head_version(BUCKET, key, id, &GetOptions::default())
            .await
            .unwrap();
        assert_eq!(
            (head.object.version_id(), head.object.size),
            (Some(id.as_str()), 3)
        );
    }
    let current = client
        .head_object(BUCKET, key, &GetOptions::default())
        .await
        .unwrap();
    assert_eq!(current.object.version_id(), Some(ids[1].as_str()));
    let deleted = client
        .delete_version(BUCKET, key, None, &Precondition::None)
        .await
        .unwrap();
    let marker = deleted.version_id.filter(|_| deleted.is_marker).unwrap();
    assert_eq!(
        code(
            client
                .head_object(BUCKET, key, &GetOptions::default())
                .await
        ),
        "NoSuchKey"
    );
    assert_eq!(code(read(client, key, &marker).await), "MethodNotAllowed");
    assert_eq!(code(read(client, key, "nonsense").await), "InvalidArgument");
    let expected = [
        (&marker, true, true),
        (&ids[1], false, false),
        (&ids[0], false, false),
    ];
    let expected =
        expected.map(|(id, is_latest, is_marker)| (key.clone(), id.clone(), is_latest, is_marker));
    for limit in [1, 2, 1000] {
        assert_eq!(
            list_all_versions(client, &format!("{prefix}/"), limit).await,
            expected,
            "{limit}"
        );
    }
    let removed = client
        .delete_version(BUCKET, key, Some(&marker), &Precondition::None)
        .await
        .unwrap();
    assert_eq!(
        (removed.version_id, removed.is_marker),
        (Some(marker), true)
    );
    client
        .delete_version(BUCKET, key, Some(&ids[1]), &Precondition::None)
        .await
        .unwrap();
    assert_eq!(read(client, key, &ids[0]).await.unwrap(), b"one");
    assert_eq!(code(read(client, key, &ids[1]).await), "NoSuchVersion");
    // The version-unaware calls still work.
    client
        .put_object(
            BUCKET,
            key,
            &body(client, b"three").await,
            &PutOptions::default(),
        )
        .await
        .unwrap();
    client
        .delete_object(BUCKET, key, &Precondition::None)
        .await
        .unwrap();
    assert_eq!(
        list_all_versions(client, &format!("{prefix}/"), 1000)
            .await
            .len(),
        3
    );
}

async fn assert_attributes_kept(client: &Client, key: &str) {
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
        .put_object(BUCKET, key, &body(client, b"tagged").await, &options)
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
    let client = fixture.client(Provider::Tcp).await;
    let stored = client
        .put_version(
            BUCKET,
            "old",
            &body(&client, b"old").await,
            &PutOptions::default(),
        )
        .await;
    assert_eq!(
        stored.unwrap().1,
        None,
        "an unversioned bucket should return no version id"
    );
    let enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    let enable = TestRequest::new("PUT", "/bucket?versioning", ("root", "secret")).body(enabled);
    let response = enable.send(fixture.http).await;
    assert!(response.status.is_success(), "{}", response.text());
    let mut config = ClientConfig::new("root", "secret");
    config.fallback_http = Some(format!("http://{}", fixture.http));
    let http = Client::connect(config).await.unwrap();
    let shm = fixture.client(Provider::Shm).await;
    for client in [&client, &shm, &http] {
        let transport = client.transport().await.unwrap();
        assert_versions_kept(client, &transport).await;
        assert_attributes_kept(client, &format!("tagged-{transport}")).await;
        assert_eq!(read(client, "old", "null").await.unwrap(), b"old");
    }
    drop((client, shm, http));
    fixture.stop().await;
}
