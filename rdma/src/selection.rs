//! Selects the *provider*, which is the transport between processes: `verbs`, `shm` or `tcp`. The
//! `fabric` setting either names a provider or is `auto`. With `auto`, the best provider that both
//! ends support is used.
//!
//! Between the cluster's processes `verbs` is never encrypted, so `auto` leaves it out if
//! `wire_encryption` is `always`.
//!
//! Invariant: if the setting names a provider, only that provider is used. A [`Fabric`] never
//! silently falls back to another provider.

use crate::notices;
use crate::port::{IWARP_UNSUPPORTED, has_only_iwarp};
use crate::rails::Rails;
use crate::{Endpoint, Provider, Unavailable};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use tenfour_types::{HostPort, WireEncryption};
use thiserror::Error;

/// The providers that `fabric = auto` considers, in order of preference.
const PROVIDER_PREFERENCE: [Provider; 3] = [Provider::Verbs, Provider::Shm, Provider::Tcp];

/// The `fabric` setting: `auto`, `verbs`, `shm` or `tcp`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Fabric {
    /// Every provider available on this machine. The provider is chosen separately for each peer.
    #[default]
    Auto,
    /// Only this provider.
    Only(Provider),
}

/// Why the configured fabric or listen addresses cannot be used.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum FabricConfigError {
    /// The value is neither `auto` nor a provider name.
    #[error("invalid fabric {0:?}: must be auto, verbs, shm or tcp")]
    Unknown(String),
    /// The named provider is unavailable on this machine.
    #[error(
        "fabric = {provider} is unavailable: {reason}; choose another provider, or auto to use \
         any available one"
    )]
    Unavailable {
        provider: Provider,
        reason: Unavailable,
    },
    /// A listen address is not an endpoint, a network address or an absolute path.
    #[error(
        "invalid listen address {0:?}: expected ADDRESS:PORT (the address may be a host name or \
         auto), an absolute socket PATH, shm:PATH, tcp:ADDRESS:PORT or verbs:ADDRESS:PORT"
    )]
    Malformed(String),
    /// A listen address names a provider other than the one in the `fabric` setting.
    #[error("fabric = {fabric} conflicts with the listen address {endpoint}; remove one of them")]
    ProviderMismatch {
        /// The configured provider.
        fabric: Provider,
        /// The conflicting endpoint.
        endpoint: Endpoint,
    },
    /// None of the listen addresses is usable with this `fabric` setting.
    #[error("no listen address is usable with fabric = {fabric}: {hint}")]
    NoListenAddress {
        fabric: Fabric,
        /// Tells the operator what kind of address to add.
        hint: &'static str,
    },
}

/// An endpoint to listen on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListenEndpoint {
    pub endpoint: Endpoint,
    /// Whether failing to listen on this endpoint is an error. If false, the failure is only
    /// logged, and the endpoint is skipped.
    pub required: bool,
}

impl From<Endpoint> for ListenEndpoint {
    fn from(endpoint: Endpoint) -> Self {
        Self {
            endpoint,
            required: true,
        }
    }
}

/// Returns two lists: all distinct providers of these endpoints, in order, and the optional
/// providers among them. A provider is optional if none of its endpoints is required.
pub fn all_and_optional_providers(endpoints: &[ListenEndpoint]) -> (Vec<Provider>, Vec<Provider>) {
    let mut providers = Vec::new();
    for provider in endpoints
        .iter()
        .map(|listen_endpoint| listen_endpoint.endpoint.provider())
    {
        if !providers.contains(&provider) {
            providers.push(provider);
        }
    }
    let is_required = |provider| {
        endpoints.iter().any(|listen_endpoint| {
            listen_endpoint.required && listen_endpoint.endpoint.provider() == provider
        })
    };
    let optional_providers = providers
        .iter()
        .copied()
        .filter(|provider| !is_required(*provider))
        .collect();
    (providers, optional_providers)
}

