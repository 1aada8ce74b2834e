//! The SDK: S3 over RDMA with the native protocol, and the same calls over HTTP where RDMA is
//! unavailable.
//!
//! A [`Client`] owns a pool of registered memory of a configurable size, and one connection to one
//! gateway. That connection carries any number of concurrent calls. The client reconnects when the
//! connection breaks or is about to expire, or when its gateway shuts down.
//!
//! Object data moves by one-sided RDMA operations between the gateway's memory and the client's.
//! The client's memory is a pool buffer, the caller's own memory ([`Client::adopt`]) or GPU memory
//! ([`Client::adopt_device`]). [`retry`] explains which calls are retried, and why that is safe.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use tenfour_client::native::{Client, ClientConfig, GetOptions, PutOptions};
//!
//! let mut config = ClientConfig::new("access-key", "secret-key");
//! config.endpoints = vec!["tcp:127.0.0.1:9100".parse()?];
//! config.fallback_http = Some("http://127.0.0.1:9000".to_owned());
//! let client = Client::connect(config).await?;
//!
//! let mut buffer = client.buffer(4096).await?;
//! buffer.fill(7);
//! client.put_object("photos", "seven", &buffer.freeze(), &PutOptions::default()).await?;
//!
//! let destination = client.buffer(4096).await?;
//! let options = GetOptions::default();
//! let (buffer, result) = client.get_object("photos", "seven", destination, &options).await;
//! assert_eq!(result?.bytes, 4096);
//! # drop(buffer);
//! # Ok(())
//! # }
//! ```

mod append;
mod batch;
mod binding;
mod buckets;
mod config;
mod copy;
mod device;
mod digest;
mod direct;
mod discovery;
mod error;
mod handle;
mod host;
mod http;
mod link;
mod listing;
mod node_links;
mod objects;
mod put;
mod ranged_read;
mod results;
pub mod retry;
mod shared_link;
mod uploads;
mod versions;

pub use append::{Appended, Appender, AppenderOptions};
pub use batch::{
    BATCH_ITEMS_MAX, BUFFER_TOO_SMALL, Destination, GetItem, GotItem, GotMany, PutItem, Source,
};
pub use config::{
    ClientConfig, CompleteOptions, GetOptions, ListOptions, PutMode, PutOptions, RetryPolicy,
};
pub use device::DeviceRegion;
pub use error::{Error, NotConnected};
pub use handle::{ObjectHandle, OpenOptions, ReadMode};
pub use host::HostMemoryCounters;
pub use http::headers::parse_etag;
pub use results::{Bucket, Completed, Deleted, Got, Head, Listed, ListedVersions, Served, Stored};
pub use tenfour_gpu::{CudaMemory, PointerError};
pub use tenfour_rdma::{Buffer, Endpoint, Frozen, HostMemory, HostRegion};
pub use tenfour_types::native::{
    Conditions, CustomerKey, Entry, From, IfRange, NamedPart, ObjectInfo, Precondition, Range,
    Read, Refusal, Retry, Tag, VersionEntry,
};
pub use tenfour_types::{Checksum, ChecksumKind, ETag, Headers, WireEncryption};

use crate::aws_profile::{AwsSettings, SettingsError};
use discovery::Discovery;
use http::HttpClient;
use retry::{RetrySafety, RetryState};
use shared_link::{Route, SharedLink};
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tenfour_gpu::CudaDevices;
use tenfour_rdma::{ClusterKey, Domain, DomainConfig, Provider, sort_nearest_first};
use tenfour_types::Scaled as _;
use tenfour_types::native::PUBLIC_HANDSHAKE_KEY;

const DISCOVERY_WAIT_MAX: Duration = Duration::from_secs(10);

/// A client for one cluster and one user. Clones share the connection and memory.
#[derive(Clone)]
pub struct Client {
    inner: Arc<ClientInner>,
    /// The flags of `RequestOptions` that this clone sets wherever they apply.
    request_flags: u64,
}

struct ClientInner {
    config: ClientConfig,
    domain: Domain,
    http_client: Option<HttpClient>,
    shared_link: Mutex<SharedLink>,
    /// Bytes copied to or from caller memory.
    copied_bytes: AtomicU64,
    /// The CUDA devices whose memory the caller has passed to this client.
    cuda_devices: CudaDevices,
}

impl Client {
    /// Registers the buffer pool and connects to the first reachable gateway. If none is reachable,
    /// the client falls back to HTTP. Without an HTTP address, it keeps trying the gateways for up
    /// to [`ClientConfig::connect_deadline`].
    pub async fn connect(config: ClientConfig) -> Result<Self, Error> {
        Self::start(config, None).await
    }

    /// Calls [`Client::discover`] with the S3 endpoint, keys and region that the AWS CLI would use.
    /// To change other settings, load [`AwsSettings`] yourself.
    pub async fn from_environment(profile: Option<&str>) -> Result<Self, Error> {
        let config_error = |error: SettingsError| Error::Config(error.to_string());
        let settings =
            AwsSettings::load(profile, |name| std::env::var(name).ok()).map_err(config_error)?;
        let credentials = settings.credentials().map_err(config_error)?;
        let mut config = ClientConfig::new(&credentials.access_key, &credentials.secret_key);
        config.session_token.clone_from(&credentials.session_token);
        config.region = settings.region.unwrap_or(config.region);
        config.fallback_http = settings.endpoint_url;
        Self::discover(config, settings.ca_bundle_path.as_deref()).await
    }

