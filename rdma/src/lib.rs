//! The tenfour fabric, the transport layer that moves data between processes. It provides
//! registered memory, connections and one-sided operations (RDMA READ and WRITE). A peer can access
//! a range of local memory only while it has a *grant* for that range.
//!
//! The API starts in the modules `domain` and `connection`. The module `engine` defines its
//! semantics.
//!
//! A [`Domain`] owns one registered memory [`Pool`] and the connections that use it. Each
//! [`Connection`] runs over one provider (transport), and behaves like a reliable connected (RC)
//! queue pair:
//!
//! - Operations execute in the order they were posted.
//! - The end that owns the memory checks every access against the key, range, access right and
//!   expiry time of a grant.
//! - The first failed operation moves both ends into the error state, and all other operations are
//!   flushed.
//! - An operation owns its memory until it completes. Dropping a future stops the wait, but never
//!   cancels a transfer.
//!
//! There are three providers: `shm` for processes on one host, `verbs` for RDMA devices,
//! and `tcp` for everything else. They all use `engine`, and all pass the tests
//! in `tests/rdma/conformance.rs`. Each provider's module documents its wire format, and which
//! access checks it can and cannot enforce.
//!
//! A [`ForeignDomain`] serves third-party clients, which do not speak the fabric protocol. Its
//! queue pairs are connected without the RDMA connection manager.
//!
//! This crate knows nothing about objects, shards or S3, and leaves all retries to the caller.

mod completion;
mod config;
mod connect;
mod connection;
mod deprecated;
#[path = "../../types/src/native/document.rs"]
mod document;
mod domain;
mod endpoint;
mod engine;
mod error;
mod foreign;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
pub mod handshake;
mod link;
mod listener;
mod local;
mod memory;
pub mod notices;
mod numa;
mod paths;
mod port;
mod rails;
mod sealed;
mod selection;
mod setup;
mod shm;
mod tcp;
mod verbs;
mod wire;

pub use completion::Completion;
pub use config::{
    ConnectOptions, DomainConfig, GRANT_TTL_UNLIMITED, MESSAGE_BYTES_MAX, PRIVATE_DATA_BYTES_MAX,
    SERVICE_LEVEL_COUNT, TRAFFIC_CLASS_DEFAULT, Tunables, set_process_busy_poll, set_process_qos,
};
pub use connection::Connection;
#[allow(deprecated, reason = "re-exports the deprecated names")]
pub use deprecated::{Arrival, Exposed, PairAddress};
pub use domain::Domain;
pub use endpoint::advertised::{AdvertisedEndpoint, HostId};
pub use endpoint::resolve::{
    connect_stream, listen_addresses_for_name, reachable_addresses, resolve,
};
pub use endpoint::{Endpoint, EndpointError, Provider, Unavailable};
pub use engine::grants::{DeviceGrant, Grant, ReadGrant, SealedBuffer, Unsealed};
pub use engine::receive_queue::Received;
pub use error::{
    AcceptError, ConnectError, ConnectionError, GrantError, ListenError, OpenError, OperationError,
    WriteGrantError,
};
pub use foreign::{
    DcTarget, ForeignConfig, ForeignError, PeerAccess, QueuePairAddress, ReceivedImmediate,
    RemoteAddress,
};
pub use handshake::HandshakeError;
pub use handshake::key::{ClusterKey, InvalidClusterKey};
pub use handshake::unauthenticated_peers::{UnauthenticatedPeer, UnauthenticatedPeers};
pub use listener::{IncomingConnection, Listener};
pub use memory::{
    AdoptedMemoryStats, Buffer, BufferParts, DeviceMemory, DeviceRegion, Export, ExportBuffer,
    Frozen, HostMemory, HostRegion, LeaseError, Pool, SharedBox, SharedMemory,
};
pub use paths::{PathFault, PathHealth};
pub use port::{PortKind, RdmaPort, list_ports};
pub use rails::{host_id, sort_nearest_first, source_address_for};
pub use selection::{Fabric, FabricConfigError, ListenEndpoint, all_and_optional_providers};
pub use tcp::{configure_socket, listen_on_tcp};
pub use tenfour_types::Remote;
pub use verbs::current_notices;
pub use verbs::foreign::{
    ExposedMemory, ForeignCompletion, ForeignDomain, ForeignPair, ForeignPorts, LocalDcTarget,
};
pub use wire::stream::{Opener, Sealer};
pub use wire::{EncryptionOffer, PlainTextRejected};