impl Provider {
    /// Checks that this machine can run the provider. Probes for
    /// devices on every call.
    pub fn check_available(self) -> Result<(), Unavailable> {
        match self {
            Self::Shm | Self::Tcp => Ok(()),
            Self::Verbs if has_only_iwarp(Path::new("/")) => {
                Err(Unavailable::new(IWARP_UNSUPPORTED))
            }
            Self::Verbs => crate::verbs::available(),
        }
    }
}

impl Fabric {
    /// Returns the providers that this process uses within the cluster, in order of preference.
    pub fn providers(self) -> Result<Vec<Provider>, FabricConfigError> {
        let mut providers = self.available_providers()?;
        providers.retain(|provider| self.admits(*provider, WireEncryption::of_process()));
        Ok(providers)
    }

    /// Whether `provider` may carry the cluster's traffic under this `wire_encryption` setting. If
    /// the two conflict, records a notice of what prevails.
    pub fn admits(self, provider: Provider, encryption: WireEncryption) -> bool {
        if provider != Provider::Verbs || encryption != WireEncryption::Always {
            return true;
        }
        if self == Self::Auto {
            notices::explain_unused_device(
                "wire_encryption = always, and shards cannot be encrypted over RDMA",
            );
            return false;
        }
        notices::warn_permanently(
            "shards travel unencrypted although wire_encryption = always, because fabric = verbs \
             cannot encrypt them: set fabric = auto to use TCP, or wire_encryption = auto if the \
             network encrypts"
                .to_owned(),
        );
        true
    }

    /// With `auto`, unavailable providers are logged and skipped.
    fn available_providers(self) -> Result<Vec<Provider>, FabricConfigError> {
        match self {
            Self::Only(provider) => match provider.check_available() {
                Ok(()) => {
                    if provider != Provider::Verbs {
                        notices::explain_unused_device(format_args!(
                            "the configuration has fabric = {provider}"
                        ));
                    }
                    Ok(vec![provider])
                }
                Err(reason) => Err(FabricConfigError::Unavailable { provider, reason }),
            },
            Self::Auto => Ok(PROVIDER_PREFERENCE
                .into_iter()
                .filter(|provider| check_and_log_availability(*provider))
                .collect()),
        }
    }

    /// Expands listen addresses into endpoints. Each address has one of these forms:
    ///
    /// - an endpoint with a provider prefix, such as `tcp:ADDRESS:PORT`;
    /// - `ADDRESS:PORT`, for both `verbs` and `tcp`;
    /// - an absolute socket path, for `shm`;
    /// - `auto:PORT`, which stands for `ADDRESS:PORT` with the IP address of each active RDMA port
    ///   of this host.
    ///
    /// The result is sorted by provider preference. Endpoints of one provider keep their order.
    pub fn listen_endpoints(
        self,
        addresses: &[String],
    ) -> Result<Vec<ListenEndpoint>, FabricConfigError> {
        self.expand_listen_addresses(addresses, || Rails::discover().listen_addresses())
    }

    /// Like [`Fabric::listen_endpoints`], for the cluster's own traffic, to which `wire_encryption`
    /// applies.
    pub fn cluster_listen_endpoints(
        self,
        addresses: &[String],
    ) -> Result<Vec<ListenEndpoint>, FabricConfigError> {
        self.retain_admitted(
            self.listen_endpoints(addresses)?,
            WireEncryption::of_process(),
        )
    }

    fn retain_admitted(
        self,
        mut endpoints: Vec<ListenEndpoint>,
        encryption: WireEncryption,
    ) -> Result<Vec<ListenEndpoint>, FabricConfigError> {
        let listed_count = endpoints.len();
        endpoints.retain(|listed| self.admits(listed.endpoint.provider(), encryption));
        let is_tcp = |listed: &ListenEndpoint| listed.endpoint.provider() == Provider::Tcp;
        if endpoints.len() < listed_count && !endpoints.iter().any(is_tcp) {
            let hint = "wire_encryption = always rules out verbs, so other hosts need TCP: specify \
                 an ADDRESS:PORT without the prefix verbs:";
            return Err(FabricConfigError::NoListenAddress { fabric: self, hint });
        }
        Ok(endpoints)
    }

