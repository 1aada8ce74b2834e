//! Documents of identity providers, over the network.
//!
//! Which addresses are asked is up to who may create providers, to the providers, and to who answers for their names. So it is HTTPS, and this
//! machine and what only it reaches are for providers that are there. It goes by the addresses that are connected to, however they are named. No
//! answer leads elsewhere, and of none is anything told to who asks, but for public keys and the token of who signs in.

use super::issuer::{Issuer, IssuerError};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{Request, StatusCode, Uri, header};
use std::fmt::Display;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tenfour_outbound::http_client::{HttpClient, RequestError, host, is_local, is_proxied, port};
use tenfour_types::Scaled as _;
use thiserror::Error;
use tokio::net::lookup_host;
use tokio::time::timeout;

/// Longest document, bytes.
const DOCUMENT_BYTES_MAX: usize = 256 << 10;
/// An answer is there after so long, its end included.
const WITHIN: Duration = Duration::from_secs(5);
/// So many addresses of a host are tried.
const ADDRESSES_MAX: usize = 4;
/// Leaves part of [`WITHIN`] for the response.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Limit for a lookup whose result is optional, because the proxy can resolve the name.
const OPTIONAL_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Why there is no document.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum FetchError {
    /// It is not asked for there.
    #[error(
        "{0} is not an address of HTTPS on another machine, nor are it and the provider's own both on this one"
    )]
    Address(String),
    /// It is not asked for at what the host's name stands for.
    #[error(
        "{0} is at {1}, which only this machine reaches: if the provider is to be there, set `local_identity_providers = true` for the gateway"
    )]
    Local(String, IpAddr),
    /// The provider does not answer, or not as it should.
    #[error("{0} could not be read: {1}")]
    Failed(String, String),
}

/// A form that is sent to a provider.
pub struct Post {
    /// It.
    pub form: String,
    /// Who sends it.
    pub authorization: Option<String>,
}

/// What is requested from a provider.
#[derive(Clone, Copy)]
pub enum Resource<'a> {
    /// The discovery document.
    Discovery,
    /// The signing keys.
    Keys,
    /// The response to a form.
    Form(&'a Post),
}

/// Requests a resource at a URL that the issuer names.
pub async fn request(url: &str, issuer: Issuer<'_>, resource: Resource<'_>) -> Result<Bytes, FetchError> {
    let uri: Uri = url.parse().map_err(|_| FetchError::Address(url.to_owned()))?;
    let address = (host(&uri).to_owned(), port(&uri));
    let found = async { Ok(lookup_host(address).await?.collect()) };
    fetch(url, issuer, found, resource).await
}

/// The same, where these are the addresses of the host.
async fn fetch(
    url: &str,
    issuer: Issuer<'_>,
    found: impl Future<Output = io::Result<Vec<SocketAddr>>>,
    resource: Resource<'_>,
) -> Result<Bytes, FetchError> {
    let uri: Uri = url.parse().map_err(|_| FetchError::Address(url.to_owned()))?;
    let is_provider_here = issuer.url.parse().is_ok_and(|provider| is_here(&provider));
    if !is_allowed(&uri, is_provider_here) {
        return Err(FetchError::Address(url.to_owned()));
    }
    let failed = |why: &(dyn Display + Sync)| FetchError::Failed(url.to_owned(), why.to_string());
    let asked = async {
        let is_guarded = !issuer.allows_local && !is_provider_here;
        let addresses = if !is_guarded && is_proxied(&uri) {
            // Leave the name to the proxy, unless it stands for this machine.
            let found = timeout(OPTIONAL_LOOKUP_TIMEOUT.scaled(), found).await.ok().and_then(Result::ok);
            found.filter(|found| found.iter().any(|address| is_local(address.ip())))
        } else {
            let found = found.await.map_err(|error| failed(&error))?;
            let is_good = |address: &SocketAddr| !is_guarded || !is_local(address.ip());
            let good: Vec<_> = found.iter().copied().filter(is_good).take(ADDRESSES_MAX).collect();
            if let (None, Some(address)) = (good.first(), found.first()) {
                return Err(FetchError::Local(url.to_owned(), address.ip()));
            }
            Some(good)
        };
        let client =
            issuer.client(&uri, addresses, CONNECT_TIMEOUT.scaled()).await.map_err(|error| failed(&error))?;
        get(&client, &uri, issuer, resource).await.map_err(|error| failed(&error))
    };
    timeout(WITHIN.scaled(), asked).await.map_err(|_| failed(&"no answer in time"))?
}

