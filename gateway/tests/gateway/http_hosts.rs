//! Tests virtual-hosted-style requests, which put the bucket in the host name. They are served only
//! for subdomains of the configured `domain`. On any other host they must fail, and must never be
//! misread as path-style requests.

use crate::support::client::{
    TestRequest, TestResponse, post_form_request, send_on_new_connection,
};
use crate::support::model::Model;
use crate::support::{ALICE, BOB, ModelServer};
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::Full;
use hyper::{Request, StatusCode};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tenfour_ops::users::ConfigRefresher;
use tenfour_s3::HttpConfig;
use time::{Duration, OffsetDateTime};

/// Sends a request with the given `Host` header.
async fn send_to_host(
    server: &ModelServer,
    host: &str,
    method: &'static str,
    path: &str,
    body: &[u8],
) -> TestResponse {
    let mut request = TestRequest::new(method, path, ALICE)
        .header("host", host)
        .body(body.to_vec());
    if method == "PUT" && body.is_empty() {
        request = request.header("content-length", "0");
    }
    request.send(server.address).await
}

async fn list_bucket_names(server: &ModelServer) -> Vec<String> {
    let listing_xml = TestRequest::new("GET", "/", ALICE)
        .send(server.address)
        .await
        .text();
    let names = listing_xml
        .split("<Name>")
        .skip(1)
        .filter_map(|rest| rest.split_once('<'));
    names.map(|(name, _)| name.to_owned()).collect()
}

fn is_unconfigured_domain_error(response: &TestResponse) -> bool {
    response.status == StatusCode::BAD_REQUEST && response.text().contains("Set `domain = ")
}

async fn start_server_with_buckets() -> ModelServer {
    let server = ModelServer::start().await;
    for bucket_name in ["photos", "report"] {
        let create_response = TestRequest::new("PUT", &format!("/{bucket_name}"), ALICE)
            .send(server.address)
            .await;
        assert_eq!(
            create_response.status,
            StatusCode::OK,
            "{}",
            create_response.text()
        );
    }
    TestRequest::new("PUT", "/photos/k", ALICE)
        .body("x")
        .send(server.address)
        .await;
    server
}

#[tokio::test]
async fn bucket_in_host_is_rejected_without_configured_domain() {
    let server = start_server_with_buckets().await;
    let large_body = vec![7; 5 << 20];
    for host in [
        "photos.store.lan",
        "Photos.store.lan:9000",
        "photos.store.lan.",
    ] {
        for (method, path, body) in [
            ("GET", "/?list-type=2", &b""[..]),
            ("GET", "/?prefix=a", b""),
            ("GET", "/", b""),
            ("GET", "/report", b""),
            ("GET", "/photos/k", b""),
            ("PUT", "/new", b""),
            ("PUT", "/k", b"hello"),
            ("PUT", "/new", &large_body),
            ("PUT", "/report/k", b"hello"),
            (
                "POST",
                "/?delete",
                b"<Delete><Object><Key>k</Key></Object></Delete>",
            ),
            ("POST", "/k?uploads", b""),
            ("DELETE", "/report", b""),
        ] {
            let response = send_to_host(&server, host, method, path, body).await;
            assert!(
                is_unconfigured_domain_error(&response),
                "{host} {method} {path}: {}",
                response.text()
            );
        }
        assert_eq!(
            send_to_host(&server, host, "HEAD", "/k", b"").await.status,
            StatusCode::BAD_REQUEST
        );
        // Unauthenticated requests get an authentication error, not the hint to configure `domain`.
        let unsigned_request = Request::get("/?list-type=2")
            .header("host", host)
            .body(Full::new(Bytes::new()));
        assert_eq!(
            send_on_new_connection(server.address, unsigned_request.unwrap())
                .await
                .code(),
            "AccessDenied"
        );
        let wrong_secret_request =
            TestRequest::new("GET", "/", (ALICE.0, "wrong")).header("host", host);
        assert_eq!(
            wrong_secret_request.send(server.address).await.code(),
            "SignatureDoesNotMatch"
        );
    }
    assert_eq!(list_bucket_names(&server).await, ["photos", "report"]);
    assert_eq!(server.model.object_and_upload_counts(), (1, 0));
    server.stop().await;
}

#[tokio::test]
async fn bucket_in_host_is_recognized_even_if_not_yet_cached() {
    let server = start_server_with_buckets().await;
    // Simulate a bucket created by another gateway.
    server.model.update_config(|config| {
        let mut new_bucket = config.buckets.values().next().unwrap().clone();
        new_bucket.name = tenfour_types::BucketName::new("fresh").unwrap();
        config.buckets.insert(new_bucket.name.clone(), new_bucket);
    });
    let list_response = send_to_host(&server, "fresh.store.lan", "GET", "/?list-type=2", b"").await;
    assert!(
        is_unconfigured_domain_error(&list_response),
        "{}",
        list_response.text()
    );
    server.stop().await;
}

