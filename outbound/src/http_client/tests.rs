//! Tests of proxy selection, and of requests through mock proxies on loopback.

use super::*;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;

/// The `Proxy-Authorization` value for `user:secret`. It is in lower case, because
/// `respond_to_request` converts the request's headers to lower case.
const PROXY_CREDENTIALS: &str = "basic dxnlcjpzzwnyzxq=";

fn client_with_env(options: HttpClientOptions<'_>, env_vars: &[(&str, &str)]) -> HttpClient {
    let read_env = |name: &str| {
        env_vars
            .iter()
            .find(|pair| pair.0 == name)
            .map(|pair| pair.1.to_owned())
    };
    HttpClient::with_proxy_matcher(options, Arc::new(build_proxy_matcher(read_env))).unwrap()
}

/// Binds a listener for a mock proxy or server. Returns the listener and its URL, which includes a
/// password.
async fn bind_mock_listener() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://user:secret@{}", listener.local_addr().unwrap());
    (listener, url)
}

/// Reads one request without a body, and responds with `status_text`. Returns the request head
/// (request line and headers) in lower case.
async fn respond_to_request(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    status_text: &str,
) -> String {
    let mut request_head = Vec::new();
    while !request_head.ends_with(b"\r\n\r\n") {
        request_head.push(stream.read_u8().await.unwrap());
    }
    stream
        .write_all(format!("HTTP/1.1 {status_text}\r\n\r\n").as_bytes())
        .await
        .unwrap();
    stream.flush().await.unwrap();
    String::from_utf8(request_head).unwrap().to_lowercase()
}

async fn serve_one_request(listener: &TcpListener, status_text: &str) -> String {
    respond_to_request(&mut listener.accept().await.unwrap().0, status_text).await
}

async fn get_status(client: &HttpClient, url: &str) -> Result<u16, RequestError> {
    let response = client
        .send(Request::get(url).body(Full::default()).unwrap())
        .await?;
    Ok(response.status().as_u16())
}

#[tokio::test]
async fn https_is_tunnelled_and_verified_end_to_end() {
    let certified_key = rcgen::generate_simple_self_signed(["service.invalid".to_owned()]).unwrap();
    let ca_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&ca_file, certified_key.cert.pem()).unwrap();
    let private_key = PrivatePkcs8KeyDer::from(certified_key.signing_key.serialize_der());
    let tls_config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certified_key.cert.der().clone()], private_key.into());
    let acceptor = TlsAcceptor::from(Arc::new(tls_config.unwrap()));
    let (proxy_listener, proxy_url) = bind_mock_listener().await;
    let client = client_with_env(
        HttpClientOptions {
            ca_file: Some(ca_file.path()),
            ..HttpClientOptions::default()
        },
        &[("HTTPS_PROXY", &proxy_url)],
    );
    // The mock proxy also acts as the destination server inside the tunnel.
    let serve_tunnel = async || {
        let (mut stream, _) = proxy_listener.accept().await.unwrap();
        let connect_head = respond_to_request(&mut stream, "200 OK").await;
        let mut stream = acceptor.accept(stream).await.ok()?;
        Some((
            connect_head,
            respond_to_request(&mut stream, "204 No Content").await,
        ))
    };

    let (request_heads, status) = tokio::join!(
        serve_tunnel(),
        get_status(&client, "https://service.invalid/a")
    );
    let (connect_head, request_head) = request_heads.unwrap();
    assert_eq!(status.unwrap(), 204);
    assert!(
        connect_head.starts_with("connect service.invalid:443 ")
            && connect_head.contains(PROXY_CREDENTIALS),
        "{connect_head}"
    );
    assert!(
        request_head.starts_with("get /a ") && !request_head.contains("proxy-authorization"),
        "{request_head}"
    );

    let (request_heads, status) = tokio::join!(
        serve_tunnel(),
        get_status(&client, "https://other.invalid/a")
    );
    assert!(
        request_heads.is_none() && status.is_err(),
        "a certificate for another host name must be rejected"
    );
}

#[tokio::test]
async fn http_is_forwarded_with_an_absolute_url() {
    let (proxy_listener, proxy_url) = bind_mock_listener().await;
    let client = client_with_env(HttpClientOptions::default(), &[("http_proxy", &proxy_url)]);
    let (request_head, status) = tokio::join!(
        serve_one_request(&proxy_listener, "204 No Content"),
        get_status(&client, "http://service.invalid/a?b")
    );
    assert_eq!(status.unwrap(), 204);
    assert!(
        request_head.starts_with("get http://service.invalid/a?b ")
            && request_head.contains(PROXY_CREDENTIALS),
        "{request_head}"
    );
}