    fn expand_listen_addresses(
        self,
        addresses: &[String],
        get_rdma_port_addresses: impl Fn() -> Vec<IpAddr>,
    ) -> Result<Vec<ListenEndpoint>, FabricConfigError> {
        let providers = self.available_providers()?;
        let mut endpoints = Vec::new();
        for address in addresses {
            match ListenSpec::parse(address, &get_rdma_port_addresses)? {
                ListenSpec::Endpoint(endpoint) => {
                    let provider = endpoint.provider();
                    if let Self::Only(configured_provider) = self
                        && configured_provider != provider
                    {
                        return Err(FabricConfigError::ProviderMismatch {
                            fabric: configured_provider,
                            endpoint,
                        });
                    }
                    provider
                        .check_available()
                        .map_err(|reason| FabricConfigError::Unavailable { provider, reason })?;
                    endpoints.push(ListenEndpoint::from(endpoint));
                }
                // `auto:PORT` found no active RDMA port. Fail even if other addresses (such as a
                // socket path) are listed, since other hosts might have no way to reach this
                // process.
                ListenSpec::Candidates(candidates) if candidates.is_empty() => {
                    let hint = "auto:PORT expands to the active ports of RDMA devices, and this host has \
                         none: specify an ADDRESS:PORT";
                    return Err(FabricConfigError::NoListenAddress { fabric: self, hint });
                }
                ListenSpec::Candidates(candidates) => endpoints.extend(
                    candidates
                        .into_iter()
                        .filter(|candidate| providers.contains(&candidate.provider()))
                        // With `fabric = auto`, a `verbs` endpoint is optional, because the address
                        // may not belong to any RDMA device.
                        .map(|candidate| ListenEndpoint {
                            required: self != Self::Auto || candidate.provider() != Provider::Verbs,
                            endpoint: candidate,
                        }),
                ),
            }
        }
        endpoints.sort_by_key(|listen_endpoint| {
            PROVIDER_PREFERENCE
                .iter()
                .position(|provider| *provider == listen_endpoint.endpoint.provider())
        });
        if endpoints.is_empty() {
            let hint = match self {
                Self::Only(Provider::Shm) => "shm requires an absolute socket path",
                Self::Only(_) => "specify an ADDRESS:PORT",
                Self::Auto => "specify an ADDRESS:PORT, an absolute socket path, or both",
            };
            return Err(FabricConfigError::NoListenAddress { fabric: self, hint });
        }
        Ok(endpoints)
    }
}

fn check_and_log_availability(provider: Provider) -> bool {
    match provider.check_available() {
        Ok(()) => true,
        Err(reason) => {
            tracing::info!(%provider, %reason, "fabric = auto: skipping a transport that is not available on this host");
            notices::explain_unused_device(reason);
            false
        }
    }
}

/// A parsed listen address.
enum ListenSpec {
    /// An endpoint with an explicit provider.
    Endpoint(Endpoint),
    /// The possible endpoints for an address that names no provider. Only endpoints of enabled
    /// providers are used.
    Candidates(Vec<Endpoint>),
}

