//! Requests that S3 accepts, although the front end's S3 library rejects their format.

use crate::support::client::{Call, TestResponse, send};
use crate::support::rdma_front::eventually;
use crate::support::{ALICE, BOB, ModelServer};
use aws_lc_rs::digest::{self, SHA256};
use hyper::StatusCode;
use std::sync::atomic::Ordering::Relaxed;
use tokio::task::JoinSet;

/// Dates as the Java SDK and the Rust SDK format them.
const DATES: [&str; 2] = [
    "Tue, 9 Aug 2022 01:01:01 GMT",
    "Tue, 09 Aug 2022 01:01:01.123 GMT",
];

async fn with_bucket() -> ModelServer {
    let server = ModelServer::start().await;
    send_ok(&server, Call::new("PUT", "/photos", ALICE)).await;
    server
}

/// Sends a request that must succeed.
async fn send_ok(server: &ModelServer, call: Call) -> TestResponse {
    let description = format!("{} {} {:?}", call.method, call.path, call.headers);
    let response = call.send(server.address).await;
    assert!(
        response.status.is_success(),
        "{description}: {}",
        response.text()
    );
    response
}

#[tokio::test]
async fn any_expires_value_is_stored() {
    let server = with_bucket().await;
    for expires in DATES
        .into_iter()
        .chain(["0", "Tue, 09 Aug 2022 01:01:01 GMT"])
    {
        send_ok(
            &server,
            Call::new("PUT", "/photos/put", ALICE)
                .header("expires", expires)
                .body("hello"),
        )
        .await;
        let copy = Call::new("PUT", "/photos/copy", ALICE).header("expires", expires);
        let copy = copy
            .header("x-amz-copy-source", "/photos/put")
            .header("x-amz-metadata-directive", "REPLACE");
        send_ok(&server, copy).await;
        for key in ["put", "copy"] {
            let fetched =
                send_ok(&server, Call::new("GET", &format!("/photos/{key}"), ALICE)).await;
            assert_eq!(
                (
                    fetched.text().as_str(),
                    fetched.headers["expires"].to_str().unwrap()
                ),
                ("hello", expires)
            );
        }
        send_ok(
            &server,
            Call::new("POST", "/photos/parts?uploads", ALICE).header("expires", expires),
        )
        .await;
    }
    server.stop().await;
}

#[tokio::test]
async fn conditions_accept_all_date_formats() {
    let server = with_bucket().await;
    send_ok(&server, Call::new("PUT", "/photos/k", ALICE).body("hello")).await;
    let status = async |call: Call, name: &str, value: &str| {
        call.header(name, value)
            .send(server.address)
            .await
            .status
            .as_u16()
    };
    let copy = || Call::new("PUT", "/photos/copy", ALICE).header("x-amz-copy-source", "/photos/k");
    for date in DATES {
        for method in ["GET", "HEAD"] {
            let read = || Call::new(method, "/photos/k", ALICE);
            assert_eq!(status(read(), "if-modified-since", date).await, 200);
            assert_eq!(
                status(read(), "if-modified-since", &date.replace("2022", "2922")).await,
                304
            );
            assert_eq!(status(read(), "if-unmodified-since", date).await, 412);
            assert_eq!(status(read(), "if-unmodified-since", "no date").await, 200);
            let old = "Tuesday, 09-Aug-22 01:01:01 GMT";
            assert_eq!(status(read(), "if-unmodified-since", old).await, 412);
            // The other headers still apply.
            assert_eq!(
                status(
                    read().header("range", "bytes=0-1"),
                    "if-modified-since",
                    date
                )
                .await,
                206
            );
        }
        assert_eq!(
            status(copy(), "x-amz-copy-source-if-unmodified-since", date).await,
            412
        );
        assert_eq!(
            status(copy(), "x-amz-copy-source-if-modified-since", date).await,
            200
        );
    }
    assert_eq!(
        status(copy(), "x-amz-copy-source-if-unmodified-since", "no date").await,
        400
    );
    server.stop().await;
}