#[tokio::test]
async fn loopback_bypasses_the_proxy_and_gets_no_credentials() {
    let (_proxy, proxy_url) = bind_mock_listener().await;
    let (server_listener, _) = bind_mock_listener().await;
    let client = client_with_env(HttpClientOptions::default(), &[("HTTP_PROXY", &proxy_url)]);
    let server_url = format!("http://{}/a", server_listener.local_addr().unwrap());
    let (request_head, status) = tokio::join!(
        serve_one_request(&server_listener, "204 No Content"),
        get_status(&client, &server_url)
    );
    assert_eq!(status.unwrap(), 204);
    assert!(
        request_head.starts_with("get /a ") && !request_head.contains("proxy-authorization"),
        "{request_head}"
    );
}

#[tokio::test]
async fn tunnel_is_requested_to_pinned_address() {
    let (proxy_listener, proxy_url) = bind_mock_listener().await;
    let (server_listener, _) = bind_mock_listener().await;
    let server_address = server_listener.local_addr().unwrap();
    let options = HttpClientOptions {
        pinned_addresses: Some(vec![server_address]),
        ..HttpClientOptions::default()
    };
    let connector = client_with_env(options, &[("HTTPS_PROXY", &proxy_url)]).connector;
    let uri = Uri::from_static("https://service.invalid/");
    assert!(
        connector.proxy_for(&uri).is_none(),
        "a host that resolved to loopback must bypass the proxy"
    );
    // The mock server listens on loopback, which normally bypasses the proxy. Select the proxy
    // explicitly to test the tunnel.
    let selected_proxy = connector.proxy_matcher.intercept(&uri);
    let (connect_head, stream) = tokio::join!(
        serve_one_request(&proxy_listener, "200 OK"),
        connector.connect(uri, selected_proxy.as_ref())
    );
    assert!(
        stream.is_ok() && connect_head.starts_with(&format!("connect {server_address} ")),
        "{connect_head}"
    );
}

#[tokio::test]
async fn proxy_errors_name_the_proxy_without_its_password() {
    let (proxy_listener, proxy_url) = bind_mock_listener().await;
    let proxy_address = proxy_listener.local_addr().unwrap().to_string();
    let denied_client =
        client_with_env(HttpClientOptions::default(), &[("HTTPS_PROXY", &proxy_url)]);
    let (_, denied_result) = tokio::join!(
        serve_one_request(&proxy_listener, "403 Forbidden"),
        get_status(&denied_client, "https://service.invalid/")
    );
    let socks_client = client_with_env(
        HttpClientOptions::default(),
        &[("HTTPS_PROXY", &proxy_url.replace("http:", "socks5:"))],
    );
    for result in [
        denied_result,
        get_status(&socks_client, "https://service.invalid/").await,
    ] {
        let message = result.unwrap_err().message_with_stage();
        assert!(
            message.contains(&proxy_address) && !message.contains("secret"),
            "{message}"
        );
    }
}

/// This test opens no connection.
#[test]
fn excluded_and_local_hosts_bypass_the_proxy() {
    let is_proxied = |no_proxy: &str, host: &str| {
        let proxy_matcher = build_proxy_matcher(|name| match name {
            "HTTPS_PROXY" => Some("proxy.invalid:3128".to_owned()),
            "NO_PROXY" => Some(no_proxy.to_owned()),
            _ => None,
        });
        connector::proxy_for(&proxy_matcher, &format!("https://{host}/").parse().unwrap()).is_some()
    };
    let no_proxy = "corp.invalid, 192.0.2.0/24";
    for host in [
        "service.invalid",
        "notcorp.invalid",
        "localhost.invalid",
        "203.0.113.1",
    ] {
        assert!(
            is_proxied(no_proxy, host) && !is_proxied("*", host),
            "{host}"
        );
    }
    for host in ["corp.invalid", "vault.corp.invalid", "192.0.2.7"] {
        assert!(!is_proxied(no_proxy, host), "{host}");
    }
    for host in [
        "LocalHost.",
        "a.localhost",
        "127.0.0.2",
        "[::1]",
        "[::ffff:127.0.0.1]",
        "169.254.1.1",
    ] {
        assert!(!is_proxied("", host), "{host}");
    }
}
