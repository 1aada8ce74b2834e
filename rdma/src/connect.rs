//! Outgoing connections. A peer advertises one or more endpoints, each of which is a provider
//! (transport) and an address. This module chooses among those endpoints, and tries each IP address
//! of an endpoint's host name.

use crate::config::{ConnectOptions, PRIVATE_DATA_BYTES_MAX};
use crate::connection::Connection;
use crate::domain::Domain;
use crate::link::Link;
use crate::rails::order_endpoints_for_connect;
use crate::verbs;
use crate::{AdvertisedEndpoint, ConnectError, Endpoint, shm, tcp};
use crate::{Provider, notices};
use std::pin::Pin;
use tenfour_types::Scaled;
use tokio::time::timeout;

impl Domain {
    /// Returns the peer's advertised endpoints that are usable from this host, in the order to try
    /// them. The providers keep the order in which the peer listed them. Within one provider, the
    /// endpoints with the best network route from this host come first.
    ///
    /// `start_index` rotates the order of equally good endpoints. Callers vary it to spread their
    /// connections over those endpoints.
    pub fn candidate_endpoints(
        &self,
        advertised_endpoints: &[String],
        start_index: usize,
    ) -> Vec<Endpoint> {
        let parsed_endpoints = advertised_endpoints
            .iter()
            .filter_map(|text| text.parse::<AdvertisedEndpoint>().ok());
        let usable_endpoints = parsed_endpoints.filter(|advertised| {
            advertised.is_reachable() && self.supports(advertised.endpoint.provider())
        });
        let endpoints: Vec<_> = usable_endpoints
            .map(|advertised| advertised.endpoint)
            .collect();
        let offers = |provider| {
            endpoints
                .iter()
                .any(|endpoint| endpoint.provider() == provider)
        };
        if self.supports(Provider::Verbs)
            && offers(Provider::Tcp)
            && !offers(Provider::Verbs)
            && !offers(Provider::Shm)
        {
            notices::explain_peer_fallback("a node does not listen on an RDMA device");
        }
        order_endpoints_for_connect(endpoints, start_index)
    }

    /// Connects to the peer, authenticates with the cluster's shared key, and waits for the peer to
    /// accept or reject the connection.
    pub async fn connect(
        &self,
        peer_endpoint: &Endpoint,
        options: ConnectOptions,
    ) -> Result<Connection, ConnectError> {
        if options.private_data.len() > PRIVATE_DATA_BYTES_MAX {
            return Err(ConnectError::PrivateDataTooLong);
        }
        if !self.supports(peer_endpoint.provider()) {
            return Err(ConnectError::WrongProvider {
                endpoint: peer_endpoint.provider(),
            });
        }
        let total_timeout = options.timeout.scaled();
        let connect_future = timeout(total_timeout, async {
            let resolved_endpoints = peer_endpoint.resolve().await?;
            // Split the timeout among the addresses, so that an unresponsive address cannot use all
            // of it.
            let per_address_timeout = total_timeout / resolved_endpoints.len().max(1) as u32;
            let mut result = Err(ConnectError::Timeout);
            for endpoint in &resolved_endpoints {
                result = timeout(
                    per_address_timeout,
                    self.connect_boxed(endpoint, options.private_data.clone()),
                )
                .await
                .unwrap_or(Err(ConnectError::Timeout));
                if matches!(result, Ok(_) | Err(ConnectError::Rejected)) {
                    break;
                }
            }
            result
        });
        let result = connect_future.await.unwrap_or(Err(ConnectError::Timeout));
        if let (Provider::Verbs, Err(error)) = (peer_endpoint.provider(), &result) {
            notices::explain_peer_fallback(format_args!(
                "connecting to {peer_endpoint} failed: {error}"
            ));
        }
        result
    }

    /// Keeps the handshakes of all providers from being compiled again in each crate that connects.
    #[inline(never)]
    fn connect_boxed<'a>(
        &'a self,
        peer_endpoint: &'a Endpoint,
        private_data: Vec<u8>,
    ) -> Pin<Box<dyn Future<Output = Result<Connection, ConnectError>> + Send + 'a>> {
        Box::pin(self.connect_to_address(peer_endpoint, private_data))
    }

    async fn connect_to_address(
        &self,
        peer_endpoint: &Endpoint,
        private_data: Vec<u8>,
    ) -> Result<Connection, ConnectError> {
        let connection_reservation = self.reserve_connection()?;
        let local_end = self.local_end();
        let link = match peer_endpoint {
            Endpoint::Shm(path) => Link::Shm(shm::connect(local_end, path, private_data).await?),
            Endpoint::Tcp(address) => {
                Link::Tcp(tcp::connect(local_end, *address, private_data).await?)
            }
            Endpoint::Verbs(address) => Link::Verbs(
                verbs::connect(local_end, self.devices()?, *address, private_data).await?,
            ),
            // The caller has already resolved host names.
            Endpoint::TcpHost(_) | Endpoint::VerbsHost(_) => {
                return Err(ConnectError::Io(std::io::ErrorKind::InvalidInput.into()));
            }
        };
        Ok(Connection::new(connection_reservation.register_link(link)))
    }
}