#[tokio::test]
async fn response_expires_accepts_all_date_formats() {
    let server = with_bucket().await;
    send_ok(&server, Call::new("PUT", "/photos/k", ALICE).body("hello")).await;
    for date in DATES {
        let date = date
            .replace(' ', "%20")
            .replace(',', "%2C")
            .replace(':', "%3A");
        for method in ["GET", "HEAD"] {
            let call = Call::new(method, &format!("/photos/k?response-expires={date}"), ALICE);
            assert_eq!(
                send_ok(&server, call).await.headers["expires"],
                "Tue, 09 Aug 2022 01:01:01 GMT"
            );
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn normalized_copy_respects_concurrency_limit() {
    let server = with_bucket().await;
    send_ok(&server, Call::new("PUT", "/photos/k", ALICE).body("hello")).await;
    let (model, address) = (server.model.clone(), server.address);
    let copy = |to: &str| Call::new("PUT", to, ALICE).header("x-amz-copy-source", "/photos/k");
    let mut copies = JoinSet::new();
    // These copies take all the permits.
    for to in ["/photos/1", "/photos/2", "/photos/3", "/photos/4"] {
        model.hangs_next.store(true, Relaxed);
        let copy = copy(to);
        copies.spawn(async move { copy.send(address).await });
        eventually("a copy hangs", || !model.hangs_next.load(Relaxed)).await;
    }
    let odd = copy("/photos/odd").header("x-amz-copy-source-if-modified-since", DATES[0]);
    copies.spawn(async move { odd.send(address).await });
    // A copy that bypassed the limit would finish before these requests do.
    for _ in 0..30 {
        send_ok(&server, Call::new("HEAD", "/photos/k", ALICE)).await;
    }
    assert_eq!(model.counts(), (5, 0), "the copy bypassed the limit");
    copies.shutdown().await;
    server.stop().await;
}

#[tokio::test]
async fn date_normalization_does_not_bypass_signature() {
    let server = with_bucket().await;
    let put = |user| {
        Call::new("PUT", "/photos/k", user)
            .header("expires", DATES[0])
            .body("hello")
    };
    let code = async |call: Call| call.send(server.address).await.code();
    assert_eq!(code(put((ALICE.0, "wrong"))).await, "SignatureDoesNotMatch");
    assert_eq!(code(put(BOB)).await, "AccessDenied");
    assert_eq!(
        code(put(ALICE).unsigned("x-amz-meta-a", "b")).await,
        "AccessDenied"
    );
    let mut changed = put(ALICE).request(server.address);
    changed
        .headers_mut()
        .insert("expires", DATES[1].parse().unwrap());
    assert_eq!(
        send(server.address, changed).await.code(),
        "SignatureDoesNotMatch"
    );
    let mut unsigned = put(ALICE).request(server.address);
    unsigned.headers_mut().remove("authorization");
    assert_eq!(send(server.address, unsigned).await.code(), "AccessDenied");
    let digest = hex::encode(digest::digest(&SHA256, b"other"));
    assert_eq!(
        code(put(ALICE).payload(&digest)).await,
        "XAmzContentSHA256Mismatch"
    );
    assert_eq!(server.model.counts(), (0, 0));
    server.stop().await;
}

#[tokio::test]
async fn keys_to_delete_may_use_character_references() {
    let server = with_bucket().await;
    let list = "<Delete><Object><Key>a&#128512;&amp;.png</Key></Object><Object><Key>b</Key></Object></Delete>";
    let delete = |signed: &str| {
        let call = Call::new("POST", "/photos?delete", ALICE).body(list.to_owned());
        call.payload(&hex::encode(digest::digest(&SHA256, signed.as_bytes())))
    };
    for key in ["a%F0%9F%98%80%26.png", "b"] {
        send_ok(
            &server,
            Call::new("PUT", &format!("/photos/{key}"), ALICE).body("x"),
        )
        .await;
    }
    let rejected = delete("other").send(server.address).await;
    assert_eq!(
        (rejected.status, rejected.code()),
        (StatusCode::BAD_REQUEST, "XAmzContentSHA256Mismatch".into())
    );
    assert_eq!(server.model.counts(), (2, 0));
    let done = send_ok(&server, delete(list)).await.text();
    assert!(
        done.contains("<Key>a😀&amp;.png</Key>") && !done.contains("<Error>"),
        "{done}"
    );
    assert_eq!(server.model.counts(), (0, 0));
    server.stop().await;
}

#[tokio::test]
async fn a_copy_onto_itself_may_name_a_storage_class() {
    let server = with_bucket().await;
    send_ok(
        &server,
        Call::new("PUT", "/photos/k", ALICE)
            .header("x-amz-meta-a", "b")
            .body("hello"),
    )
    .await;
    let copy = Call::new("PUT", "/photos/k", ALICE).header("x-amz-copy-source", "/photos/k");
    assert_eq!(
        copy.clone().send(server.address).await.code(),
        "InvalidRequest"
    );
    send_ok(&server, copy.header("x-amz-storage-class", "STANDARD")).await;
    let fetched = send_ok(&server, Call::new("GET", "/photos/k", ALICE)).await;
    assert_eq!(
        (
            fetched.text().as_str(),
            fetched.headers["x-amz-meta-a"].to_str().unwrap()
        ),
        ("hello", "b")
    );
    server.stop().await;
}

#[tokio::test]
async fn multipart_upload_accepts_multipart_content_type() {
    let server = with_bucket().await;
    let begin =
        |kind: &str| Call::new("POST", "/photos/k?uploads", ALICE).header("content-type", kind);
    send_ok(&server, begin("multipart/related; boundary=x")).await;
    for form in [
        "multipart/form-data; boundary=x",
        "multipart/form-data+xml; boundary=x",
    ] {
        let rejected = begin(form)
            .header("content-length", "0")
            .send(server.address)
            .await;
        assert_eq!(rejected.status, StatusCode::BAD_REQUEST, "{form}");
    }
    assert_eq!(server.model.counts(), (0, 1));
    server.stop().await;
}
