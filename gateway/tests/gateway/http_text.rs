//! Tests text that is stored in object headers: non-ASCII values, and large numbers of metadata
//! entries.

use crate::support::client::{TestRequest, TestResponse};
use crate::support::{ALICE, ModelServer};
use hyper::StatusCode;
use tenfour_ops::Backend as _;

const NON_ASCII_DISPOSITION: &str = "attachment; filename=\"résumé 名.pdf\"";

async fn start_server_with_bucket() -> ModelServer {
    let server = ModelServer::start().await;
    TestRequest::new("PUT", "/photos", ALICE)
        .send(server.address)
        .await;
    server
}

/// Starts a server whose bucket has one lifecycle rule, with the action `action_xml`. The rule's id
/// contains characters that are invalid in HTTP headers.
async fn start_server_with_lifecycle(action_xml: &str) -> ModelServer {
    let server = start_server_with_bucket().await;
    let rule_xml = format!("<ID>a \"b\"\nä</ID><Filter/><Status>Enabled</Status>{action_xml}");
    let lifecycle_xml =
        format!("<LifecycleConfiguration><Rule>{rule_xml}</Rule></LifecycleConfiguration>");
    let response = TestRequest::new("PUT", "/photos?lifecycle", ALICE)
        .body(lifecycle_xml)
        .send(server.address)
        .await;
    assert_eq!(response.status, StatusCode::OK, "{}", response.text());
    server.model.refresh_config().await.unwrap();
    server
}

fn assert_header(response: &TestResponse, name: &str, value: &str) {
    assert_eq!(
        response.headers[name].as_bytes(),
        value.as_bytes(),
        "{name}"
    );
}

#[tokio::test]
async fn non_ascii_file_names_round_trip() {
    let server = start_server_with_bucket().await;
    let headers = [
        ("content-disposition", NON_ASCII_DISPOSITION),
        ("content-type", "text/plain; name=\"名\""),
        ("content-language", "é"),
        ("cache-control", "x=\"é\""),
        ("content-encoding", "é"),
        ("expires", "jamais, déjà"),
    ];
    let with_headers = |request: TestRequest| {
        headers.iter().fold(request, |request, (name, value)| {
            request.header(name, value)
        })
    };
    let send_ok = async |request: TestRequest| {
        let response = request.send(server.address).await;
        assert_eq!(response.status, StatusCode::OK, "{}", response.text());
        response
    };
    send_ok(with_headers(TestRequest::new("PUT", "/photos/put", ALICE)).body("x")).await;
    let copy_request = with_headers(TestRequest::new("PUT", "/photos/copied", ALICE))
        .header("x-amz-copy-source", "/photos/put");
    send_ok(copy_request.header("x-amz-metadata-directive", "REPLACE")).await;
    let create_response_body = send_ok(with_headers(TestRequest::new(
        "POST",
        "/photos/parts?uploads",
        ALICE,
    )))
    .await
    .text();
    let upload_id = create_response_body
        .split_once("<UploadId>")
        .unwrap()
        .1
        .split_once("</UploadId>")
        .unwrap()
        .0;
    let part_request = TestRequest::new(
        "PUT",
        &format!("/photos/parts?partNumber=1&uploadId={upload_id}"),
        ALICE,
    )
    .body("x");
    let etag = send_ok(part_request).await.headers["etag"]
        .to_str()
        .unwrap()
        .to_owned();
    let part_list_xml = format!(
        "<CompleteMultipartUpload><Part><ETag>{etag}</ETag><PartNumber>1</PartNumber></Part></CompleteMultipartUpload>"
    );
    send_ok(
        TestRequest::new(
            "POST",
            &format!("/photos/parts?uploadId={upload_id}"),
            ALICE,
        )
        .body(part_list_xml),
    )
    .await;
    for key in ["put", "copied", "parts"] {
        let get_response = send_ok(TestRequest::new("GET", &format!("/photos/{key}"), ALICE)).await;
        headers
            .iter()
            .for_each(|(name, value)| assert_header(&get_response, name, value));
    }
    // The gateway normalizes non-ASCII headers. That must not bypass signature verification.
    let wrong_secret_request = TestRequest::new("PUT", "/photos/k", (ALICE.0, "wrong"))
        .header("content-disposition", NON_ASCII_DISPOSITION);
    assert_eq!(
        wrong_secret_request
            .body("x")
            .send(server.address)
            .await
            .code(),
        "SignatureDoesNotMatch"
    );
    server.stop().await;
}

