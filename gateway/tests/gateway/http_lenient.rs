//! Tests requests that Amazon S3 accepts, but that the front end's S3 library (s3s) cannot parse.
//! The front end must normalize them first.

use crate::support::client::{TestRequest, TestResponse, send_on_new_connection};
use crate::support::{ALICE, BOB, ModelServer};
use aws_lc_rs::digest::{self, SHA256};
use hyper::StatusCode;

/// Nonstandard HTTP dates, as the AWS SDKs for Java and Rust format them.
const NONSTANDARD_DATES: [&str; 2] = [
    "Tue, 9 Aug 2022 01:01:01 GMT",
    "Tue, 09 Aug 2022 01:01:01.123 GMT",
];

async fn start_server_with_bucket() -> ModelServer {
    let server = ModelServer::start().await;
    send_ok(&server, TestRequest::new("PUT", "/photos", ALICE)).await;
    server
}

/// Sends a request that must succeed.
async fn send_ok(server: &ModelServer, request: TestRequest) -> TestResponse {
    let request_description = format!("{} {} {:?}", request.method, request.path, request.headers);
    let response = request.send(server.address).await;
    assert!(
        response.status.is_success(),
        "{request_description}: {}",
        response.text()
    );
    response
}

#[tokio::test]
async fn any_expires_header_value_is_stored() {
    let server = start_server_with_bucket().await;
    for expires in NONSTANDARD_DATES
        .into_iter()
        .chain(["0", "Tue, 09 Aug 2022 01:01:01 GMT"])
    {
        send_ok(
            &server,
            TestRequest::new("PUT", "/photos/put", ALICE)
                .header("expires", expires)
                .body("hello"),
        )
        .await;
        let copy_request =
            TestRequest::new("PUT", "/photos/copy", ALICE).header("expires", expires);
        let copy_request = copy_request
            .header("x-amz-copy-source", "/photos/put")
            .header("x-amz-metadata-directive", "REPLACE");
        send_ok(&server, copy_request).await;
        for key in ["put", "copy"] {
            let response = send_ok(
                &server,
                TestRequest::new("GET", &format!("/photos/{key}"), ALICE),
            )
            .await;
            assert_eq!(
                (
                    response.text().as_str(),
                    response.headers["expires"].to_str().unwrap()
                ),
                ("hello", expires)
            );
        }
        send_ok(
            &server,
            TestRequest::new("POST", "/photos/parts?uploads", ALICE).header("expires", expires),
        )
        .await;
    }
    server.stop().await;
}

#[tokio::test]
async fn conditional_headers_accept_all_date_formats() {
    let server = start_server_with_bucket().await;
    send_ok(
        &server,
        TestRequest::new("PUT", "/photos/k", ALICE).body("hello"),
    )
    .await;
    let status_with_header = async |request: TestRequest, name: &str, value: &str| {
        request
            .header(name, value)
            .send(server.address)
            .await
            .status
            .as_u16()
    };
    let copy_request =
        || TestRequest::new("PUT", "/photos/copy", ALICE).header("x-amz-copy-source", "/photos/k");
    for date in NONSTANDARD_DATES {
        for method in ["GET", "HEAD"] {
            let read_request = || TestRequest::new(method, "/photos/k", ALICE);
            assert_eq!(
                status_with_header(read_request(), "if-modified-since", date).await,
                200
            );
            assert_eq!(
                status_with_header(
                    read_request(),
                    "if-modified-since",
                    &date.replace("2022", "2922")
                )
                .await,
                304
            );
            assert_eq!(
                status_with_header(read_request(), "if-unmodified-since", date).await,
                412
            );
            assert_eq!(
                status_with_header(read_request(), "if-unmodified-since", "no date").await,
                200
            );
            let rfc850_date = "Tuesday, 09-Aug-22 01:01:01 GMT";
            assert_eq!(
                status_with_header(read_request(), "if-unmodified-since", rfc850_date).await,
                412
            );
            // The request's other headers still apply after the date is normalized.
            assert_eq!(
                status_with_header(
                    read_request().header("range", "bytes=0-1"),
                    "if-modified-since",
                    date
                )
                .await,
                206
            );
        }
        assert_eq!(
            status_with_header(
                copy_request(),
                "x-amz-copy-source-if-unmodified-since",
                date
            )
            .await,
            412
        );
        assert_eq!(
            status_with_header(copy_request(), "x-amz-copy-source-if-modified-since", date).await,
            200
        );
    }
    assert_eq!(
        status_with_header(
            copy_request(),
            "x-amz-copy-source-if-unmodified-since",
            "no date"
        )
        .await,
        400
    );
    server.stop().await;
}

