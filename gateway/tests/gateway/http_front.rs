//! Tests the HTTP front end against the in-memory `Model` backend, with requests that the tests
//! sign themselves. Covers invalid requests, misbehaving clients and unreadable objects.

use crate::support::client::{TestRequest, post_form_request, send_on_new_connection};
use crate::support::model::{COMPLETES_BEFORE_ABORT_SUFFIX, Model, READ_FAILS_SUFFIX};
use crate::support::{ALICE, BOB, ModelServer};
use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use bytes::Bytes;
use http_body_util::Full;
use hyper::{Request, StatusCode};
use std::process::{Command, Output};
use std::time::Duration;
use tenfour_s3::{HEALTH_PATH, HttpConfig};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

async fn start_server_with_bucket() -> ModelServer {
    let server = ModelServer::start().await;
    let create_response = TestRequest::new("PUT", "/photos", ALICE)
        .send(server.address)
        .await;
    assert_eq!(
        create_response.status,
        StatusCode::OK,
        "{}",
        create_response.text()
    );
    server
}

#[tokio::test]
async fn only_health_endpoint_is_served_anonymously() {
    let server = start_server_with_bucket().await;
    let unsigned_request = |uri: &str| {
        Request::get(uri)
            .header("host", "x")
            .body(Full::new(Bytes::new()))
            .unwrap()
    };
    let health_response =
        send_on_new_connection(server.address, unsigned_request(HEALTH_PATH)).await;
    assert_eq!(
        (health_response.status, health_response.text().as_str()),
        (StatusCode::OK, "ok\n")
    );
    for path in ["/", "/photos", "/photos/k", "/-/other"] {
        let error_response = send_on_new_connection(server.address, unsigned_request(path)).await;
        assert_eq!(
            (error_response.status, error_response.code().as_str()),
            (StatusCode::FORBIDDEN, "AccessDenied"),
            "{path}"
        );
        assert_eq!(error_response.headers["x-amz-request-id"].len(), 16);
    }
    server.stop().await;
}

#[tokio::test]
async fn objects_round_trip_with_their_headers() {
    let server = start_server_with_bucket().await;
    let put_request = TestRequest::new("PUT", "/photos/a/b", ALICE)
        .header("x-amz-meta-of", "me")
        .body("hello world");
    let put_response = put_request.send(server.address).await;
    assert_eq!(
        put_response.status,
        StatusCode::OK,
        "{}",
        put_response.text()
    );
    assert_eq!(
        put_response.headers["etag"],
        "\"5eb63bbbe01eeed093cb22bb8f5acdc3\""
    );
    assert!(
        put_response
            .headers
            .contains_key("x-amz-checksum-crc64nvme")
    );
    let get_response = TestRequest::new("GET", "/photos/a/b", ALICE)
        .send(server.address)
        .await;
    assert_eq!(
        (
            get_response.text().as_str(),
            &get_response.headers["x-amz-meta-of"]
        ),
        ("hello world", &"me".parse().unwrap())
    );
    let range_response = TestRequest::new("GET", "/photos/a/b", ALICE)
        .header("range", "bytes=6-")
        .send(server.address)
        .await;
    assert_eq!(
        (range_response.status, range_response.text().as_str()),
        (StatusCode::PARTIAL_CONTENT, "world")
    );
    assert_eq!(range_response.headers["content-range"], "bytes 6-10/11");
    let conditional_request = TestRequest::new("GET", "/photos/a/b", ALICE)
        .header("if-none-match", "\"5eb63bbbe01eeed093cb22bb8f5acdc3\"");
    let conditional_response = conditional_request.send(server.address).await;
    assert_eq!(
        (
            conditional_response.status,
            conditional_response.text().as_str()
        ),
        (StatusCode::NOT_MODIFIED, "")
    );
    assert_eq!(
        conditional_response.headers["etag"],
        "\"5eb63bbbe01eeed093cb22bb8f5acdc3\""
    );
    server.stop().await;
}

