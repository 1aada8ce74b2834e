//! Virtual-hosted-style addressing: determines which bucket a request's `Host` names.
//!
//! A client names its bucket either in the path or as a host prefix, as in `photos.s3.example.com`.
//! The prefix is honoured only if the rest of the host is the gateway's configured `domain`.
//! Requests to other hosts are parsed as path-style.
//!
//! Parsing a virtual-hosted request as path-style is dangerous: ListObjects would become
//! ListBuckets, and DeleteObject would become DeleteBucket. The gateway therefore rejects a request
//! whose host is outside the domain and starts with a bucket's name. Such a request is called
//! *misaddressed* (see [`MisaddressedRequestHandler`]).

use super::signature::RequestRules;
use crate::errors::{self, Rejection, to_s3_error};
use crate::query::{Query, percent_decode};
use hyper::http::request::Parts;
use hyper::http::{Extensions, Uri};
use hyper::{HeaderMap, Method, header};
use s3s::host::{S3Host, SingleDomain, VirtualHost};
use s3s::route::S3Route;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{Body, S3ErrorCode, S3Request, S3Response, S3Result};
use std::net::IpAddr;
use std::sync::Arc;
use tenfour_metadata_client::api::Config;
use tenfour_ops::Backend;
use tenfour_ops::requester::Requester;
use tenfour_ops::users::ConfigRefresher;
use tenfour_types::BucketName;
use thiserror::Error;

/// Query parameters that occur in object listings, but never in ListBuckets.
const LIST_OBJECTS_PARAMETERS: [&str; 9] = [
    "list-type",
    "delimiter",
    "encoding-type",
    "marker",
    "max-keys",
    "start-after",
    "fetch-owner",
    "versions",
    "uploads",
];

/// The domain for virtual-hosted buckets is invalid.
#[derive(Debug, Error)]
#[error("invalid domain '{0}' for virtual-hosted buckets: expected a name such as s3.example.com")]
pub struct DomainError(String);

/// Validates the configured domain, and returns it without surrounding whitespace.
pub fn validate_domain(configured_domain: &str) -> Result<String, DomainError> {
    let domain = configured_domain.trim();
    SingleDomain::new(domain.trim_end_matches('.'))
        .map_err(|_| DomainError(configured_domain.to_owned()))?;
    Ok(domain.to_owned())
}

/// Returns the `Host` header, or an empty string if there is none.
fn host_header(headers: &HeaderMap) -> &str {
    headers
        .get(header::HOST)
        .and_then(|host| host.to_str().ok())
        .unwrap_or_default()
}

/// Returns the host name without its port and trailing dot, or `None` for an IP address. The port
/// is dropped because a proxy may listen on a different port than the gateway.
fn host_name(host: &str) -> Option<&str> {
    let name = host.split_once(':').map_or(host, |(name, _)| name);
    let name = name.strip_suffix('.').unwrap_or(name);
    (!name.is_empty() && !name.starts_with('[') && name.parse::<IpAddr>().is_err()).then_some(name)
}

/// Returns the bucket name that precedes `domain` in `host`.
fn bucket_from_host(domain: &str, host: &str) -> Option<String> {
    let domain = host_name(domain)?;
    let host = host_name(host)?;
    let (bucket, rest) = host.split_at_checked(host.len().checked_sub(domain.len() + 1)?)?;
    let is_subdomain = rest
        .strip_prefix('.')
        .is_some_and(|rest| rest.eq_ignore_ascii_case(domain));
    (is_subdomain && !bucket.is_empty()).then(|| bucket.to_ascii_lowercase())
}

/// Returns whether `host` is `domain` or a subdomain of it.
fn is_within_domain(domain: &str, host: &str) -> bool {
    let is_domain_itself = host_name(domain)
        .zip(host_name(host))
        .is_some_and(|(domain, host)| domain.eq_ignore_ascii_case(host));
    is_domain_itself || bucket_from_host(domain, host).is_some()
}

/// Returns whether the request names its bucket in the host.
pub fn is_virtual_hosted(headers: &HeaderMap, rules: &RequestRules) -> bool {
    rules
        .domain
        .as_ref()
        .is_some_and(|domain| bucket_from_host(domain, host_header(headers)).is_some())
}

/// Returns whether the request addresses an object rather than a bucket.
pub fn addresses_object(parts: &Parts, rules: &RequestRules) -> bool {
    let path = parts.uri.path().trim_start_matches('/');
    if is_virtual_hosted(&parts.headers, rules) {
        return !path.is_empty();
    }
    path.split_once('/').is_some_and(|(_, key)| !key.is_empty())
}