impl ListenSpec {
    fn parse(
        text: &str,
        get_rdma_port_addresses: impl Fn() -> Vec<IpAddr>,
    ) -> Result<Self, FabricConfigError> {
        if text.starts_with('/') {
            return Ok(Self::Candidates(vec![Endpoint::Shm(PathBuf::from(text))]));
        }
        if let Some(Ok(port)) = text.strip_prefix("auto:").map(str::parse::<u16>) {
            let addresses = get_rdma_port_addresses()
                .into_iter()
                .map(|address| SocketAddr::new(address, port));
            return Ok(Self::Candidates(
                addresses
                    .flat_map(|socket_address| {
                        [
                            Endpoint::Verbs(socket_address),
                            Endpoint::Tcp(socket_address),
                        ]
                    })
                    .collect(),
            ));
        }
        // Treat `tcp:7001` as a malformed endpoint, not as port 7001 of a host named `tcp`.
        let is_provider_name = |address: &HostPort| matches!(address, HostPort::Name(name) if name.name().parse::<Provider>().is_ok());
        match text.parse::<HostPort>() {
            Ok(address) if !is_provider_name(&address) => Ok(Self::Candidates(vec![
                Endpoint::verbs(address.clone()),
                Endpoint::tcp(address),
            ])),
            _ => text
                .parse()
                .map(Self::Endpoint)
                .map_err(|_| FabricConfigError::Malformed(text.to_owned())),
        }
    }
}

impl FromStr for Fabric {
    type Err = FabricConfigError;

    fn from_str(text: &str) -> Result<Self, FabricConfigError> {
        match text {
            "auto" => Ok(Self::Auto),
            _ => text
                .parse()
                .map(Self::Only)
                .map_err(|_| FabricConfigError::Unknown(text.to_owned())),
        }
    }
}

impl fmt::Display for Fabric {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => out.write_str("auto"),
            Self::Only(provider) => provider.fmt(out),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn non_verbs_listen_endpoints(
        fabric_setting: &str,
        addresses: &[&str],
    ) -> Result<Vec<String>, FabricConfigError> {
        let addresses: Vec<String> = addresses
            .iter()
            .map(|address| (*address).to_owned())
            .collect();
        let endpoints = fabric_setting
            .parse::<Fabric>()?
            .listen_endpoints(&addresses)?;
        Ok(endpoints
            .iter()
            .map(|listen_endpoint| listen_endpoint.endpoint.to_string())
            .filter(|text| !text.starts_with("verbs"))
            .collect())
    }

    #[test]
    fn explicit_provider_excludes_others() {
        let addresses = ["127.0.0.1:7001", "/run/a.sock"];
        assert_eq!(
            non_verbs_listen_endpoints("tcp", &addresses).unwrap(),
            ["tcp:127.0.0.1:7001"]
        );
        assert_eq!(
            non_verbs_listen_endpoints("shm", &addresses).unwrap(),
            ["shm:/run/a.sock"]
        );
        assert_eq!(
            non_verbs_listen_endpoints("auto", &addresses).unwrap(),
            ["shm:/run/a.sock", "tcp:127.0.0.1:7001"]
        );
        assert!(matches!(
            non_verbs_listen_endpoints("shm", &addresses[..1]),
            Err(FabricConfigError::NoListenAddress { .. })
        ));
        assert!(matches!(
            non_verbs_listen_endpoints("auto", &[]),
            Err(FabricConfigError::NoListenAddress { .. })
        ));
        assert!(matches!(
            non_verbs_listen_endpoints("tcp", &["shm:/run/a.sock"]),
            Err(FabricConfigError::ProviderMismatch { .. })
        ));
        assert_eq!(
            non_verbs_listen_endpoints("auto", &["node-4.lan:7001"]).unwrap(),
            ["tcp:node-4.lan:7001"]
        );
        for invalid_address in ["run/a.sock", "tcp:7001", "10.0.0:7001"] {
            assert!(
                matches!(
                    non_verbs_listen_endpoints("auto", &[invalid_address]),
                    Err(FabricConfigError::Malformed(_))
                ),
                "{invalid_address}"
            );
        }
        assert!(matches!(
            non_verbs_listen_endpoints("rdma", &addresses),
            Err(FabricConfigError::Unknown(_))
        ));
    }

