//! Asks an S3 endpoint for the RDMA endpoints of the cluster's gateways.
//!
//! The response need not be trusted: a gateway proves at login that it knows the user's secret key.

use super::config::ClientConfig;
use super::error::Error;
use crate::ClientError;
use crate::signed::{SignedHttpClient, UnsignedRequest};
use http::{Method, Uri};
use http_body_util::{BodyExt as _, Limited};
use std::path::Path;
use std::time::Duration;
use tenfour_rdma::{Endpoint, Provider, host_id, sort_nearest_first};
use tenfour_types::Scaled as _;

/// The transports, fastest first.
pub(super) const PROVIDERS: [Provider; 3] = [Provider::Shm, Provider::Verbs, Provider::Tcp];
const RESPONSE_BYTES_MAX: usize = 1 << 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(super) struct Discovery {
    pub(super) signed_http: SignedHttpClient,
    url: Uri,
}

impl Discovery {
    pub(super) fn new(
        url: &str,
        config: &ClientConfig,
        ca_bundle: Option<&Path>,
    ) -> Result<Self, ClientError> {
        Ok(Self {
            signed_http: SignedHttpClient::with_tls(
                ca_bundle,
                &config.http_config(url),
                config.connect_deadline,
                config.answer_deadline,
            )?,
            url: url
                .parse()
                .map_err(|_| ClientError::Endpoint(url.to_owned()))?,
        })
    }

    pub(super) fn uses_tls(&self) -> bool {
        self.url.scheme_str() == Some("https")
    }

    /// Returns the endpoints in the order in which to try them. Fails if there are none.
    pub(super) async fn endpoints(&self) -> Result<Vec<Endpoint>, Error> {
        let request = UnsignedRequest::new(Method::GET, "/-/admin/v1/endpoints".to_owned())
            .query("host", &host_id())
            .signed_body(String::new());
        let admin_http = self.signed_http.clone().with_service_name("tenfour");
        let fetch = async {
            let body = Limited::new(
                admin_http.send(request).await?.into_body(),
                RESPONSE_BYTES_MAX,
            );
            match body.collect().await {
                Ok(body) => Ok(body.to_bytes()),
                Err(error) => Err(ClientError::Connection(error.to_string())),
            }
        };
        let result = tokio::time::timeout(REQUEST_TIMEOUT.scaled(), fetch).await;
        let reason = match result.unwrap_or(Err(ClientError::TimedOut)) {
            Ok(body) => {
                let endpoints = parse_endpoints(
                    &String::from_utf8_lossy(&body),
                    self.url.host().unwrap_or_default(),
                );
                if !endpoints.is_empty() {
                    return Ok(sort_nearest_first(endpoints));
                }
                "no gateway has an address in rdma_listen that this host can use".to_owned()
            }
            Err(ClientError::Status { status, .. }) if status.is_server_error() => {
                return Err(Error::Broken);
            }
            Err(error @ ClientError::Status { .. }) => error.to_string(),
            Err(error) => return Err(Error::Http(error)),
        };
        Err(Error::Config(format!(
            "failed to discover RDMA endpoints at {}: {reason}",
            self.url
        )))
    }
}

/// Takes the strings of the JSON response that are endpoints of a usable transport. A wildcard address
/// stands for `s3_host`.
fn parse_endpoints(json: &str, s3_host: &str) -> Vec<Endpoint> {
    let parse = |text: &str| {
        let endpoint: Endpoint = text.parse().ok()?;
        let provider = endpoint.provider();
        provider.check_available().ok()?;
        match endpoint {
            Endpoint::Tcp(address) | Endpoint::Verbs(address) if address.ip().is_unspecified() => {
                format!("{provider}:{s3_host}:{}", address.port())
                    .parse()
                    .ok()
            }
            endpoint => Some(endpoint),
        }
    };
    let mut endpoints: Vec<Endpoint> = json.split('"').filter_map(parse).collect();
    endpoints.sort_by_key(|endpoint| {
        PROVIDERS
            .iter()
            .position(|provider| *provider == endpoint.provider())
    });
    endpoints
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_ordered_by_transport_and_wildcards_name_the_s3_host() {
        let json = r#"{"endpoints":["tcp:10.0.0.2:1","shm:/b","newer:x","shm:/a","tcp:[::]:3"]}"#;
        let expected = ["shm:/b", "shm:/a", "tcp:10.0.0.2:1", "tcp:s3.test:3"];
        assert_eq!(
            parse_endpoints(json, "s3.test"),
            expected.map(|text| text.parse::<Endpoint>().unwrap())
        );
    }
}
