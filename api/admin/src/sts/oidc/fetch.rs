//! HTTP client for OpenID Connect identity providers (issuers).
//!
//! The destination of a request is not trusted. Anyone who may register a provider with IAM can
//! choose the destination. So can the provider itself, through its discovery document or its DNS
//! records. The following rules prevent server-side request forgery:
//!
//! - HTTPS is required, unless both the provider's URL and the requested URL are on localhost.
//! - Local (loopback and link-local) addresses are allowed only if the provider is on localhost, or
//!   if the gateway's `local_identity_providers` option is set. This check applies to the resolved
//!   addresses, not to host names.
//! - Redirects are not followed.
//! - The gateway never passes a provider's raw response to its own clients. It extracts only public
//!   keys and the ID token of the user who is signing in.

use super::issuer::{Issuer, IssuerError};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{Request, StatusCode, Uri, header};
use std::fmt::Display;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tenfour_outbound::http_client::{
    HttpClient, RequestError, is_host_relative, is_proxied, port_or_default, unbracketed_host,
};
use tenfour_types::Scaled as _;
use thiserror::Error;
use tokio::net::lookup_host;
use tokio::time::timeout;

/// Maximum size of a response body.
const RESPONSE_BYTES_MAX: usize = 256 << 10;
/// Timeout for a whole request, including the response body.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of resolved addresses to try per host.
const ADDRESSES_MAX: usize = 4;
/// Timeout for connecting. Shorter than [`FETCH_TIMEOUT`], to leave time for the response.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for the DNS lookup when an HTTP proxy is configured for the URL and local addresses are
/// allowed. In that case a failed lookup is not an error, because the proxy can resolve the name
/// itself.
const PROXIED_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum FetchError {
    #[error(
        "{0} is not allowed: an identity provider's URL must use HTTPS and a remote host, unless both the URL and the \
         provider are on this machine"
    )]
    UrlNotAllowed(String),
    /// The host name resolves only to loopback or link-local addresses, which are not allowed.
    #[error(
        "the host of the identity provider URL {0} resolves to the local address {1}; to allow this, set \
         `local_identity_providers = true` for the gateway"
    )]
    LocalAddress(String, IpAddr),
    /// The provider is unreachable, or sent an error or invalid response.
    #[error("failed to fetch {0}: {1}")]
    Failed(String, String),
}

/// A form to POST to a provider.
pub struct FormPost {
    pub encoded_body: String,
    pub authorization_header: Option<String>,
}

/// The resource requested from a provider.
#[derive(Clone, Copy)]
pub enum ProviderResource<'a> {
    /// The OpenID Connect discovery document, which lists the provider's endpoints.
    Discovery,
    /// The public keys with which the provider's tokens are verified (JWKS).
    SigningKeys,
    /// The response to a POST of this form, for example to the token endpoint.
    FormResponse(&'a FormPost),
}

/// Fetches one of the issuer's resources from `url`.
pub async fn fetch_resource(
    url: &str,
    issuer: Issuer<'_>,
    resource: ProviderResource<'_>,
) -> Result<Bytes, FetchError> {
    let uri: Uri = url
        .parse()
        .map_err(|_| FetchError::UrlNotAllowed(url.to_owned()))?;
    let host_and_port = (unbracketed_host(&uri).to_owned(), port_or_default(&uri));
    let dns_lookup = async { Ok(lookup_host(host_and_port).await?.collect()) };
    fetch_with_lookup(url, issuer, dns_lookup, resource).await
}

