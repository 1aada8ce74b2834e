//! Tests the web console's listener. Covers sign-in, and the content security policies that are
//! sent with console pages and with stored objects.

use crate::support::client::{TestRequest, TestResponse, send_on_new_connection};
use crate::support::model::Model;
use crate::support::{ALICE, ModelServer};
use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::Mutex;
use tenfour_admin::AdminConfig;
use tenfour_admin::console::{ConsoleConfig, OAuthClient, SignInConfig};
use tenfour_ops::audit::AuditLog;
use tenfour_outbound::events::SecretToken;
use tenfour_s3::HttpConfig;
use tokio::net::TcpListener;

const ROOT_CREDENTIALS: (&str, &str) = ("ROOT", "root-secret-key");
const PAGE_CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' blob: data:; \
     media-src 'self' blob:; connect-src 'self'; frame-ancestors 'none'; base-uri 'none'; \
     form-action 'none'";

async fn start_console(sign_in_providers: Vec<SignInConfig>) -> ModelServer {
    let model = Model::default();
    model.add_user(ALICE.0, ALICE.1, false);
    model.add_user(ROOT_CREDENTIALS.0, ROOT_CREDENTIALS.1, true);
    let console_config = Some(ConsoleConfig {
        s3_port: 9000,
        sign_in_providers,
    });
    let audit_log = AuditLog::default().with_recent_requests();
    let admin_config = AdminConfig {
        console: console_config,
        ..AdminConfig::default()
    };
    ModelServer::start_with_admin_config(
        model,
        HttpConfig {
            audit: audit_log,
            ..HttpConfig::default()
        },
        &admin_config,
    )
    .await
}

/// Sends a GET as a browser would.
async fn browser_get(address: SocketAddr, path: &str, headers: &[(&str, &str)]) -> TestResponse {
    let request = Request::get(path)
        .header("host", address.to_string())
        .header("accept", "text/html,*/*");
    let request = headers.iter().fold(request, |request, (name, value)| {
        request.header(*name, *value)
    });
    send_on_new_connection(address, request.body(Full::default()).unwrap()).await
}

fn header_or_empty<'a>(response: &'a TestResponse, name: &str) -> &'a str {
    response
        .headers
        .get(name)
        .map_or("", |value| value.to_str().unwrap())
}

#[tokio::test]
async fn pages_have_strict_content_security_policy() {
    let console_server = start_console(Vec::new()).await;
    for path in ["/", "/-/console"] {
        let response = browser_get(console_server.address, path, &[]).await;
        assert_eq!(
            (response.status, header_or_empty(&response, "location")),
            (StatusCode::SEE_OTHER, "/-/console/")
        );
    }
    let page_response = browser_get(console_server.address, "/-/console/", &[]).await;
    assert_eq!(
        (
            page_response.status,
            header_or_empty(&page_response, "content-type")
        ),
        (StatusCode::OK, "text/html; charset=utf-8")
    );
    assert_eq!(
        header_or_empty(&page_response, "content-security-policy"),
        PAGE_CONTENT_SECURITY_POLICY
    );
    assert_eq!(
        header_or_empty(&page_response, "x-content-type-options"),
        "nosniff"
    );
    assert_eq!(
        header_or_empty(&page_response, "referrer-policy"),
        "no-referrer"
    );
    assert_eq!(header_or_empty(&page_response, "cache-control"), "no-store");
    let script_response = browser_get(console_server.address, "/-/console/console.js", &[]).await;
    assert_eq!(
        (
            script_response.status,
            header_or_empty(&script_response, "cache-control")
        ),
        (StatusCode::OK, "no-cache")
    );
    let revalidation_response = browser_get(
        console_server.address,
        "/-/console/console.js",
        &[("if-none-match", header_or_empty(&script_response, "etag"))],
    )
    .await;
    assert_eq!(revalidation_response.status, StatusCode::NOT_MODIFIED);
    assert_eq!(
        browser_get(console_server.address, "/-/console/gone", &[])
            .await
            .status,
        StatusCode::NOT_FOUND
    );
    let sign_in_options: Value = serde_json::from_str(
        &browser_get(console_server.address, "/-/console/sign-in", &[])
            .await
            .text(),
    )
    .unwrap();
    assert_eq!(
        sign_in_options,
        json!({ "region": "us-east-1", "s3": { "port": 9000, "tls": false }, "providers": [] })
    );
    console_server.stop().await;

    // An S3-only listener serves no console pages.
    let s3_server = ModelServer::start().await;
    assert!(
        !browser_get(s3_server.address, "/-/console/", &[])
            .await
            .status
            .is_success()
    );
    assert!(
        !browser_get(s3_server.address, "/", &[])
            .await
            .status
            .is_redirection()
    );
    s3_server.stop().await;
}