    /// Like [`Client::connect`], but asks the S3 endpoint in `fallback_http` for the gateways' RDMA
    /// endpoints: at first, and whenever none of them accepts a connection. `config.endpoints` are
    /// used until it responds.
    ///
    /// The URL may be `https://`, with certificates from `ca_bundle` or the system's trust store.
    /// Calls fall back to it unless there is a customer key, or it lacks the required encryption.
    pub async fn discover(
        mut config: ClientConfig,
        ca_bundle: Option<&Path>,
    ) -> Result<Self, Error> {
        let Some(url) = config.fallback_http.take() else {
            let message = "no S3 endpoint is configured: set AWS_ENDPOINT_URL, or endpoint_url in the AWS profile";
            return Err(Error::Config(message.to_owned()));
        };
        let discovery = Discovery::new(&url, &config, ca_bundle)
            .map_err(|error| Error::Config(error.to_string()))?;
        Self::start(config, Some(discovery)).await
    }

    async fn start(mut config: ClientConfig, discovery: Option<Discovery>) -> Result<Self, Error> {
        config.resolve_encryption()?;
        config.endpoints = sort_nearest_first(config.endpoints);
        let mut transport_providers: Vec<Provider> = Vec::new();
        let discoverable = discovery::PROVIDERS
            .into_iter()
            .filter(|_| discovery.is_some());
        for provider in config
            .endpoints
            .iter()
            .map(Endpoint::provider)
            .chain(discoverable)
        {
            if provider.check_available().is_ok() && !transport_providers.contains(&provider) {
                transport_providers.push(provider);
            }
        }
        if transport_providers.is_empty()
            && config.fallback_http.is_none()
            && let Some(endpoint) = config.endpoints.first()
        {
            let config_error = |reason| Error::Config(format!("cannot use {endpoint}: {reason}"));
            endpoint
                .provider()
                .check_available()
                .map_err(config_error)?;
        }
        if transport_providers.is_empty()
            || (config.fallback_http.is_some() && !transport_providers.contains(&Provider::Tcp))
        {
            // The buffer pool belongs to the RDMA `Domain`, which cannot be opened without a
            // working transport. TCP always works, so add it, even if all calls will go over HTTP.
            transport_providers.push(Provider::Tcp);
        }
        let handshake_key = ClusterKey::from_bytes(PUBLIC_HANDSHAKE_KEY);
        let mut domain_config = DomainConfig::with_providers(
            transport_providers,
            "client",
            handshake_key,
            config.pool_bytes,
        );
        domain_config.tunables = config.tunables.clone();
        (
            domain_config.encryption,
            domain_config.allows_payload_encryption,
        ) = (config.encryption, true);
        // If the RDMA device cannot register the pool, continue without `verbs`.
        let domain = Domain::open_with_fallback(domain_config, &[Provider::Verbs]);
        let domain = domain.map_err(|error| Error::Config(error.to_string()))?;
        let http_client = match (&discovery, &config.fallback_http) {
            (Some(discovery), _) => {
                let is_allowed = config.customer_key.is_none()
                    && (discovery.uses_tls() || config.encryption != WireEncryption::Always);
                is_allowed.then(|| HttpClient::from_signed(discovery.signed_http.clone()))
            }
            (None, Some(url)) => Some(HttpClient::new(url, &config)?),
            (None, None) => None,
        };
        if config.endpoints.is_empty() && http_client.is_none() && discovery.is_none() {
            return Err(Error::Config(
                "no gateway is configured: specify at least one endpoint or an HTTP address"
                    .to_owned(),
            ));
        }
        // A firewall may drop connections to every discovered endpoint. Start over HTTP meanwhile.
        let max_wait = match discovery {
            Some(_) => config.connect_deadline.min(DISCOVERY_WAIT_MAX).scaled(),
            None => Duration::MAX,
        };
        let shared_link = Mutex::new(SharedLink::new(discovery));
        let copied_bytes = AtomicU64::new(0);
        let cuda_devices = CudaDevices::default();
        let inner = ClientInner {
            config,
            domain,
            http_client,
            shared_link,
            copied_bytes,
            cuda_devices,
        };
        let client = Self {
            inner: Arc::new(inner),
            request_flags: 0,
        };
        let mut retry_state = RetryState::new(&client, RetrySafety::ReadOnly);
        while let Err(failure) = client.choose_route_with_timeout(max_wait).await {
            retry_state.wait_for_retry(failure).await?;
        }
        Ok(client)
    }

    /// Allocates a buffer of `bytes` bytes from the pool of registered memory, waiting until enough
    /// is free. Dropping the buffer returns it to the pool.
    pub async fn buffer(&self, bytes: usize) -> Result<Buffer, Error> {
        Ok(self.inner.domain.pool().lease(bytes).await?)
    }

    /// Returns the number of free bytes in the registered pool.
    pub fn free_bytes(&self) -> usize {
        self.inner.domain.pool().free_bytes()
    }

    /// Returns the current transport: `shm`, `tcp`, `verbs` or `http`.
    pub async fn transport(&self) -> Result<String, Error> {
        let mut retry_state = RetryState::new(self, RetrySafety::ReadOnly);
        loop {
            match self.choose_route().await {
                Ok(Route::Rdma(link)) => return Ok(link.transport_name().to_owned()),
                Ok(Route::Http(_)) => return Ok("http".to_owned()),
                Err(failure) => retry_state.wait_for_retry(failure).await?,
            }
        }
    }

    pub(crate) fn config(&self) -> &ClientConfig {
        &self.inner.config
    }

    /// Returns the response timeout for a call that transfers `transfer_len` bytes.
    pub(crate) fn response_timeout(&self, transfer_len: usize) -> Duration {
        crate::response_timeout(self.config().answer_deadline, transfer_len as u64)
    }
}