    #[test]
    fn auto_address_expands_to_all_active_rdma_ports() {
        let addresses = ["/run/a.sock".to_owned(), "auto:7001".to_owned()];
        let rdma_port_addresses = || vec!["10.0.1.4".parse().unwrap(), "10.0.2.4".parse().unwrap()];
        let endpoints = Fabric::Only(Provider::Tcp)
            .expand_listen_addresses(&addresses, rdma_port_addresses)
            .unwrap();
        let endpoints_and_required_flags: Vec<_> = endpoints
            .iter()
            .map(|listen_endpoint| {
                (
                    listen_endpoint.endpoint.to_string(),
                    listen_endpoint.required,
                )
            })
            .collect();
        assert_eq!(
            endpoints_and_required_flags,
            ["tcp:10.0.1.4:7001", "tcp:10.0.2.4:7001"].map(|endpoint| (endpoint.to_owned(), true))
        );
        let error = Fabric::Auto
            .expand_listen_addresses(&addresses, Vec::new)
            .unwrap_err();
        assert!(
            error.to_string().contains("specify an ADDRESS:PORT"),
            "{error}"
        );
    }

    #[test]
    fn required_encryption_removes_verbs_from_auto_and_warns_otherwise() {
        let endpoints = ["verbs:10.0.0.1:1", "shm:/a", "tcp:10.0.0.1:1"]
            .map(|text| ListenEndpoint::from(text.parse::<Endpoint>().unwrap()));
        let admitted = |fabric: Fabric, count: usize, encryption| {
            fabric.retain_admitted(endpoints[..count].to_vec(), encryption)
        };
        let has_warning = || {
            notices::unexpired()
                .iter()
                .any(|notice| notice.is_warning && notice.text.contains("wire_encryption"))
        };
        assert_eq!(
            admitted(Fabric::Auto, 3, WireEncryption::Auto).unwrap(),
            endpoints
        );
        assert_eq!(
            admitted(Fabric::Auto, 3, WireEncryption::Always).unwrap(),
            endpoints[1..]
        );
        assert!(matches!(
            admitted(Fabric::Auto, 2, WireEncryption::Always),
            Err(FabricConfigError::NoListenAddress { .. })
        ));
        assert!(!has_warning());
        assert_eq!(
            admitted(Fabric::Only(Provider::Verbs), 1, WireEncryption::Always).unwrap(),
            endpoints[..1]
        );
        assert!(has_warning());
    }

    #[test]
    fn provider_without_required_endpoint_is_optional() {
        let listen_endpoint_for = |endpoint: &str, required| ListenEndpoint {
            endpoint: endpoint.parse().unwrap(),
            required,
        };
        let listen_endpoints = [
            listen_endpoint_for("verbs:10.0.0.1:7001", false),
            listen_endpoint_for("tcp:10.0.0.1:7001", false),
            listen_endpoint_for("verbs:10.0.0.2:7001", false),
            listen_endpoint_for("tcp:10.0.0.2:7001", true),
        ];
        let all_providers = vec![Provider::Verbs, Provider::Tcp];
        let optional_providers = vec![Provider::Verbs];
        assert_eq!(
            all_and_optional_providers(&listen_endpoints),
            (all_providers, optional_providers)
        );
    }

    #[test]
    fn explicit_verbs_without_device_reports_reason() {
        let Err(reason) = Provider::Verbs.check_available() else {
            return;
        };
        let error = non_verbs_listen_endpoints("verbs", &["127.0.0.1:7001"])
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with("fabric = verbs is unavailable: ")
                && error.contains(&reason.to_string()),
            "{error}"
        );
        assert!(
            non_verbs_listen_endpoints("auto", &["verbs:127.0.0.1:7001"]).is_err(),
            "an explicit endpoint must not be skipped"
        );
        assert_eq!(
            non_verbs_listen_endpoints("auto", &["127.0.0.1:7001"]).unwrap(),
            ["tcp:127.0.0.1:7001"]
        );
    }
}