#[tokio::test]
async fn stored_html_is_sandboxed() {
    let console_server = start_console(Vec::new()).await;
    let send_ok = async |request: TestRequest| {
        let response = request.send(console_server.address).await;
        assert_eq!(response.status, StatusCode::OK, "{}", response.text());
        response
    };
    send_ok(TestRequest::new("PUT", "/photos", ALICE)).await;
    let html = "<script>fetch('/-/admin/v1/cluster')</script>";
    let put_request = TestRequest::new("PUT", "/photos/a.html", ALICE)
        .header("content-length", &html.len().to_string());
    send_ok(put_request.header("content-type", "text/html").body(html)).await;
    let get_response = send_ok(TestRequest::new("GET", "/photos/a.html", ALICE)).await;
    assert_eq!(
        (
            header_or_empty(&get_response, "content-type"),
            get_response.text().as_str()
        ),
        ("text/html", html)
    );
    // Errors and API responses are sandboxed too, since they may echo stored content.
    let error_response = browser_get(console_server.address, "/photos/a.html", &[]).await;
    assert_eq!(error_response.status, StatusCode::FORBIDDEN);
    let whoami_request = TestRequest::new("GET", "/-/admin/v1/whoami", ALICE).service("tenfour");
    for response in [
        &get_response,
        &error_response,
        &send_ok(whoami_request).await,
        &send_ok(TestRequest::new("GET", "/", ALICE)).await,
    ] {
        assert_eq!(
            header_or_empty(response, "content-security-policy"),
            "sandbox allow-downloads"
        );
        assert_eq!(
            header_or_empty(response, "x-content-type-options"),
            "nosniff"
        );
    }
    // An object cannot be loaded as a script, even with a valid signature.
    let script_request =
        TestRequest::new("GET", "/photos/a.html", ALICE).header("sec-fetch-dest", "script");
    assert_eq!(
        script_request.send(console_server.address).await.status,
        StatusCode::FORBIDDEN
    );
    send_ok(TestRequest::new("GET", "/photos/a.html", ALICE).header("sec-fetch-dest", "image"))
        .await;
    // The console's listener does not support virtual-hosted-style requests. It must not take
    // `photos` in the `Host` header as a bucket name.
    send_ok(TestRequest::new("GET", "/photos/a.html", ALICE).header("host", "photos.lan:9001"))
        .await;
    console_server.stop().await;
}