/// Returns the request's bucket and its object key, which is still percent-encoded. The bucket
/// comes from the host or from the path.
pub fn bucket_and_encoded_key<'a>(
    headers: &HeaderMap,
    uri: &'a Uri,
    domain: Option<&str>,
) -> Option<(BucketName, &'a str)> {
    let path = uri.path().strip_prefix('/').unwrap_or_default();
    if let Some(bucket) = domain.and_then(|domain| bucket_from_host(domain, host_header(headers))) {
        return Some((BucketName::new(&bucket).ok()?, path));
    }
    let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
    Some((BucketName::new(&percent_decode(bucket, false)?).ok()?, key))
}

/// The configured domain for virtual-hosted buckets. Tells the S3 library (s3s) which bucket a
/// subdomain names. Any other host uses path-style addressing.
pub struct VirtualHostDomain(pub String);

impl S3Host for VirtualHostDomain {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        let virtual_host = VirtualHost::new(host);
        Ok(match bucket_from_host(&self.0, host) {
            Some(bucket) => virtual_host.with_bucket(bucket),
            None => virtual_host,
        })
    }
}

/// Returns whether the host name has several DNS labels, so that it could start with a bucket name.
fn may_have_bucket_prefix(host: &str) -> bool {
    host_name(host).is_some_and(|host| host.contains('.'))
}

/// Rejects a request that parses as ListBuckets, but was meant as an object listing. A sync client
/// would mistake the ListBuckets response for an empty bucket, and delete its own copies of the
/// objects.
///
/// For example, a virtual-hosted request may use the wrong domain and name a bucket that does not
/// exist. The check for misaddressed requests misses it, because that check matches only existing
/// buckets.
pub fn reject_misparsed_list_objects(
    operation_name: &str,
    headers: &HeaderMap,
    uri: &Uri,
) -> Result<(), Rejection> {
    if operation_name != "ListBuckets"
        || !may_have_bucket_prefix(host_header(headers))
        || !Query::parse(uri.query()).is_some_and(|query| query.has_any(&LIST_OBJECTS_PARAMETERS))
    {
        return Ok(());
    }
    let message = format!(
        "This request lists objects, but its path names no bucket, and the host '{}' is not a \
         subdomain of the gateway's `domain`. Set `domain` in the gateway's configuration \
         (`tenfour up --domain`), or configure the client to use path-style addressing.",
        host_header(headers)
    );
    Err(errors::invalid_request(message))
}

/// Checks that creating `bucket` would not make the request's own host name unusable. That happens
/// if the host is outside the domain and starts with the bucket's name. All later requests to the
/// host would then be rejected as misaddressed ([`MisaddressedRequestHandler`]).
pub fn check_bucket_name_against_host(
    bucket: &BucketName,
    headers: &HeaderMap,
    domain: Option<&str>,
) -> Result<(), Rejection> {
    let host = host_header(headers);
    let Some(host_without_port) =
        host_name(host).filter(|_| !domain.is_some_and(|domain| is_within_domain(domain, host)))
    else {
        return Ok(());
    };
    if !host_without_port
        .to_ascii_lowercase()
        .strip_prefix(bucket.as_str())
        .is_some_and(|rest| rest.starts_with('.'))
    {
        return Ok(());
    }
    let message = format!(
        "The host '{host_without_port}' begins with '{bucket}'. If that bucket existed, requests to '{host_without_port}' \
         would be ambiguous and would be rejected. Choose another bucket name, or first set \
         `domain = \"{host_without_port}\"` in the gateway's configuration (`tenfour up --domain {host_without_port}`)."
    );
    Err(errors::invalid_request(message))
}

/// A host name split into a leading bucket name and the rest.
struct BucketPrefixedHost {
    bucket: BucketName,
    parent_domain: String,
}

impl BucketPrefixedHost {
    /// Splits `host` after the name of an existing bucket. Returns `None` if the host starts with
    /// no such name, or is within `domain`. Bucket names may contain dots, so each dot is tried as
    /// the split point.
    fn split_at_existing_bucket(host: &str, domain: Option<&str>, config: &Config) -> Option<Self> {
        if domain.is_some_and(|domain| is_within_domain(domain, host)) {
            return None;
        }
        let host = host_name(host)?.to_ascii_lowercase();
        host.match_indices('.').find_map(|(dot_index, _)| {
            let bucket = BucketName::new(&host[..dot_index]).ok()?;
            let bucket_exists = config.buckets.contains_key(&bucket);
            bucket_exists.then(|| Self {
                bucket,
                parent_domain: host[dot_index + 1..].to_owned(),
            })
        })
    }

