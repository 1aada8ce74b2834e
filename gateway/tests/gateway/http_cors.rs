//! Tests CORS against the in-memory `Model` backend, since CORS needs no cluster.

use crate::support::client::{TestRequest, send_on_new_connection};
use crate::support::model::Model;
use crate::support::scripts;
use crate::support::{ALICE, ModelServer};
use http_body_util::Full;
use hyper::{Request, StatusCode};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_s3::HttpConfig;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cors_responses_match_s3() {
    if !scripts::python_has_modules("boto3") {
        return;
    }
    let model = Model::default();
    model.add_user(ALICE.0, ALICE.1, false);
    let config = HttpConfig {
        domain: Some("s3.example".into()),
        ..HttpConfig::default()
    };
    let server = ModelServer::start_with_model(model, config).await;
    scripts::run_python_script(
        "s3_cors.py",
        &[&format!("http://{}", server.address), ALICE.0, ALICE.1],
    )
    .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cors_uses_cached_rules_when_refresh_fails() {
    let model = Model::default();
    model.add_user(ALICE.0, ALICE.1, false);
    let server = ModelServer::start_with_model(model.clone(), HttpConfig::default()).await;
    let cors_xml = "<CORSConfiguration><CORSRule><AllowedOrigin>http://page</AllowedOrigin><AllowedMethod>GET</AllowedMethod>\
                 </CORSRule></CORSConfiguration>";
    for (path, body) in [("/photos", ""), ("/photos?cors", cors_xml)] {
        let put_request =
            TestRequest::new("PUT", path, ALICE).header("content-length", &body.len().to_string());
        let response = put_request.body(body.to_owned()).send(server.address).await;
        assert!(response.status.is_success(), "{}", response.text());
    }
    let preflight_status = async |origin: &str| {
        let request = Request::options("/photos/k")
            .header("host", "localhost")
            .header("origin", origin);
        let request = request
            .header("access-control-request-method", "GET")
            .body(Full::default())
            .unwrap();
        send_on_new_connection(server.address, request).await.status
    };
    assert_eq!(preflight_status("http://page").await, StatusCode::OK);
    model.is_metadata_down.store(true, Ordering::Relaxed);
    // Wait until the server's cached CORS rules are due for a refresh.
    tokio::time::sleep(Duration::from_millis(1100)).await;
    assert_eq!(preflight_status("http://page").await, StatusCode::OK);
    assert!(
        preflight_status("http://other").await.is_server_error(),
        "with stale CORS rules, an unknown origin must get a server error, since a newer rule may allow it"
    );
    server.stop().await;
}