#[tokio::test]
async fn other_hosts_use_path_style() {
    let server = start_server_with_buckets().await;
    for host in [
        "gw1.store.lan:9000",
        "localhost:9000",
        "photos",
        "photos:9000",
        "127.0.0.1",
        "[::1]:9000",
    ] {
        assert_eq!(
            send_to_host(&server, host, "GET", "/photos/k", b"")
                .await
                .text(),
            "x",
            "{host}"
        );
        let listing_xml = send_to_host(&server, host, "GET", "/photos?list-type=2", b"")
            .await
            .text();
        assert!(
            listing_xml.contains("<Key>k</Key>"),
            "{host}: {listing_xml}"
        );
        assert!(
            send_to_host(&server, host, "GET", "/", b"")
                .await
                .text()
                .contains("<Name>report</Name>"),
            "{host}"
        );
        assert_eq!(
            send_to_host(&server, host, "PUT", "/made-here", b"")
                .await
                .status,
            StatusCode::OK,
            "{host}"
        );
        assert_eq!(
            send_to_host(&server, host, "DELETE", "/made-here", b"")
                .await
                .status,
            StatusCode::NO_CONTENT
        );
    }
    // A virtual-hosted-style listing of a missing bucket must fail. If the gateway misread it as
    // ListBuckets, the client would conclude from the response that the bucket is empty.
    let list_response = send_to_host(&server, "typo.store.lan", "GET", "/?list-type=2", b"").await;
    assert_eq!(
        list_response.code(),
        "InvalidRequest",
        "{}",
        list_response.text()
    );
    assert!(
        list_response.text().contains("`domain`"),
        "{}",
        list_response.text()
    );
    server.stop().await;
}

#[tokio::test]
async fn sigv2_request_with_bucket_in_host_gets_virtual_host_error() {
    let server = start_server_with_buckets().await;
    let expires_at_s = OffsetDateTime::now_utc().unix_timestamp() + 60;
    let signing_key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, ALICE.1.as_bytes());
    let signature = hmac::sign(
        &signing_key,
        format!("GET\n\n\n{expires_at_s}\n/photos/k").as_bytes(),
    );
    let base64_signature = STANDARD.encode(signature);
    let url_encoded_signature = base64_signature
        .replace('+', "%2B")
        .replace('/', "%2F")
        .replace('=', "%3D");
    let presigned_request = |url_encoded_signature: &str| {
        let uri = format!(
            "/k?AWSAccessKeyId={}&Expires={expires_at_s}&Signature={url_encoded_signature}",
            ALICE.0
        );
        Request::get(uri)
            .header("host", "photos.store.lan")
            .body(Full::new(Bytes::new()))
            .unwrap()
    };
    let error_response =
        send_on_new_connection(server.address, presigned_request(&url_encoded_signature)).await;
    assert!(
        is_unconfigured_domain_error(&error_response),
        "{}",
        error_response.text()
    );
    assert_eq!(
        send_on_new_connection(server.address, presigned_request("AAAA"))
            .await
            .code(),
        "SignatureDoesNotMatch"
    );
    let now = OffsetDateTime::now_utc();
    let mut form_request = post_form_request("/", ALICE, now, now + Duration::HOUR);
    form_request
        .headers_mut()
        .insert("host", "photos.store.lan".parse().unwrap());
    let error_response = send_on_new_connection(server.address, form_request).await;
    assert!(
        is_unconfigured_domain_error(&error_response),
        "{}",
        error_response.text()
    );
    server.stop().await;
}