    /// Builds the error for a misaddressed request to `host`.
    fn to_misaddressed_error(&self, host: &str) -> Rejection {
        let Self {
            bucket,
            parent_domain,
        } = self;
        let message = format!(
            "The host '{host}' begins with the bucket name '{bucket}', but '{parent_domain}' is not the \
             gateway's `domain` for virtual-hosted buckets. Set `domain = \"{parent_domain}\"` in the \
             gateway's configuration (`tenfour up --domain {parent_domain}`), or configure the client to \
             use path-style addressing. If '{host}' is the gateway's own name, set `domain` to \
             '{host}'."
        );
        errors::invalid_request(message)
    }
}

/// Rejects virtual-hosted-style requests to hosts outside the configured domain.
///
/// The signature is verified first, so that a bad signature gets the usual error. For that check
/// the bucket is taken from the host, as the client intended.
pub struct MisaddressedRequestHandler {
    host_resolver: MisaddressedHostResolver,
    config_refresher: ConfigRefresher,
    /// A separate s3s service that verifies a misaddressed request's signature and then rejects the
    /// request.
    pub rejecting_service: S3Service,
}

impl MisaddressedRequestHandler {
    /// `service_builder` must already be configured to verify signatures.
    pub fn new(
        backend: Arc<dyn Backend>,
        domain: Option<&String>,
        mut service_builder: S3ServiceBuilder,
    ) -> Self {
        let config_refresher = ConfigRefresher::new(backend.clone());
        let host_resolver = MisaddressedHostResolver {
            backend,
            domain: domain.cloned(),
        };
        service_builder.set_host(host_resolver.clone());
        service_builder.set_route(host_resolver.clone());
        Self {
            host_resolver,
            config_refresher,
            rejecting_service: service_builder.build(),
        }
    }

    /// Returns `None` unless the request is misaddressed. If it is, returns a copy of `rules` whose
    /// `domain` is the part of the host after the bucket name. With those rules, the request is
    /// parsed as the client intended.
    pub async fn rules_if_misaddressed(
        &self,
        parts: &Parts,
        rules: &RequestRules,
    ) -> Result<Option<RequestRules>, Rejection> {
        let host = host_header(&parts.headers);
        let is_in_domain = self
            .host_resolver
            .domain
            .as_deref()
            .is_some_and(|domain| is_within_domain(domain, host));
        if is_in_domain || !may_have_bucket_prefix(host) {
            return Ok(None);
        }
        // The cached bucket list may be stale, so refresh it in two cases:
        //
        // - The request looks misaddressed. The bucket in its host may have been deleted.
        // - Parsed as path-style, the request would list, create or delete buckets. Its host may
        //   name a bucket that was just created.
        if self.host_resolver.split_host(host).is_none() && !lists_creates_or_deletes_buckets(parts)
        {
            return Ok(None);
        }
        self.config_refresher.refresh().await?;
        let prefixed_host = self
            .host_resolver
            .split_host(host)
            .filter(|prefixed_host| !is_path_style_delete_bucket(parts, &prefixed_host.bucket));
        Ok(prefixed_host.map(|host| RequestRules {
            domain: Some(host.parent_domain),
            ..rules.clone()
        }))
    }
}

/// Returns whether the request, read as path-style, deletes `bucket`.
///
/// Such a request is never treated as misaddressed. If a bucket's name makes all requests to a host
/// look misaddressed, an operator must still be able to delete that bucket.
///
/// The client may instead have meant to delete an object that has the bucket's name. No data is
/// lost in that case, because DeleteBucket fails unless the bucket is empty.
fn is_path_style_delete_bucket(parts: &Parts, bucket: &BucketName) -> bool {
    let path = parts.uri.path().strip_prefix('/').unwrap_or_default();
    parts.method == Method::DELETE && path.strip_suffix('/').unwrap_or(path) == bucket.as_str()
}

/// Returns whether the request, read as path-style, lists, creates or deletes buckets.
fn lists_creates_or_deletes_buckets(parts: &Parts) -> bool {
    let path = parts.uri.path().trim_matches('/');
    path.is_empty() || (!path.contains('/') && matches!(parts.method, Method::PUT | Method::DELETE))
}

/// Matches hosts outside the configured domain against existing buckets.
#[derive(Clone)]
struct MisaddressedHostResolver {
    backend: Arc<dyn Backend>,
    domain: Option<String>,
}

impl MisaddressedHostResolver {
    fn split_host(&self, host: &str) -> Option<BucketPrefixedHost> {
        BucketPrefixedHost::split_at_existing_bucket(
            host,
            self.domain.as_deref(),
            &self.backend.config(),
        )
    }
}

/// Reports the bucket named in the host to s3s, because SigV2 signatures cover the bucket name.
impl S3Host for MisaddressedHostResolver {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        let virtual_host = VirtualHost::new(host);
        Ok(match self.split_host(host) {
            Some(prefixed_host) => virtual_host.with_bucket(prefixed_host.bucket.to_string()),
            None => virtual_host,
        })
    }
}