#[tokio::test]
async fn audit_endpoint_lists_recent_requests_only_with_permission() {
    let console_server = start_console(Vec::new()).await;
    assert_eq!(
        TestRequest::new("PUT", "/photos", ALICE)
            .send(console_server.address)
            .await
            .status,
        StatusCode::OK
    );
    let get_recent_requests = async |credentials, path| {
        let response = TestRequest::new("GET", path, credentials)
            .service("tenfour")
            .send(console_server.address)
            .await;
        (
            response.status,
            serde_json::from_str::<Value>(&response.text()).unwrap(),
        )
    };
    assert_eq!(
        get_recent_requests(ALICE, "/-/admin/v1/audit").await.0,
        StatusCode::FORBIDDEN
    );
    let (status, body) = get_recent_requests(ROOT_CREDENTIALS, "/-/admin/v1/audit?limit=2").await;
    assert_eq!(status, StatusCode::OK, "{body}");
    let [denied_entry, create_entry] = &body["requests"].as_array().unwrap()[..] else {
        panic!("expected two requests: {body}")
    };
    assert_eq!(
        (
            &create_entry["method"],
            &create_entry["path"],
            &create_entry["status"]
        ),
        (&json!("PUT"), &json!("/photos"), &json!(200))
    );
    assert_eq!(
        (&denied_entry["action"], &denied_entry["decision"]),
        (&json!("tenfour:GetAuditLog"), &json!("deny"))
    );
    console_server.stop().await;
}

/// A mock OpenID Connect provider that records token requests, and accepts all of them.
#[derive(Default)]
struct MockIdentityProvider {
    url: String,
    id_token_nonce: Mutex<String>,
    token_requests: Mutex<Vec<(String, HashMap<String, String>)>>,
}

fn parse_form(text: &str) -> HashMap<String, String> {
    form_urlencoded::parse(text.as_bytes())
        .into_owned()
        .collect()
}

impl MockIdentityProvider {
    async fn start() -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let provider = Arc::new(Self {
            url,
            ..Self::default()
        });
        let provider_for_task = provider.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let provider_for_connection = provider_for_task.clone();
                let service = service_fn(move |request| {
                    handle_provider_request(provider_for_connection.clone(), request)
                });
                let builder = hyper::server::conn::http1::Builder::new();
                tokio::spawn(builder.serve_connection(TokioIo::new(stream), service));
            }
        });
        provider
    }
}

async fn handle_provider_request(
    provider: Arc<MockIdentityProvider>,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let url = &provider.url;
    let body = if request.method() == Method::POST {
        let authorization = request.headers()["authorization"]
            .to_str()
            .unwrap()
            .to_owned();
        let form_bytes = request.into_body().collect().await.unwrap().to_bytes();
        provider.token_requests.lock().unwrap().push((
            authorization,
            parse_form(std::str::from_utf8(&form_bytes).unwrap()),
        ));
        let claims = json!({ "iss": url, "nonce": *provider.id_token_nonce.lock().unwrap() });
        let token_parts = [json!({ "alg": "RS256" }), claims]
            .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
        json!({ "id_token": format!("{}.c2lnbmF0dXJl", token_parts.join(".")), "token_type": "Bearer" })
    } else {
        json!({
            "issuer": url, "jwks_uri": format!("{url}/keys"), "authorization_endpoint": format!("{url}/authorize?tenant=a"),
            "token_endpoint": format!("{url}/token"),
        })
    };
    Ok(Response::new(Full::new(body.to_string().into())))
}

