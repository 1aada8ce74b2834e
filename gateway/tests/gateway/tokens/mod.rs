//! Tests S3 over RDMA. The `x-amz-rdma-token` header of an HTTP request carries a token, which
//! tells the gateway how to reach the client's memory.
//!
//! The tests in the `rejected` module need no RDMA device, and those in `dynamic` use a mock NIC.
//! The tests in `verbs` need a device. `tools/with-rxe` runs them in a VM with Soft-RoCE:
//!
//! `tools/with-rxe -- target/release/deps/gateway-… --ignored tokens::verbs::`

mod dynamic;
mod ports;
mod rejected;
mod verbs;

use crate::support::client::{TestRequest, TestResponse};
use crate::support::{ALICE, ModelServer};
use hyper::StatusCode;

const TOKEN_HEADER: &str = "x-amz-rdma-token";
const REPLY_HEADER: &str = "x-amz-rdma-reply";
/// An 81-character token for a dynamically connected (DC) target, in the format of NVIDIA's
/// cuObject library.
const DC_TOKEN: &str =
    "00007f12a4000000:00100000:0001a2b3:0000:0012ab:1:00000000000000000000ffff0a4d0001";

/// Returns a token for a queue pair, in the format of AMD's hipObject library.
fn queue_pair_token() -> String {
    let mut gid = [0; 16];
    gid[10..].copy_from_slice(&[0xff, 0xff, 10, 77, 0, 1]);
    tenfour_types::rdma_token::QueuePairToken::new(0x1234, gid, 1, 0).to_string()
}

async fn send_ok(request: TestRequest, server: &ModelServer) -> TestResponse {
    let response = request.send(server.address).await;
    assert!(
        response.status.is_success(),
        "{} {}",
        response.status,
        response.text()
    );
    response
}

async fn create_photos_bucket(server: ModelServer) -> ModelServer {
    send_ok(TestRequest::new("PUT", "/photos", ALICE), &server).await;
    server
}

fn rdma_put_request(path: &str, token: &str) -> TestRequest {
    TestRequest::new("PUT", path, ALICE)
        .header("content-length", "0")
        .header(TOKEN_HEADER, token)
}

/// Returns the response's HTTP status, S3 error code and `x-amz-rdma-reply` header.
fn status_error_and_reply(response: &TestResponse) -> (u16, String, Option<&str>) {
    let rdma_reply = response
        .headers
        .get(REPLY_HEADER)
        .map(|value| value.to_str().unwrap());
    (response.status.as_u16(), response.code(), rdma_reply)
}

/// Reads an object over plain HTTP, or returns `None` if it does not exist.
async fn read_over_http(server: &ModelServer, path: &str) -> Option<Vec<u8>> {
    let response = TestRequest::new("GET", path, ALICE)
        .send(server.address)
        .await;
    match response.status {
        StatusCode::OK => Some(response.body.unwrap().to_vec()),
        StatusCode::NOT_FOUND => None,
        other => panic!("unexpected HTTP status {other} for a GET"),
    }
}

/// Creates a multipart upload, and returns its id.
async fn create_upload(server: &ModelServer, path: &str) -> String {
    let response_xml = send_ok(
        TestRequest::new("POST", &format!("{path}?uploads"), ALICE),
        server,
    )
    .await
    .text();
    let upload_id_and_rest = response_xml
        .split_once("<UploadId>")
        .and_then(|(_, rest)| rest.split_once("</UploadId>"));
    upload_id_and_rest.unwrap().0.to_owned()
}