#[derive(Debug, thiserror::Error)]
enum GetError {
    #[error(transparent)]
    Issuer(#[from] IssuerError),
    #[error(transparent)]
    Invalid(#[from] hyper::http::Error),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("{0}")]
    Status(StatusCode),
    #[error("{0}")]
    Body(Box<dyn std::error::Error + Send + Sync>),
}

/// Asks for it, or says why it is not there.
async fn get(
    client: &HttpClient,
    uri: &Uri,
    issuer: Issuer<'_>,
    resource: Resource<'_>,
) -> Result<Bytes, GetError> {
    let authority = uri.authority().map_or("", |authority| authority.as_str());
    // Kubernetes serves its keys only as a JWK set, and answers 406 to a request for plain JSON.
    let accept = match resource {
        Resource::Keys => "application/jwk-set+json, application/json",
        Resource::Discovery | Resource::Form(_) => "application/json",
    };
    let (mut request, body) = match resource {
        Resource::Form(post) => {
            let request =
                Request::post(uri).header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
            (request, Bytes::from(post.form.clone()))
        }
        Resource::Discovery | Resource::Keys => (Request::get(uri), Bytes::new()),
    };
    request = request.header(header::HOST, authority).header(header::ACCEPT, accept);
    if let Resource::Form(Post { authorization: Some(authorization), .. }) = resource {
        request = request.header(header::AUTHORIZATION, authorization);
    } else if !matches!(resource, Resource::Form(_))
        && let Some(token) = issuer.bearer_token(uri).await?
    {
        request = request.header(header::AUTHORIZATION, token);
    }
    let answer = client.send(request.body(Full::new(body))?).await?;
    // A redirection too: it is not followed.
    if answer.status() != StatusCode::OK {
        return Err(GetError::Status(answer.status()));
    }
    let body = Limited::new(answer.into_body(), DOCUMENT_BYTES_MAX).collect().await;
    Ok(body.map_err(GetError::Body)?.to_bytes())
}

/// Whether an address may be asked, for a provider on this machine or elsewhere.
fn is_allowed(uri: &Uri, is_provider_here: bool) -> bool {
    if uri.authority().is_none_or(|at| at.as_str().contains('@')) {
        return false;
    }
    match uri.scheme_str() {
        Some("https") => is_provider_here || !is_here(uri),
        Some("http") => is_provider_here && is_here(uri),
        _ => false,
    }
}

/// Whether an address is said to be one of this machine alone.
fn is_here(uri: &Uri) -> bool {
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

    fn issuer(url: &str, allows_local: bool) -> Issuer<'_> {
        Issuer { url, allows_local, config: None }
    }

    #[test]
    fn only_https_is_asked_and_this_machine_for_its_own_providers() {
        let by = |url: &str, is_here| url.parse().is_ok_and(|uri| is_allowed(&uri, is_here));
        assert!(by("https://id.example/realms/a", false) && by("https://id.example/realms/a", true));
        for url in [
            "http://localhost:1/",
            "http://127.0.0.1:80/",
            "http://[::1]/x",
            "https://127.0.0.1/",
            "https://[::ffff:127.0.0.1]/",
        ] {
            assert!(by(url, true) && !by(url, false), "{url}");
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
            assert!(!by(url, true) && !by(url, false), "{url}");
        }
    }

    #[test]
    fn some_addresses_are_another_machine_s_for_each() {
        let local = |address: &str| is_local(address.parse().unwrap());
        for address in
            ["127.0.0.1", "127.9.9.9", "169.254.1.1", "0.0.0.0", "::1", "::", "fe80::1", "::ffff:127.0.0.1"]
        {
            assert!(local(address), "{address}");
        }
        for address in ["10.0.0.1", "192.168.1.1", "203.0.113.1", "2001:db8::1", "fd00::1"] {
            assert!(!local(address), "{address}");
        }
    }

    #[tokio::test]
    async fn what_a_name_stands_for_decides_and_not_the_name() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = server.local_addr().unwrap();
        let found = || std::future::ready(io::Result::Ok(vec![at]));
        let url = "https://id.example/keys";
        let refused =
            fetch(url, issuer("https://id.example", false), found(), Resource::Keys).await.unwrap_err();
        assert_eq!(refused, FetchError::Local(url.to_owned(), at.ip()));
        assert!(refused.to_string().contains("local_identity_providers"), "{refused}");
        // Where that is wished, it is asked, by TLS; nobody was before.
        let asked = async {
            let (mut client, _) = server.accept().await.unwrap();
            client.read_u8().await.unwrap()
        };
        let (first, failed) =
            tokio::join!(asked, fetch(url, issuer("https://id.example", true), found(), Resource::Keys));
        assert_eq!(first, 22, "a handshake");
        assert!(matches!(failed, Err(FetchError::Failed(..))), "{failed:?}");
    }

    #[tokio::test]
    async fn documents_are_read_and_redirections_are_not_followed() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = server.local_addr().unwrap();
        let answering = async {
            for answer in [
                "200 OK\r\ncontent-length: 2\r\n\r\n{}",
                "302 Found\r\nlocation: /b\r\ncontent-length: 0\r\n\r\n",
            ] {
                let (mut client, _) = server.accept().await.unwrap();
                let mut asked = [0; 1024];
                let read = client.read(&mut asked).await.unwrap();
                let asked = String::from_utf8_lossy(&asked[..read]).to_lowercase();
                assert!(
                    asked.starts_with("get /a?b http/1.1\r\n") && asked.contains(&format!("host: {at}\r\n")),
                    "{asked}"
                );
                client.write_all(format!("HTTP/1.1 {answer}").as_bytes()).await.unwrap();
            }
        };
        let url = format!("http://{at}/a?b");
        let asking = async {
            let provider = format!("http://{at}");
            let read = || request(&url, issuer(&provider, false), Resource::Discovery);
            (read().await, read().await)
        };
        let ((), (read, moved)) = tokio::join!(answering, asking);
        assert_eq!(read.unwrap(), "{}");
        assert_eq!(moved, Err(FetchError::Failed(url.clone(), "302 Found".to_owned())));
    }
}