#[tokio::test]
async fn response_expires_accepts_all_date_formats() {
    let server = start_server_with_bucket().await;
    send_ok(
        &server,
        TestRequest::new("PUT", "/photos/k", ALICE).body("hello"),
    )
    .await;
    for date in NONSTANDARD_DATES {
        let encoded_date = date
            .replace(' ', "%20")
            .replace(',', "%2C")
            .replace(':', "%3A");
        for method in ["GET", "HEAD"] {
            let request = TestRequest::new(
                method,
                &format!("/photos/k?response-expires={encoded_date}"),
                ALICE,
            );
            assert_eq!(
                send_ok(&server, request).await.headers["expires"],
                "Tue, 09 Aug 2022 01:01:01 GMT"
            );
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn date_normalization_does_not_bypass_signature() {
    let server = start_server_with_bucket().await;
    let put_request = |credentials| {
        TestRequest::new("PUT", "/photos/k", credentials)
            .header("expires", NONSTANDARD_DATES[0])
            .body("hello")
    };
    let send_for_error_code =
        async |request: TestRequest| request.send(server.address).await.code();
    assert_eq!(
        send_for_error_code(put_request((ALICE.0, "wrong"))).await,
        "SignatureDoesNotMatch"
    );
    assert_eq!(send_for_error_code(put_request(BOB)).await, "AccessDenied");
    assert_eq!(
        send_for_error_code(put_request(ALICE).unsigned_header("x-amz-meta-a", "b")).await,
        "AccessDenied"
    );
    let mut tampered_request = put_request(ALICE).build(server.address);
    tampered_request
        .headers_mut()
        .insert("expires", NONSTANDARD_DATES[1].parse().unwrap());
    assert_eq!(
        send_on_new_connection(server.address, tampered_request)
            .await
            .code(),
        "SignatureDoesNotMatch"
    );
    let mut unsigned_request = put_request(ALICE).build(server.address);
    unsigned_request.headers_mut().remove("authorization");
    assert_eq!(
        send_on_new_connection(server.address, unsigned_request)
            .await
            .code(),
        "AccessDenied"
    );
    let wrong_payload_hash = hex::encode(digest::digest(&SHA256, b"other"));
    assert_eq!(
        send_for_error_code(put_request(ALICE).payload_hash(&wrong_payload_hash)).await,
        "XAmzContentSHA256Mismatch"
    );
    assert_eq!(server.model.object_and_upload_counts(), (0, 0));
    server.stop().await;
}

#[tokio::test]
async fn delete_objects_accepts_xml_character_references_in_keys() {
    let server = start_server_with_bucket().await;
    let delete_xml = "<Delete><Object><Key>a&#128512;&amp;.png</Key></Object><Object><Key>b</Key></Object></Delete>";
    let delete_request = |signed_body: &str| {
        let request = TestRequest::new("POST", "/photos?delete", ALICE).body(delete_xml.to_owned());
        request.payload_hash(&hex::encode(digest::digest(
            &SHA256,
            signed_body.as_bytes(),
        )))
    };
    for key in ["a%F0%9F%98%80%26.png", "b"] {
        send_ok(
            &server,
            TestRequest::new("PUT", &format!("/photos/{key}"), ALICE).body("x"),
        )
        .await;
    }
    let error_response = delete_request("other").send(server.address).await;
    assert_eq!(
        (error_response.status, error_response.code()),
        (StatusCode::BAD_REQUEST, "XAmzContentSHA256Mismatch".into())
    );
    assert_eq!(server.model.object_and_upload_counts(), (2, 0));
    let response_text = send_ok(&server, delete_request(delete_xml)).await.text();
    assert!(
        response_text.contains("<Key>a😀&amp;.png</Key>") && !response_text.contains("<Error>"),
        "{response_text}"
    );
    assert_eq!(server.model.object_and_upload_counts(), (0, 0));
    server.stop().await;
}

#[tokio::test]
async fn copy_onto_itself_is_allowed_if_storage_class_is_given() {
    let server = start_server_with_bucket().await;
    send_ok(
        &server,
        TestRequest::new("PUT", "/photos/k", ALICE)
            .header("x-amz-meta-a", "b")
            .body("hello"),
    )
    .await;
    let copy_request =
        TestRequest::new("PUT", "/photos/k", ALICE).header("x-amz-copy-source", "/photos/k");
    assert_eq!(
        copy_request.clone().send(server.address).await.code(),
        "InvalidRequest"
    );
    send_ok(
        &server,
        copy_request.header("x-amz-storage-class", "STANDARD"),
    )
    .await;
    let response = send_ok(&server, TestRequest::new("GET", "/photos/k", ALICE)).await;
    assert_eq!(
        (
            response.text().as_str(),
            response.headers["x-amz-meta-a"].to_str().unwrap()
        ),
        ("hello", "b")
    );
    server.stop().await;
}

#[tokio::test]
async fn create_multipart_upload_accepts_mime_multipart_types_except_form_data() {
    let server = start_server_with_bucket().await;
    let create_upload_request = |content_type: &str| {
        TestRequest::new("POST", "/photos/k?uploads", ALICE).header("content-type", content_type)
    };
    send_ok(
        &server,
        create_upload_request("multipart/related; boundary=x"),
    )
    .await;
    for content_type in [
        "multipart/form-data; boundary=x",
        "multipart/form-data+xml; boundary=x",
    ] {
        let error_response = create_upload_request(content_type)
            .header("content-length", "0")
            .send(server.address)
            .await;
        assert_eq!(
            error_response.status,
            StatusCode::BAD_REQUEST,
            "{content_type}"
        );
    }
    assert_eq!(server.model.object_and_upload_counts(), (0, 1));
    server.stop().await;
}
