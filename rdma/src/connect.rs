//! Connecting: by which of a peer's endpoints, and to one address of a host after the other.

use crate::config::{ConnectOptions, PRIVATE_DATA_BYTES_MAX};
use crate::connection::Connection;
use crate::domain::Domain;
use crate::link::Link;
use crate::rails::spread;
#[cfg(feature = "verbs")]
use crate::verbs;
use crate::{Advertised, ConnectError, Endpoint, shm, tcp};
use tenfour_types::Scaled;
use tokio::time::timeout;

impl Domain {
    /// How a peer that told of these endpoints can be connected to from here, in the order in which that is to be tried: the peer's own, but of several
    /// endpoints of one provider, which lead over different links, those come first that this host's ports suit. Peers with different numbers
    /// `turn` are spread over what is equally good.
    pub fn candidate_endpoints(&self, advertised: &[String], rotation: usize) -> Vec<Endpoint> {
        let parsed = advertised.iter().filter_map(|text| text.parse::<Advertised>().ok());
        let usable = parsed.filter(|each| each.is_reachable() && self.supports(each.endpoint.provider()));
        spread(usable.map(|each| each.endpoint).collect(), rotation)
    }

    /// Connects, proves the key, and waits for the peer's decision.
    pub async fn connect(&self, to: &Endpoint, options: ConnectOptions) -> Result<Connection, ConnectError> {
        if options.private_data.len() > PRIVATE_DATA_BYTES_MAX {
            return Err(ConnectError::PrivateDataTooLong);
        }
        if !self.supports(to.provider()) {
            return Err(ConnectError::WrongProvider { endpoint: to.provider() });
        }
        let deadline = options.deadline.scaled();
        let connected = timeout(deadline, async {
            let endpoints = to.resolved().await?;
            // Each address of a host gets its share of the time: one that takes packets and answers none must not cost all of it.
            let share = deadline / endpoints.len().max(1) as u32;
            let mut connected = Err(ConnectError::Timeout);
            for endpoint in &endpoints {
                connected = timeout(share, self.connect_at(endpoint, options.private_data.clone()))
                    .await
                    .unwrap_or(Err(ConnectError::Timeout));
                if matches!(connected, Ok(_) | Err(ConnectError::Rejected)) {
                    break;
                }
            }
            connected
        });
        connected.await.map_err(|_| ConnectError::Timeout)?
    }

    async fn connect_at(&self, to: &Endpoint, private_data: Vec<u8>) -> Result<Connection, ConnectError> {
        let (reserved, local) = (self.reserve_connection()?, self.local());
        let link = match to {
            Endpoint::Shm(path) => Link::Shm(shm::connect(local, path, private_data).await?),
            Endpoint::Tcp(address) => Link::Tcp(tcp::connect(local, *address, private_data).await?),
            #[cfg(feature = "verbs")]
            Endpoint::Verbs(address) => {
                Link::Verbs(verbs::connect(local, self.devices()?, *address, private_data).await?)
            }
            // No domain carries what its build lacks, and names were looked up.
            #[cfg(not(feature = "verbs"))]
            Endpoint::Verbs(_) => return Err(ConnectError::WrongProvider { endpoint: to.provider() }),
            Endpoint::TcpHost(_) | Endpoint::VerbsHost(_) => {
                return Err(ConnectError::Io(std::io::ErrorKind::InvalidInput.into()));
            }
        };
        Ok(Connection::new(reserved.open(link)))
    }
}