/// Like `fetch_resource`, but `dns_lookup` supplies the host's addresses.
async fn fetch_with_lookup(
    url: &str,
    issuer: Issuer<'_>,
    dns_lookup: impl Future<Output = io::Result<Vec<SocketAddr>>>,
    resource: ProviderResource<'_>,
) -> Result<Bytes, FetchError> {
    let uri: Uri = url
        .parse()
        .map_err(|_| FetchError::UrlNotAllowed(url.to_owned()))?;
    let is_provider_on_localhost = issuer
        .url
        .parse()
        .is_ok_and(|provider_uri| is_localhost(&provider_uri));
    if !is_destination_allowed(&uri, is_provider_on_localhost) {
        return Err(FetchError::UrlNotAllowed(url.to_owned()));
    }
    let fetch_error =
        |reason: &(dyn Display + Sync)| FetchError::Failed(url.to_owned(), reason.to_string());
    let fetch_future = async {
        let forbids_local_addresses = !issuer.allows_local_addresses && !is_provider_on_localhost;
        let pinned_addresses = if !forbids_local_addresses && is_proxied(&uri) {
            // The proxy cannot reach this machine's local addresses. If the name resolves to a
            // local address, connect directly to the resolved addresses. Otherwise, let the proxy
            // resolve the name.
            let resolved_addresses = timeout(PROXIED_LOOKUP_TIMEOUT.scaled(), dns_lookup)
                .await
                .ok()
                .and_then(Result::ok);
            resolved_addresses.filter(|addresses| {
                addresses
                    .iter()
                    .any(|address| is_host_relative(address.ip()))
            })
        } else {
            let resolved_addresses = dns_lookup.await.map_err(|error| fetch_error(&error))?;
            let is_permitted =
                |address: &SocketAddr| !forbids_local_addresses || !is_host_relative(address.ip());
            let permitted_addresses: Vec<_> = resolved_addresses
                .iter()
                .copied()
                .filter(is_permitted)
                .take(ADDRESSES_MAX)
                .collect();
            if let (None, Some(address)) = (permitted_addresses.first(), resolved_addresses.first())
            {
                return Err(FetchError::LocalAddress(url.to_owned(), address.ip()));
            }
            Some(permitted_addresses)
        };
        let client = issuer
            .build_client(&uri, pinned_addresses, CONNECT_TIMEOUT.scaled())
            .await
            .map_err(|error| fetch_error(&error))?;
        send_request(&client, &uri, issuer, resource)
            .await
            .map_err(|error| fetch_error(&error))
    };
    timeout(FETCH_TIMEOUT.scaled(), fetch_future)
        .await
        .map_err(|_| fetch_error(&"timed out"))?
}