#[tokio::test]
async fn invalid_range_is_ignored() {
    let server = start_server_with_bucket().await;
    TestRequest::new("PUT", "/photos/k", ALICE)
        .body("hello world")
        .send(server.address)
        .await;
    for range in [
        "bytes=5-2",
        "bytes=0-1,4-5",
        "bytes=a-b",
        "lines=1-2",
        "bytes",
    ] {
        for method in ["GET", "HEAD"] {
            let request = TestRequest::new(method, "/photos/k?response-content-type=a%2Fb", ALICE);
            let signed_range_response = request
                .clone()
                .header("range", range)
                .send(server.address)
                .await;
            let unsigned_range_response = request
                .unsigned_header("range", range)
                .send(server.address)
                .await;
            for response in [signed_range_response, unsigned_range_response] {
                assert_eq!(
                    response.status,
                    StatusCode::OK,
                    "{method} {range} {}",
                    response.text()
                );
                assert_eq!(response.headers["content-length"], "11");
                assert_eq!(response.headers["content-type"], "a/b", "{method}");
                assert_eq!(
                    response.text(),
                    if method == "GET" { "hello world" } else { "" }
                );
            }
        }
        // An invalid range bypasses neither the signature check nor authorization.
        let wrong_secret_request =
            TestRequest::new("GET", "/photos/k", (ALICE.0, "wrong")).header("range", range);
        let error_response = wrong_secret_request.send(server.address).await;
        assert_eq!(error_response.code(), "SignatureDoesNotMatch");
        assert!(
            error_response
                .text()
                .contains("<Message>The request signature"),
            "{}",
            error_response.text()
        );
        let other_user_response = TestRequest::new("GET", "/photos/k", BOB)
            .header("range", range)
            .send(server.address)
            .await;
        assert_eq!(
            (
                other_user_response.status,
                other_user_response.code().as_str()
            ),
            (StatusCode::FORBIDDEN, "AccessDenied")
        );
        let missing_key_response = TestRequest::new("GET", "/photos/none", ALICE)
            .header("range", range)
            .send(server.address)
            .await;
        assert_eq!(
            (
                missing_key_response.status,
                missing_key_response.code().as_str()
            ),
            (StatusCode::NOT_FOUND, "NoSuchKey")
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn conditions_are_evaluated_before_range() {
    let server = start_server_with_bucket().await;
    let etag = "\"5eb63bbbe01eeed093cb22bb8f5acdc3\"";
    let put_response = TestRequest::new("PUT", "/photos/k", ALICE)
        .body("hello world")
        .send(server.address)
        .await;
    assert_eq!(put_response.headers["etag"], etag);
    let etag_list = format!("\"{}\", {etag}", "0".repeat(32));
    for method in ["GET", "HEAD"] {
        let status_with_headers = |headers: &[(&str, &str)]| {
            let base_request = TestRequest::new(method, "/photos/k", ALICE);
            let request = headers.iter().fold(base_request, |request, (name, value)| {
                request.header(name, value)
            });
            let address = server.address;
            async move { request.send(address).await.status.as_u16() }
        };
        assert_eq!(status_with_headers(&[("range", "bytes=99-")]).await, 416);
        assert_eq!(
            status_with_headers(&[("range", "bytes=99-"), ("if-none-match", etag)]).await,
            304
        );
        assert_eq!(
            status_with_headers(&[("range", "bytes=99-"), ("if-match", "\"a\"")]).await,
            412
        );
        assert_eq!(
            status_with_headers(&[("range", "bytes=0-1"), ("if-none-match", &etag_list)]).await,
            304
        );
        assert_eq!(
            status_with_headers(&[("range", "bytes=0-1"), ("if-match", &etag_list)]).await,
            206
        );
        assert_eq!(
            status_with_headers(&[("range", "bytes=0-1"), ("if-range", etag)]).await,
            206
        );
        assert_eq!(
            status_with_headers(&[("range", "bytes=99-"), ("if-range", etag)]).await,
            416
        );
        for if_range in [
            "\"a\"",
            &format!("W/{etag}"),
            "Sun, 06 Nov 1994 08:49:37 GMT",
            "rubbish",
        ] {
            assert_eq!(
                status_with_headers(&[("range", "bytes=0-1"), ("if-range", if_range)]).await,
                200,
                "{if_range}"
            );
            assert_eq!(
                status_with_headers(&[("range", "bytes=99-"), ("if-range", if_range)]).await,
                200,
                "{if_range}"
            );
        }
    }
    let last_modified = fetch_last_modified(&server).await;
    let request = TestRequest::new("GET", "/photos/k", ALICE)
        .header("range", "bytes=6-")
        .header("if-range", &last_modified);
    assert_eq!(request.send(server.address).await.text(), "world");
    let part_response = TestRequest::new("GET", "/photos/k?partNumber=1", ALICE)
        .send(server.address)
        .await;
    assert_eq!(
        (part_response.status, part_response.text().as_str()),
        (StatusCode::PARTIAL_CONTENT, "hello world")
    );
    assert_eq!(part_response.headers["content-range"], "bytes 0-10/11");
    server.stop().await;
}

async fn fetch_last_modified(server: &ModelServer) -> String {
    let head_response = TestRequest::new("HEAD", "/photos/k", ALICE)
        .send(server.address)
        .await;
    head_response.headers["last-modified"]
        .to_str()
        .unwrap()
        .to_owned()
}

#[tokio::test]
async fn copy_honours_destination_conditions() {
    let server = start_server_with_bucket().await;
    TestRequest::new("PUT", "/photos/a", ALICE)
        .body("a")
        .send(server.address)
        .await;
    let put_response = TestRequest::new("PUT", "/photos/b", ALICE)
        .body("b")
        .send(server.address)
        .await;
    let etag = put_response.headers["etag"].to_str().unwrap().to_owned();
    let copy_status = |destination_path: &str, header_name: &str, value: &str| {
        let request = TestRequest::new("PUT", destination_path, ALICE)
            .header("x-amz-copy-source", "/photos/a")
            .header(header_name, value);
        let address = server.address;
        async move { request.send(address).await.status.as_u16() }
    };
    assert_eq!(copy_status("/photos/b", "if-none-match", "*").await, 412);
    assert_eq!(copy_status("/photos/b", "if-match", "\"a\"").await, 412);
    assert_eq!(copy_status("/photos/b", "if-none-match", &etag).await, 501);
    assert_eq!(copy_status("/photos/b", "if-none-match", "\"").await, 400);
    assert_eq!(
        TestRequest::new("GET", "/photos/b", ALICE)
            .send(server.address)
            .await
            .text(),
        "b"
    );
    assert_eq!(copy_status("/photos/b", "if-match", &etag).await, 200);
    assert_eq!(copy_status("/photos/c", "if-none-match", "*").await, 200);
    assert_eq!(
        TestRequest::new("GET", "/photos/b", ALICE)
            .send(server.address)
            .await
            .text(),
        "a"
    );
    server.stop().await;
}

#[tokio::test]
async fn bucket_delete_stops_aborting_uploads_once_one_completes() {
    const UPLOAD_COUNT: usize = 200;
    let server = start_server_with_bucket().await;
    let other_keys = (1..UPLOAD_COUNT).map(|number| format!("k{number}"));
    for key in other_keys.chain([format!("a{COMPLETES_BEFORE_ABORT_SUFFIX}")]) {
        TestRequest::new("POST", &format!("/photos/{key}?uploads"), ALICE)
            .send(server.address)
            .await;
    }
    assert_eq!(server.model.object_and_upload_counts(), (0, UPLOAD_COUNT));
    let error_response = TestRequest::new("DELETE", "/photos", ALICE)
        .send(server.address)
        .await;
    assert_eq!(error_response.code(), "BucketNotEmpty");
    let (object_count, upload_count) = server.model.object_and_upload_counts();
    assert!(
        object_count == 1 && upload_count > UPLOAD_COUNT / 2,
        "expected one object and most uploads to remain; {upload_count} uploads remain"
    );
    TestRequest::new(
        "DELETE",
        &format!("/photos/a{COMPLETES_BEFORE_ABORT_SUFFIX}"),
        ALICE,
    )
    .send(server.address)
    .await;
    let delete_response = TestRequest::new("DELETE", "/photos", ALICE)
        .send(server.address)
        .await;
    assert_eq!(
        delete_response.status,
        StatusCode::NO_CONTENT,
        "{}",
        delete_response.text()
    );
    assert_eq!(server.model.object_and_upload_counts(), (0, 0));
    server.stop().await;
}

#[tokio::test]
async fn upload_listing_does_not_loop_on_highest_unicode_key() {
    let server = start_server_with_bucket().await;
    // To skip the common prefix `a/`, the listing resumes after a synthetic key that should sort
    // after every key with that prefix. The third key here ends in two U+10FFFF characters, so it
    // sorts after even that synthetic key. The listing must still terminate.
    for key in ["a/1", "a/2", "a/%F4%8F%BF%BF%F4%8F%BF%BF", "b", "c/1"] {
        let create_response = TestRequest::new("POST", &format!("/photos/{key}?uploads"), ALICE)
            .send(server.address)
            .await;
        assert_eq!(
            create_response.status,
            StatusCode::OK,
            "{}",
            create_response.text()
        );
    }
    let list_uploads = async |extra_query: &str| {
        let request = TestRequest::new(
            "GET",
            &format!("/photos?uploads&delimiter=%2F{extra_query}"),
            ALICE,
        );
        timeout(Duration::from_secs(5), request.send(server.address))
            .await
            .expect("the listing should finish in time")
            .text()
    };
    let full_listing = list_uploads("").await;
    let count_prefixes_and_uploads = |listing_xml: &str| {
        (
            listing_xml.matches("<Prefix>").count(),
            listing_xml.matches("<Upload>").count(),
        )
    };
    assert_eq!(
        count_prefixes_and_uploads(&full_listing),
        (2, 1),
        "{full_listing}"
    );
    let first_page = list_uploads("&max-uploads=1").await;
    assert_eq!(
        count_prefixes_and_uploads(&first_page),
        (1, 0),
        "{first_page}"
    );
    assert!(
        first_page.contains("<NextKeyMarker>a/</NextKeyMarker>"),
        "{first_page}"
    );
    for key_marker in ["a%2F", "a%2F1"] {
        let last_page = list_uploads(&format!("&key-marker={key_marker}")).await;
        assert_eq!(
            count_prefixes_and_uploads(&last_page),
            (1, 1),
            "{last_page}"
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn delete_supports_size_and_time_conditions() {
    let server = start_server_with_bucket().await;
    TestRequest::new("PUT", "/photos/k", ALICE)
        .body("x")
        .send(server.address)
        .await;
    for condition in [
        "<Size>7</Size>",
        "<LastModifiedTime>Sun, 06 Nov 1994 08:49:37 GMT</LastModifiedTime>",
    ] {
        let body = format!("<Delete><Object><Key>k</Key>{condition}</Object></Delete>");
        let response = TestRequest::new("POST", "/photos?delete", ALICE)
            .body(body)
            .send(server.address)
            .await;
        assert!(
            response.text().contains("PreconditionFailed"),
            "{}",
            response.text()
        );
    }
    let conditional_delete = |size: &str| {
        TestRequest::new("DELETE", "/photos/k", ALICE).header("x-amz-if-match-size", size)
    };
    assert_eq!(
        conditional_delete("7").send(server.address).await.code(),
        "PreconditionFailed"
    );
    assert_eq!(server.model.object_and_upload_counts(), (1, 0));
    assert_eq!(
        conditional_delete("1").send(server.address).await.status,
        StatusCode::NO_CONTENT
    );
    assert_eq!(server.model.object_and_upload_counts(), (0, 0));
    server.stop().await;
}

#[tokio::test]
async fn unknown_subresource_is_rejected() {
    let server = start_server_with_bucket().await;
    TestRequest::new("PUT", "/photos/k", ALICE)
        .body("x")
        .send(server.address)
        .await;
    TestRequest::new("PUT", "/empty", ALICE)
        .send(server.address)
        .await;
    for (method, path) in [
        ("DELETE", "/photos/k?annotation&annotationName=n"),
        ("PUT", "/photos/k?annotation&annotationName=n"),
        ("PUT", "/photos/k?taggin"),
        ("GET", "/photos/k?annotation&annotationName=n"),
        ("DELETE", "/empty?metadataConfiguration"),
        ("PUT", "/new?abac"),
        ("GET", "/photos?metadataConfiguration"),
    ] {
        let body = if method == "PUT" { "y" } else { "" };
        let error_response = TestRequest::new(method, path, ALICE)
            .body(body)
            .send(server.address)
            .await;
        assert_eq!(
            (error_response.status, error_response.code().as_str()),
            (StatusCode::NOT_IMPLEMENTED, "NotImplemented"),
            "{method} {path}"
        );
    }
    let request_status = |method, path: &str| {
        let request = TestRequest::new(method, path, ALICE);
        let address = server.address;
        async move { request.send(address).await.status.as_u16() }
    };
    assert_eq!(
        TestRequest::new("GET", "/photos/k", ALICE)
            .send(server.address)
            .await
            .text(),
        "x"
    );
    assert_eq!(
        (
            request_status("HEAD", "/empty").await,
            request_status("HEAD", "/new").await
        ),
        (200, 404)
    );
    assert_eq!(
        request_status("DELETE", "/photos/k?versionId=null&x-id=DeleteObject").await,
        204
    );
    assert_eq!(server.model.object_and_upload_counts(), (0, 0));
    server.stop().await;
}

#[tokio::test]
async fn oversized_part_list_is_rejected() {
    let server = start_server_with_bucket().await;
    let part_list_xml = format!(
        "<CompleteMultipartUpload>{}</CompleteMultipartUpload>",
        "<Part/>".repeat(500_000)
    );
    let error_response = TestRequest::new("POST", "/photos/k?uploadId=u", ALICE)
        .body(part_list_xml)
        .send(server.address)
        .await;
    assert!(
        error_response.text().contains("too many XML elements"),
        "{}",
        error_response.text()
    );
    server.stop().await;
}

#[tokio::test]
async fn complete_upload_accepts_checksum_with_part_count_suffix() {
    let server = start_server_with_bucket().await;
    let create_upload_request = TestRequest::new("POST", "/photos/k?uploads", ALICE)
        .header("x-amz-checksum-algorithm", "SHA256");
    let create_response_body = create_upload_request.send(server.address).await.text();
    let upload_id = create_response_body
        .split_once("<UploadId>")
        .unwrap()
        .1
        .split_once("</UploadId>")
        .unwrap()
        .0;
    let part_request = TestRequest::new(
        "PUT",
        &format!("/photos/k?partNumber=1&uploadId={upload_id}"),
        ALICE,
    )
    .body("hello");
    let etag = part_request.send(server.address).await.headers["etag"]
        .to_str()
        .unwrap()
        .to_owned();
    let part_list_xml = format!(
        "<CompleteMultipartUpload><Part><ETag>{etag}</ETag><PartNumber>1</PartNumber></Part></CompleteMultipartUpload>"
    );
    let complete_upload = |claimed_part_data: &[u8]| {
        let checksum = base64::engine::general_purpose::STANDARD
            .encode(digest(&SHA256, digest(&SHA256, claimed_part_data).as_ref()));
        let request = TestRequest::new("POST", &format!("/photos/k?uploadId={upload_id}"), ALICE)
            .body(part_list_xml.clone());
        let request = request.header("x-amz-checksum-sha256", &format!("{checksum}-1"));
        let address = server.address;
        async move { request.send(address).await }
    };
    assert_eq!(complete_upload(b"other").await.code(), "BadDigest");
    let complete_response = complete_upload(b"hello").await;
    assert_eq!(
        (complete_response.status, complete_response.code().as_str()),
        (StatusCode::OK, ""),
        "{}",
        complete_response.text()
    );
    let location_xml = format!("<Location>http://{}/photos/k</Location>", server.address);
    assert!(
        complete_response.text().contains(&location_xml),
        "{}",
        complete_response.text()
    );
    server.stop().await;
}

#[tokio::test]
async fn only_subdomains_of_configured_domain_are_treated_as_buckets() {
    let model = Model::default();
    model.add_user(ALICE.0, ALICE.1, false);
    let base_domain = Some("s3.example.com:9000".to_owned());
    let server = ModelServer::start_with_model(
        model,
        HttpConfig {
            domain: base_domain,
            ..HttpConfig::default()
        },
    )
    .await;
    let send_to_host = |method, host: &str, path: &str| {
        let body = if method == "PUT" { "x" } else { "" };
        let request = TestRequest::new(method, path, ALICE)
            .header("host", host)
            .body(body);
        let address = server.address;
        async move { request.send(address).await }
    };
    let create_response = TestRequest::new("PUT", "/photos", ALICE)
        .header("host", "localhost:9000")
        .send(server.address)
        .await;
    assert_eq!(
        create_response.status,
        StatusCode::OK,
        "{}",
        create_response.text()
    );
    let bucket_host = "photos.s3.example.com:9000";
    assert_eq!(
        send_to_host("PUT", bucket_host, "/k").await.status,
        StatusCode::OK
    );
    for host in [
        "localhost:9000",
        "gw1:9000",
        "gw1.rack.example",
        "s3.example.com:9000",
        "127.0.0.1:9000",
    ] {
        assert_eq!(
            send_to_host("GET", host, "/photos/k").await.text(),
            "x",
            "{host}"
        );
        assert_eq!(
            send_to_host("GET", host, HEALTH_PATH).await.text(),
            "ok\n",
            "{host}"
        );
    }
    // If the host name contains a bucket, a signed request for the health path reads an object with
    // that key. An unsigned request still gets the health check.
    assert_eq!(
        send_to_host("GET", bucket_host, HEALTH_PATH).await.code(),
        "NoSuchKey"
    );
    let unsigned_request = Request::get(HEALTH_PATH)
        .header("host", bucket_host)
        .body(Full::new(Bytes::new()))
        .unwrap();
    assert_eq!(
        send_on_new_connection(server.address, unsigned_request)
            .await
            .text(),
        "ok\n"
    );
    server.stop().await;
}

#[tokio::test]
async fn form_upload_is_accepted_until_its_policy_expires() {
    let server = start_server_with_bucket().await;
    let now = time::OffsetDateTime::now_utc();
    let hour = time::Duration::HOUR;
    let post_form = async |signed_at, expires_at| {
        let response = send_on_new_connection(
            server.address,
            post_form_request("/photos", ALICE, signed_at, expires_at),
        )
        .await;
        (response.status.as_u16(), response.code())
    };
    assert_eq!(
        post_form(now - 2 * hour, now - hour).await,
        (403, "AccessDenied".to_owned())
    );
    assert_eq!(server.model.object_and_upload_counts(), (0, 0));
    assert_eq!(
        post_form(now - 2 * hour, now + hour).await,
        (204, String::new())
    );
    assert_eq!(server.model.object_and_upload_counts(), (1, 0));
    server.stop().await;
}

#[tokio::test]
async fn unversioned_objects_are_listed_as_null_versions() {
    let server = start_server_with_bucket().await;
    for key in ["a/1", "a/2", "b", "c%20d"] {
        TestRequest::new("PUT", &format!("/photos/{key}"), ALICE)
            .body("x")
            .send(server.address)
            .await;
    }
    let list_versions = async |extra_query: &str| {
        let response = TestRequest::new("GET", &format!("/photos?versions{extra_query}"), ALICE)
            .send(server.address)
            .await;
        assert_eq!(response.status, StatusCode::OK, "{}", response.text());
        response.text()
    };
    let full_listing = list_versions("").await;
    for (xml_fragment, expected_count) in [
        ("<Version>", 4),
        ("<VersionId>null</VersionId>", 4),
        ("<IsLatest>true</IsLatest>", 4),
        ("<IsTruncated>false</IsTruncated>", 1),
        ("<DeleteMarker>", 0),
    ] {
        assert_eq!(
            full_listing.matches(xml_fragment).count(),
            expected_count,
            "{xml_fragment} {full_listing}"
        );
    }
    let first_page = list_versions("&delimiter=%2F&max-keys=2").await;
    assert!(
        first_page.contains("<Prefix>a/</Prefix>") && first_page.contains("<Key>b</Key>"),
        "{first_page}"
    );
    assert!(
        first_page.contains("<NextKeyMarker>b</NextKeyMarker>"),
        "{first_page}"
    );
    assert!(
        first_page.contains("<NextVersionIdMarker>null</NextVersionIdMarker>"),
        "{first_page}"
    );
    let last_page =
        list_versions("&delimiter=%2F&key-marker=b&version-id-marker=null&encoding-type=url").await;
    assert!(
        last_page.contains("<Key>c%20d</Key>") && last_page.matches("<Version>").count() == 1,
        "{last_page}"
    );
    server.stop().await;
}

#[tokio::test]
async fn header_added_after_signing_is_rejected() {
    let server = start_server_with_bucket().await;
    TestRequest::new("PUT", "/photos/secret", ALICE)
        .body("secret")
        .send(server.address)
        .await;
    for (name, value) in [
        ("x-amz-acl", "private"),
        ("x-amz-copy-source", "/photos/secret"),
        ("x-amz-meta-a", "b"),
    ] {
        let request = TestRequest::new("PUT", "/photos/new", ALICE)
            .unsigned_header(name, value)
            .body("x");
        let error_response = request.send(server.address).await;
        assert_eq!(
            (error_response.status, error_response.code().as_str()),
            (StatusCode::FORBIDDEN, "AccessDenied"),
            "{name}"
        );
    }
    assert_eq!(server.model.object_and_upload_counts(), (1, 0));
    server.stop().await;
}

#[tokio::test]
async fn non_numeric_signature_date_gets_client_error() {
    let server = start_server_with_bucket().await;
    for header_name in ["authorization", "x-amz-date"] {
        let mut request = TestRequest::new("GET", "/photos", ALICE).build(server.address);
        let value = request.headers_mut().get_mut(header_name).unwrap();
        *value = value
            .to_str()
            .unwrap()
            .replacen("20", "-*", 1)
            .parse()
            .unwrap();
        let error_response = send_on_new_connection(server.address, request).await;
        assert!(
            error_response.status.is_client_error(),
            "{header_name}: {}",
            error_response.text()
        );
    }
    let presigned_url = "/photos/k?X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential=a%2F-*261222%2Fus-east-1%2Fs3%2Faws4_request\
                     &X-Amz-Date=-*261222T000000Z&X-Amz-Expires=60&X-Amz-SignedHeaders=host&X-Amz-Signature=00";
    let request = Request::get(presigned_url)
        .header("host", "x")
        .body(Full::new(Bytes::new()))
        .unwrap();
    assert!(
        send_on_new_connection(server.address, request)
            .await
            .status
            .is_client_error()
    );
    server.stop().await;
}

#[tokio::test]
async fn new_users_get_immediate_access_to_own_buckets_only() {
    let server = start_server_with_bucket().await;
    TestRequest::new("PUT", "/photos/k", ALICE)
        .body("x")
        .send(server.address)
        .await;
    let send_for_error_code =
        |method, path: &str, credentials: (&str, &str)| {
            // Give object requests a body. An empty PUT would be sent without `Content-Length`, and
            // would fail for that reason instead.
            let request = TestRequest::new(method, path, credentials)
                .body(if path.ends_with("/k") { "x" } else { "" });
            let address = server.address;
            async move { request.send(address).await.code() }
        };
    assert_eq!(
        send_for_error_code("GET", "/photos/k", BOB).await,
        "AccessDenied"
    );
    assert_eq!(
        send_for_error_code("PUT", "/photos/k", BOB).await,
        "AccessDenied"
    );
    assert_eq!(
        send_for_error_code("DELETE", "/photos", BOB).await,
        "AccessDenied"
    );
    assert_eq!(
        send_for_error_code("PUT", "/photos", BOB).await,
        "BucketAlreadyExists"
    );
    assert_eq!(
        send_for_error_code("GET", "/photos/k", (ALICE.0, "wrong")).await,
        "SignatureDoesNotMatch"
    );
    assert_eq!(
        send_for_error_code("GET", "/photos/k", ("CAROL", "carol")).await,
        "InvalidAccessKeyId"
    );
    server.model.add_user("CAROL", "carol", true);
    assert_eq!(
        send_for_error_code("GET", "/photos/k", ("CAROL", "carol")).await,
        "",
        "a newly created administrator must have access immediately"
    );
    server.model.add_user("CAROL", "other", true);
    // The front end still has the old secret cached, so it accepts the signature. The request is
    // then rejected when it is authorized against the newer configuration.
    assert_eq!(
        send_for_error_code("GET", "/photos/k", ("CAROL", "carol")).await,
        "AccessDenied"
    );
    server.stop().await;
}

#[tokio::test]
async fn read_failure_mid_body_aborts_the_response() {
    let server = start_server_with_bucket().await;
    let path = format!("/photos/k{READ_FAILS_SUFFIX}");
    let put_response = TestRequest::new("PUT", &path, ALICE)
        .body(vec![7; 1_000_000])
        .send(server.address)
        .await;
    assert_eq!(put_response.status, StatusCode::OK);
    let get_response = TestRequest::new("GET", &path, ALICE)
        .send(server.address)
        .await;
    assert_eq!(get_response.status, StatusCode::OK);
    assert!(
        get_response.body.is_err(),
        "the connection should be aborted"
    );
    server.stop().await;
}

#[tokio::test]
async fn unreadable_object_gets_error_status() {
    let server = start_server_with_bucket().await;
    let path = format!("/photos/k{READ_FAILS_SUFFIX}");
    TestRequest::new("PUT", &path, ALICE)
        .body(vec![7; 1000])
        .send(server.address)
        .await;
    let get_response = TestRequest::new("GET", &path, ALICE)
        .send(server.address)
        .await;
    assert_eq!(get_response.status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(get_response.headers.contains_key("retry-after"));
    assert_eq!(get_response.code(), "ServiceUnavailable");
    server.stop().await;
}

#[tokio::test]
async fn invalid_bucket_name_error_explains_the_rules() {
    let server = start_server_with_bucket().await;
    for path in ["/b", "/Bad_Name", "/b/key"] {
        let put_response = TestRequest::new("PUT", path, ALICE)
            .header("content-length", "0")
            .send(server.address)
            .await;
        assert_eq!(
            (put_response.status, put_response.code()),
            (StatusCode::BAD_REQUEST, "InvalidBucketName".to_owned()),
            "{path}"
        );
        assert!(
            put_response.text().contains("3 to 63"),
            "{}",
            put_response.text()
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn truncated_body_stores_nothing() {
    let server = start_server_with_bucket().await;
    let request = TestRequest::new("PUT", "/photos/cut", ALICE).header("content-length", "100000");
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream
        .write_all(request.request_head_text(server.address).as_bytes())
        .await
        .unwrap();
    stream.write_all(&[7; 50_000]).await.unwrap();
    stream.shutdown().await.unwrap();
    let mut response = String::new();
    let _ = stream.read_to_string(&mut response).await;
    assert!(!response.starts_with("HTTP/1.1 200"), "{response}");
    assert_eq!(server.model.object_and_upload_counts(), (0, 0));
    server.stop().await;
}

#[tokio::test]
async fn large_aws_chunked_upload_succeeds_only_with_its_trailer() {
    let server = start_server_with_bucket().await;
    let object_data = vec![3; 40 << 20];
    let mut chunked_body = format!("{:x}\r\n", object_data.len()).into_bytes();
    chunked_body.extend_from_slice(&object_data);
    chunked_body.extend_from_slice(b"\r\n0\r\n\r\n");
    let request = TestRequest::new("PUT", "/photos/chunk", ALICE)
        .header(
            "x-amz-decoded-content-length",
            &object_data.len().to_string(),
        )
        .payload_hash("STREAMING-UNSIGNED-PAYLOAD-TRAILER");
    // This payload type requires an `x-amz-trailer` header, and the body must contain the trailer
    // that the header announces.
    let error_response = request
        .clone()
        .body(chunked_body.clone())
        .send(server.address)
        .await;
    assert_eq!(error_response.status, StatusCode::BAD_REQUEST);
    let request = request.header("x-amz-trailer", "x-amz-checksum-crc32");
    let error_response = request
        .clone()
        .body(chunked_body.clone())
        .send(server.address)
        .await;
    assert_eq!(
        (error_response.status, error_response.code().as_str()),
        (StatusCode::BAD_REQUEST, "InvalidRequest")
    );
    chunked_body.truncate(chunked_body.len() - 2);
    chunked_body.extend_from_slice(
        format!(
            "x-amz-checksum-crc32:{}\r\n\r\n",
            crc32_base64(&object_data)
        )
        .as_bytes(),
    );
    let put_response = request.body(chunked_body).send(server.address).await;
    assert_eq!(
        put_response.status,
        StatusCode::OK,
        "{}",
        put_response.text()
    );
    server.stop().await;
}

fn crc32_base64(bytes: &[u8]) -> String {
    let crc = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32IsoHdlc, bytes);
    base64::engine::general_purpose::STANDARD.encode((crc as u32).to_be_bytes())
}

/// Whether boto3 is installed. Tests that need it are skipped without it. The `./check` script
/// installs it.
pub fn has_boto3() -> bool {
    Command::new("python3")
        .args(["-c", "import boto3"])
        .output()
        .is_ok_and(|output| output.status.success())
}

pub fn stdout_and_stderr(output: &Output) -> String {
    format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_operations_match_s3_for_boto3() {
    if !has_boto3() {
        eprintln!("test skipped: boto3 is not installed for python3 (pip install boto3)");
        return;
    }
    let server = ModelServer::start().await;
    let mut command = tokio::process::Command::new("python3");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/s3_clients.py"));
    command.args([
        &format!("http://{}", server.address),
        ALICE.0,
        ALICE.1,
        "--big",
        "20000000",
    ]);
    command.args(["--other-access-key", BOB.0, "--other-secret-key", BOB.1]);
    if let Ok(test_filter) = std::env::var("ONLY") {
        command.args(["--only", &test_filter]);
    }
    let output_result = timeout(
        Duration::from_secs(110),
        command.kill_on_drop(true).output(),
    )
    .await;
    let output = output_result.expect("the boto3 script timed out").unwrap();
    println!("{}", stdout_and_stderr(&output));
    assert!(output.status.success(), "{}", stdout_and_stderr(&output));
    assert_eq!(
        server.model.object_and_upload_counts(),
        (0, 0),
        "the script should have removed all objects and uploads"
    );
    server.stop().await;
}