/// A route that matches and rejects every request.
#[async_trait::async_trait]
impl S3Route for MisaddressedHostResolver {
    fn is_match(&self, _: &Method, _: &Uri, _: &HeaderMap, _: &mut Extensions) -> bool {
        true
    }

    /// Lets any signed request through to `call`, which rejects it.
    ///
    /// The gateway verifies browser forms itself, so s3s has no credentials for them. A form's
    /// signer is found in the request's extensions instead.
    async fn check_access(&self, request: &mut S3Request<Body>) -> S3Result<()> {
        let has_signed_form = request
            .extensions
            .get::<Requester>()
            .is_some_and(|requester| !requester.is_anonymous());
        if request.credentials.is_some() || has_signed_form {
            return Ok(());
        }
        Err(to_s3_error(errors::rejection(
            S3ErrorCode::AccessDenied,
            "Access Denied",
        )))
    }

    async fn call(&self, request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        let host = host_header(&request.headers);
        // The bucket may have been deleted since the request was found to be misaddressed.
        let no_such_bucket_error = || {
            errors::rejection(
                S3ErrorCode::NoSuchBucket,
                "The specified bucket does not exist",
            )
        };
        Err(to_s3_error(
            self.split_host(host)
                .map_or_else(no_such_bucket_error, |prefixed_host| {
                    prefixed_host.to_misaddressed_error(host_name(host).unwrap_or(host))
                }),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::{Bucket, BucketState};
    use tenfour_types::BucketId;

    #[test]
    fn only_subdomains_name_a_bucket() {
        for domain in ["s3.example:9000", "S3.Example", "s3.example."] {
            let virtual_host_domain = VirtualHostDomain(domain.into());
            let bucket_for_host = |host: &str| {
                virtual_host_domain
                    .parse_host_header(host)
                    .unwrap()
                    .bucket()
                    .map(str::to_owned)
            };
            for host in [
                "photos.s3.example:9000",
                "Photos.S3.Example",
                "photos.s3.example:443",
                "photos.s3.example.",
                "photos.s3.example.:9000",
            ] {
                assert_eq!(bucket_for_host(host).as_deref(), Some("photos"), "{host}");
            }
            assert_eq!(
                bucket_for_host("a.b.s3.example:9000").as_deref(),
                Some("a.b")
            );
            for host in [
                "s3.example:9000",
                "localhost:9000",
                "gw1",
                "xs3.example",
                "é3.example",
                "[::1]",
                "",
                ".s3.example",
            ] {
                assert_eq!(bucket_for_host(host), None, "{host}");
            }
        }
    }

    #[test]
    fn bucket_prefix_of_host_is_detected() {
        let mut config = Config::default();
        for (bucket_id, bucket_name) in (1..).zip(["photos", "photos.2026", "127", "localhost"]) {
            let bucket_name = BucketName::new(bucket_name).unwrap();
            let bucket = Bucket {
                id: BucketId(bucket_id),
                name: bucket_name.clone(),
                owner: "alice".into(),
                created_ms: 0,
                state: BucketState::Open,
            };
            config.buckets.insert(bucket_name, bucket);
        }
        let split_host = |host, domain| {
            BucketPrefixedHost::split_at_existing_bucket(host, domain, &config).map(
                |prefixed_host| {
                    (
                        prefixed_host.bucket.to_string(),
                        prefixed_host.parent_domain,
                    )
                },
            )
        };
        let expected_match = || Some(("photos".to_owned(), "store.lan".to_owned()));
        for host in [
            "photos.store.lan",
            "Photos.Store.LAN:9000",
            "photos.store.lan.",
        ] {
            assert_eq!(split_host(host, None), expected_match(), "{host}");
            assert_eq!(
                split_host(host, Some("s3.example")),
                expected_match(),
                "{host}"
            );
            assert_eq!(
                split_host(host, Some("store.lan:80")),
                None,
                "{host} is below the domain"
            );
            assert_eq!(
                split_host(host, Some("Photos.store.lan")),
                None,
                "{host} is the domain"
            );
        }
        config.buckets.remove(&BucketName::new("photos").unwrap());
        let bucket_in_host = |host| {
            BucketPrefixedHost::split_at_existing_bucket(host, None, &config)
                .map(|prefixed_host| prefixed_host.bucket.to_string())
        };
        assert_eq!(
            bucket_in_host("photos.2026.store.lan").as_deref(),
            Some("photos.2026")
        );
        for host in [
            "127.0.0.1:9000",
            "[::1]:9000",
            "localhost:9000",
            "photos",
            "other.photos.lan",
            "",
            ":1",
        ] {
            assert_eq!(bucket_in_host(host), None, "{host}");
        }
    }
}