#[derive(Debug, thiserror::Error)]
enum HttpError {
    #[error(transparent)]
    Issuer(#[from] IssuerError),
    #[error(transparent)]
    InvalidRequest(#[from] hyper::http::Error),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("{0}")]
    UnexpectedStatus(StatusCode),
    #[error("{0}")]
    ReadBody(Box<dyn std::error::Error + Send + Sync>),
}

/// Sends the request with `client`, and returns the response body.
async fn send_request(
    client: &HttpClient,
    uri: &Uri,
    issuer: Issuer<'_>,
    resource: ProviderResource<'_>,
) -> Result<Bytes, HttpError> {
    let authority = uri.authority().map_or("", |authority| authority.as_str());
    // Kubernetes serves its keys only as `application/jwk-set+json`, and responds with 406 to a
    // request that accepts only plain JSON.
    let accept_header = match resource {
        ProviderResource::SigningKeys => "application/jwk-set+json, application/json",
        ProviderResource::Discovery | ProviderResource::FormResponse(_) => "application/json",
    };
    let (mut request, body) = match resource {
        ProviderResource::FormResponse(form_post) => {
            let request = Request::post(uri)
                .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
            (request, Bytes::from(form_post.encoded_body.clone()))
        }
        ProviderResource::Discovery | ProviderResource::SigningKeys => {
            (Request::get(uri), Bytes::new())
        }
    };
    request = request
        .header(header::HOST, authority)
        .header(header::ACCEPT, accept_header);
    if let ProviderResource::FormResponse(FormPost {
        authorization_header: Some(authorization),
        ..
    }) = resource
    {
        request = request.header(header::AUTHORIZATION, authorization);
    } else if !matches!(resource, ProviderResource::FormResponse(_))
        && let Some(bearer_header) = issuer.bearer_header_for(uri).await?
    {
        request = request.header(header::AUTHORIZATION, bearer_header);
    }
    let response = client.send(request.body(Full::new(body))?).await?;
    // Any other status is an error. That includes redirects, which are not followed.
    if response.status() != StatusCode::OK {
        return Err(HttpError::UnexpectedStatus(response.status()));
    }
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX)
        .collect()
        .await;
    Ok(body.map_err(HttpError::ReadBody)?.to_bytes())
}

/// Whether a URL may be requested. Only a provider that is itself on localhost may use localhost
/// URLs. Plain HTTP is allowed only to localhost.
fn is_destination_allowed(uri: &Uri, is_provider_on_localhost: bool) -> bool {
    if uri
        .authority()
        .is_none_or(|authority| authority.as_str().contains('@'))
    {
        return false;
    }
    match uri.scheme_str() {
        Some("https") => is_provider_on_localhost || !is_localhost(uri),
        Some("http") => is_provider_on_localhost && is_localhost(uri),
        _ => false,
    }
}

/// Whether the URL's host is `localhost`, or a loopback or unspecified IP address.
fn is_localhost(uri: &Uri) -> bool {
    let Some(host) = uri.host() else { return false };
    let address: Option<IpAddr> = host.trim_matches(['[', ']']).parse().ok();
    let address = address.map(|address| address.to_canonical());
    host.eq_ignore_ascii_case("localhost")
        || address.is_some_and(|address| address.is_loopback() || address.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    fn unconfigured_issuer(url: &str, allows_local_addresses: bool) -> Issuer<'_> {
        Issuer {
            url,
            allows_local_addresses,
            config: None,
        }
    }

    #[test]
    fn https_is_required_except_for_local_providers() {
        let is_url_allowed = |url: &str, is_provider_on_localhost| {
            url.parse()
                .is_ok_and(|uri| is_destination_allowed(&uri, is_provider_on_localhost))
        };
        assert!(
            is_url_allowed("https://id.example/realms/a", false)
                && is_url_allowed("https://id.example/realms/a", true)
        );
        for url in [
            "http://localhost:1/",
            "http://127.0.0.1:80/",
            "http://[::1]/x",
            "https://127.0.0.1/",
            "https://[::ffff:127.0.0.1]/",
        ] {
            assert!(
                is_url_allowed(url, true) && !is_url_allowed(url, false),
                "{url}"
            );
        }
        for url in [
            "http://id.example/",
            "http://10.0.0.1/",
            "http://169.254.169.254/latest",
            "http://localhost.example/",
            "http://127.0.0.1@id.example/",
            "https://user:word@id.example/",
            "ftp://localhost/",
            "/path",
        ] {
            assert!(
                !is_url_allowed(url, true) && !is_url_allowed(url, false),
                "{url}"
            );
        }
    }

    #[test]
    fn loopback_and_link_local_addresses_are_local() {
        let is_local_address = |address: &str| is_host_relative(address.parse().unwrap());
        for address in [
            "127.0.0.1",
            "127.9.9.9",
            "169.254.1.1",
            "0.0.0.0",
            "::1",
            "::",
            "fe80::1",
            "::ffff:127.0.0.1",
        ] {
            assert!(is_local_address(address), "{address}");
        }
        for address in [
            "10.0.0.1",
            "192.168.1.1",
            "203.0.113.1",
            "2001:db8::1",
            "fd00::1",
        ] {
            assert!(!is_local_address(address), "{address}");
        }
    }

    #[tokio::test]
    async fn resolved_address_is_checked_not_hostname() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let dns_lookup = || std::future::ready(io::Result::Ok(vec![address]));
        let url = "https://id.example/keys";
        let error = fetch_with_lookup(
            url,
            unconfigured_issuer("https://id.example", false),
            dns_lookup(),
            ProviderResource::SigningKeys,
        )
        .await
        .unwrap_err();
        assert_eq!(
            error,
            FetchError::LocalAddress(url.to_owned(), address.ip())
        );
        assert!(
            error.to_string().contains("local_identity_providers"),
            "{error}"
        );
        // Fetch again with `allows_local_addresses`. The first connection that the server accepts
        // must start with a TLS handshake. This shows that the rejected fetch above never
        // connected.
        let read_first_byte = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_u8().await.unwrap()
        };
        let (first_byte, result) = tokio::join!(
            read_first_byte,
            fetch_with_lookup(
                url,
                unconfigured_issuer("https://id.example", true),
                dns_lookup(),
                ProviderResource::SigningKeys
            )
        );
        assert_eq!(first_byte, 22, "expected the first byte of a TLS handshake");
        assert!(matches!(result, Err(FetchError::Failed(..))), "{result:?}");
    }

    #[tokio::test]
    async fn fetches_documents_without_following_redirects() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server_task = async {
            for response in [
                "200 OK\r\ncontent-length: 2\r\n\r\n{}",
                "302 Found\r\nlocation: /b\r\ncontent-length: 0\r\n\r\n",
            ] {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut buffer = [0; 1024];
                let len = stream.read(&mut buffer).await.unwrap();
                let request_text = String::from_utf8_lossy(&buffer[..len]).to_lowercase();
                assert!(
                    request_text.starts_with("get /a?b http/1.1\r\n")
                        && request_text.contains(&format!("host: {address}\r\n")),
                    "{request_text}"
                );
                stream
                    .write_all(format!("HTTP/1.1 {response}").as_bytes())
                    .await
                    .unwrap();
            }
        };
        let url = format!("http://{address}/a?b");
        let client_task = async {
            let provider_url = format!("http://{address}");
            let fetch = || {
                fetch_resource(
                    &url,
                    unconfigured_issuer(&provider_url, false),
                    ProviderResource::Discovery,
                )
            };
            (fetch().await, fetch().await)
        };
        let ((), (first_result, redirect_result)) = tokio::join!(server_task, client_task);
        assert_eq!(first_result.unwrap(), "{}");
        assert_eq!(
            redirect_result,
            Err(FetchError::Failed(url.clone(), "302 Found".to_owned()))
        );
    }
}