#[tokio::test]
async fn sign_in_works_with_identity_provider() {
    let provider = MockIdentityProvider::start().await;
    let console_server = start_console(vec![SignInConfig {
        name: "Our company".to_owned(),
        url: provider.url.clone(),
        client: OAuthClient {
            id: "tenfour".to_owned(),
            secret: Some(SecretToken("s3cret/1".to_owned())),
        },
        role_arn: "arn:aws:iam::000000000000:role/console".to_owned(),
    }])
    .await;
    let address = console_server.address;
    let begin_sign_in_response = browser_get(
        address,
        "/-/console/sign-in/begin?provider=Our%20company",
        &[],
    )
    .await;
    let authorization_url = header_or_empty(&begin_sign_in_response, "location");
    assert!(
        begin_sign_in_response.status == StatusCode::SEE_OTHER
            && authorization_url.starts_with(&format!("{}/authorize?tenant=a&", provider.url)),
        "{authorization_url}"
    );
    let authorization_params = parse_form(authorization_url.split_once('?').unwrap().1);
    assert_eq!(
        (
            authorization_params["response_type"].as_str(),
            authorization_params["client_id"].as_str()
        ),
        ("code", "tenfour")
    );
    assert_eq!(
        authorization_params["redirect_uri"],
        format!("http://{address}/-/console/sign-in/done")
    );
    let set_cookie = header_or_empty(&begin_sign_in_response, "set-cookie");
    assert!(
        set_cookie.contains("HttpOnly") && set_cookie.contains("SameSite=Lax"),
        "{set_cookie}"
    );
    let sign_in_cookie = set_cookie.split(';').next().unwrap();
    provider
        .id_token_nonce
        .lock()
        .unwrap()
        .clone_from(&authorization_params["nonce"]);

    // The provider redirects the browser to a callback URL. The callback must fail if it carries an
    // error, or if its cookie, state or issuer does not match the sign-in attempt. In those cases
    // the console must not request a token.
    let callback_path = format!(
        "/-/console/sign-in/done?code=c0de&state={}",
        authorization_params["state"]
    );
    let wrong_issuer_callback = format!("{callback_path}&iss=https%3A%2F%2Fid.example");
    let cookie_header = [("cookie", sign_in_cookie)];
    for (path, headers) in [
        (callback_path.as_str(), &[][..]),
        (
            "/-/console/sign-in/done?code=c0de&state=x",
            &cookie_header[..],
        ),
        (
            "/-/console/sign-in/done?error=x&error_description=y",
            &cookie_header[..],
        ),
        (wrong_issuer_callback.as_str(), &cookie_header[..]),
    ] {
        let error_response = browser_get(address, path, headers).await;
        let redirect_location = header_or_empty(&error_response, "location");
        assert!(
            redirect_location.starts_with("/-/console/#error=")
                && !redirect_location.ends_with('y'),
            "{path}: {redirect_location}"
        );
    }
    assert!(provider.token_requests.lock().unwrap().is_empty());

    let callback_response =
        browser_get(address, &callback_path, &[("cookie", sign_in_cookie)]).await;
    let url_fragment = header_or_empty(&callback_response, "location")
        .strip_prefix("/-/console/#")
        .unwrap_or_default();
    let fragment_params = parse_form(url_fragment);
    assert_eq!(
        fragment_params.get("provider").map(String::as_str),
        Some("Our company"),
        "{url_fragment}"
    );
    assert!(
        fragment_params["id_token"].ends_with(".c2lnbmF0dXJl")
            && header_or_empty(&callback_response, "set-cookie").contains("Max-Age=0")
    );
    let token_requests = provider.token_requests.lock().unwrap().clone();
    let [(authorization, token_form)] = &token_requests[..] else {
        panic!("expected one token exchange: {token_requests:?}")
    };
    // RFC 6749 requires the client id and secret to be form-encoded before they are joined into the
    // Basic credentials.
    assert_eq!(authorization, "Basic dGVuZm91cjpzM2NyZXQlMkYx");
    assert_eq!(
        URL_SAFE_NO_PAD.encode(digest(&SHA256, token_form["code_verifier"].as_bytes())),
        authorization_params["code_challenge"]
    );
    assert_eq!(token_form["code"], "c0de");
    assert!(
        !token_form.contains_key("client_id"),
        "the form must omit client_id, since Basic authentication already identifies the client"
    );

    let other_nonce = "other".to_owned();
    provider
        .id_token_nonce
        .lock()
        .unwrap()
        .clone_from(&other_nonce);
    let wrong_nonce_response =
        browser_get(address, &callback_path, &[("cookie", sign_in_cookie)]).await;
    assert!(
        header_or_empty(&wrong_nonce_response, "location").contains("different%20sign-in"),
        "{}",
        header_or_empty(&wrong_nonce_response, "location")
    );
    console_server.stop().await;
}