#[tokio::test]
async fn bucket_is_taken_from_subdomain() {
    let model = Model::default();
    model.add_user(ALICE.0, ALICE.1, false);
    model.add_user(BOB.0, BOB.1, false);
    let base_domain = Some(" S3.Example.com. ".to_owned());
    let server = ModelServer::start_with_model(
        model,
        HttpConfig {
            domain: base_domain,
            ..HttpConfig::default()
        },
    )
    .await;
    let bucket_host = "photos.s3.example.com";
    assert_eq!(
        send_to_host(&server, bucket_host, "PUT", "/", b"")
            .await
            .status,
        StatusCode::OK
    );
    for host in [
        bucket_host,
        "photos.s3.example.com:9000",
        "PHOTOS.S3.EXAMPLE.COM.",
        "photos.s3.example.com.:80",
    ] {
        assert_eq!(
            send_to_host(&server, host, "PUT", "/k", b"x").await.status,
            StatusCode::OK,
            "{host}"
        );
        let listing_xml = send_to_host(&server, host, "GET", "/?list-type=2", b"")
            .await
            .text();
        assert!(
            listing_xml.contains("<Key>k</Key>"),
            "{host}: {listing_xml}"
        );
        assert_eq!(
            send_to_host(&server, host, "DELETE", "/k", b"")
                .await
                .status,
            StatusCode::NO_CONTENT,
            "{host}"
        );
    }
    // curl's default content type is the one that IAM calls use. An S3 request with that type must
    // not be mistaken for an IAM call.
    send_to_host(&server, bucket_host, "PUT", "/k", b"x").await;
    let delete_request = TestRequest::new("POST", "/?delete", ALICE).header("host", bucket_host);
    let delete_request = delete_request.header("content-type", "application/x-www-form-urlencoded");
    let delete_response = delete_request
        .body("<Delete><Object><Key>k</Key></Object></Delete>")
        .send(server.address)
        .await;
    assert!(
        delete_response.text().contains("<Deleted><Key>k</Key>"),
        "{}",
        delete_response.text()
    );
    // Hosts outside the domain are treated as if no domain were configured.
    let other_domain_response =
        send_to_host(&server, "photos.store.lan", "GET", "/?list-type=2", b"").await;
    assert!(
        is_unconfigured_domain_error(&other_domain_response),
        "{}",
        other_domain_response.text()
    );
    let missing_bucket_response =
        send_to_host(&server, "typo.s3.example.com", "GET", "/?list-type=2", b"").await;
    assert_eq!(missing_bucket_response.code(), "NoSuchBucket");
    // Virtual-hosted-style object requests must not trigger a configuration refresh. Make the mock
    // backend fail every refresh, and check that the requests still succeed.
    server.model.is_metadata_down.store(true, Ordering::Relaxed);
    assert_eq!(
        send_to_host(&server, bucket_host, "PUT", "/photo.jpg", b"x")
            .await
            .status,
        StatusCode::OK
    );
    assert_eq!(
        send_to_host(&server, bucket_host, "DELETE", "/photo.jpg", b"")
            .await
            .status,
        StatusCode::NO_CONTENT
    );
    server
        .model
        .is_metadata_down
        .store(false, Ordering::Relaxed);
    // With a configured domain, a bucket named `s3.example` does not make `s3.example.com` look
    // like a virtual-hosted-style host name.
    let create_response = send_to_host(&server, "s3.example.com", "PUT", "/s3.example", b"").await;
    assert_eq!(
        create_response.status,
        StatusCode::OK,
        "{}",
        create_response.text()
    );
    let bucket_listing = send_to_host(&server, "s3.example.com", "GET", "/", b"")
        .await
        .text();
    assert!(
        bucket_listing.contains("<Name>s3.example</Name>"),
        "{bucket_listing}"
    );
    server.stop().await;
}

#[tokio::test]
async fn bucket_named_like_gateway_host_can_be_deleted_but_not_created_through_that_host() {
    let server = start_server_with_buckets().await;
    let gateway_host = "gw1.store.lan";
    for (host, path) in [
        (gateway_host, "/gw1"),
        ("GW1.Store.lan:9000", "/gw1"),
        ("s3.store.lan", "/s3.store"),
    ] {
        let create_response = send_to_host(&server, host, "PUT", path, b"").await;
        assert!(
            create_response.text().contains("`domain = ")
                && create_response.code() == "InvalidRequest",
            "{}",
            create_response.text()
        );
    }
    assert_eq!(
        send_to_host(&server, gateway_host, "PUT", "/store", b"")
            .await
            .status,
        StatusCode::OK
    );
    // Creating the bucket `gw1` through `gw1.store.lan` was rejected above, because that host would
    // then look like a virtual-hosted-style name. The bucket can still be created through another
    // of the gateway's host names.
    assert_eq!(
        send_to_host(&server, "localhost:9000", "PUT", "/gw1", b"")
            .await
            .status,
        StatusCode::OK
    );
    for (method, path) in [("GET", "/"), ("DELETE", "/store"), ("DELETE", "/gw1/k")] {
        assert!(
            is_unconfigured_domain_error(
                &send_to_host(&server, gateway_host, method, path, b"").await
            ),
            "{method} {path}"
        );
    }
    assert_eq!(
        send_to_host(&server, gateway_host, "DELETE", "/gw1?uploadId=a", b"")
            .await
            .code(),
        "NotImplemented"
    );
    assert_eq!(
        send_to_host(&server, gateway_host, "DELETE", "/gw1", b"")
            .await
            .status,
        StatusCode::NO_CONTENT
    );
    assert_eq!(
        send_to_host(&server, gateway_host, "GET", "/", b"")
            .await
            .status,
        StatusCode::OK
    );
    server.stop().await;
}

#[tokio::test]
async fn concurrent_callers_share_one_failed_config_refresh() {
    let model = Model::default();
    model.is_metadata_down.store(true, Ordering::Relaxed);
    let refresher = ConfigRefresher::new(Arc::new(model.clone()));
    let refresh_results = futures::future::join_all((0..20).map(|_| refresher.refresh())).await;
    assert!(refresh_results.iter().all(Result::is_err));
    assert_eq!(model.refresh_count.load(Ordering::Relaxed), 1);
    model.is_metadata_down.store(false, Ordering::Relaxed);
    assert!(refresher.refresh().await.is_ok());
}