#[tokio::test]
async fn non_ascii_metadata_is_returned_as_rfc2047_encoded_words() {
    let server = start_server_with_bucket().await;
    let metadata_headers = [
        ("x-amz-meta-bytes", "résumé 名"),
        (
            "x-amz-meta-words",
            "=?UTF-8?Q?r=C3=A9sum=C3=A9?= =?UTF-8?B?IOWQjQ==?=",
        ),
        ("x-amz-meta-ascii", "=?UTF-8?B?cGxhaW4=?="),
        ("x-amz-meta-no-word", "=?UTF-8?B?w6?="),
    ];
    let put_request = TestRequest::new("PUT", "/photos/k", ALICE).body("x");
    let put_request = metadata_headers
        .iter()
        .fold(put_request, |request, (name, value)| {
            request.header(name, value)
        });
    let put_response = put_request.send(server.address).await;
    assert_eq!(
        put_response.status,
        StatusCode::OK,
        "{}",
        put_response.text()
    );
    for method in ["GET", "HEAD"] {
        let response = TestRequest::new(method, "/photos/k", ALICE)
            .send(server.address)
            .await;
        assert_header(
            &response,
            "x-amz-meta-bytes",
            "=?UTF-8?B?csOpc3Vtw6kg5ZCN?=",
        );
        assert_header(
            &response,
            "x-amz-meta-words",
            "=?UTF-8?B?csOpc3Vtw6kg5ZCN?=",
        );
        assert_header(&response, "x-amz-meta-ascii", "plain");
        assert_header(&response, "x-amz-meta-no-word", "=?UTF-8?B?w6?=");
    }
    server.stop().await;
}

#[tokio::test]
async fn user_metadata_is_limited_by_size_not_entry_count() {
    let server = start_server_with_bucket().await;
    let put_with_metadata = |entry_count: usize, value: &str| {
        let request = TestRequest::new("PUT", "/photos/k", ALICE).body("x");
        let entry_numbers = 0..entry_count;
        let request = entry_numbers.fold(request, |request, number| {
            request.header(&format!("x-amz-meta-{number:03}"), value)
        });
        let address = server.address;
        async move { request.send(address).await }
    };
    for entry_count in [125, 500] {
        let put_response = put_with_metadata(entry_count, "v").await;
        assert_eq!(
            put_response.status,
            StatusCode::OK,
            "{entry_count}: {}",
            put_response.text()
        );
        let get_response = TestRequest::new("GET", "/photos/k", ALICE)
            .send(server.address)
            .await;
        let stored_count = get_response
            .headers
            .keys()
            .filter(|name| name.as_str().starts_with("x-amz-meta-"))
            .count();
        assert_eq!(stored_count, entry_count);
    }
    assert_eq!(
        put_with_metadata(500, "vv").await.code(),
        "MetadataTooLarge"
    );
    assert_eq!(
        put_with_metadata(1, &"v".repeat(2046)).await.code(),
        "MetadataTooLarge"
    );
    assert_eq!(
        put_with_metadata(1, &"v".repeat(2045)).await.status,
        StatusCode::OK
    );
    server.stop().await;
}

#[tokio::test]
async fn expiration_header_works_with_any_rule_id() {
    let server = start_server_with_lifecycle("<Expiration><Days>1</Days></Expiration>").await;
    for request in [
        TestRequest::new("PUT", "/photos/k", ALICE).body("x"),
        TestRequest::new("HEAD", "/photos/k", ALICE),
    ] {
        let response = request.send(server.address).await;
        let expiration_header = response.headers["x-amz-expiration"].to_str().unwrap();
        assert!(
            expiration_header.ends_with(" GMT\", rule-id=\"a%20%22b%22%0A%C3%A4\""),
            "{expiration_header}"
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn upload_is_created_even_if_abort_rule_id_is_invalid_in_a_header() {
    let action_xml = "<AbortIncompleteMultipartUpload><DaysAfterInitiation>1</DaysAfterInitiation></AbortIncompleteMultipartUpload>";
    let server = start_server_with_lifecycle(action_xml).await;
    let create_response = TestRequest::new("POST", "/photos/k?uploads", ALICE)
        .send(server.address)
        .await;
    assert_eq!(
        create_response.status,
        StatusCode::OK,
        "{}",
        create_response.text()
    );
    assert!(create_response.headers.contains_key("x-amz-abort-date"));
    assert!(!create_response.headers.contains_key("x-amz-abort-rule-id"));
    server.stop().await;
}
