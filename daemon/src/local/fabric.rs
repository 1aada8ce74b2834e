//! Network options of a single-machine cluster. The fabric is the transport that carries shards
//! between processes.

use crate::hosts::parse_or_resolve_ip;
use anyhow::{Result, bail};
use std::net::IpAddr;
use tenfour_rdma::{Fabric, Provider};
use tenfour_types::{TimeScale, WireEncryption};

/// Shard transport and timeout options of a single-machine cluster.
#[derive(clap::Args, Clone, Debug)]
pub struct FabricArguments {
    /// Transport for shards between processes: auto, verbs, shm or tcp.
    #[arg(long, value_name = "FABRIC", default_value_t = Fabric::Auto)]
    pub fabric: Fabric,
    /// Local addresses for the nodes to listen on, assigned round-robin [default: 127.0.0.1]. With
    /// --fabric verbs, they must be addresses of an RDMA device.
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',', env = "TENFOUR_NODE_ADDRESSES", value_parser = parse_or_resolve_ip)]
    pub node_addresses: Vec<IpAddr>,
    /// Addresses for the metadata replicas of a new cluster to listen on, assigned round-robin
    /// [default: 127.0.0.1].
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',', hide = true, value_parser = parse_or_resolve_ip)]
    pub metadata_addresses: Vec<IpAddr>,
    /// Multiply all timeouts, heartbeat intervals and hedging delays by this factor. Use it on slow
    /// machines.
    #[arg(long, value_name = "FACTOR", default_value_t = TimeScale::default())]
    pub timeout_scale: TimeScale,
    /// Encryption of TCP connections: auto, always or never. On a single machine, auto does not
    /// encrypt.
    #[arg(long, value_name = "WHEN", default_value_t = WireEncryption::Auto)]
    pub wire_encryption: WireEncryption,
}

impl FabricArguments {
    /// Validates the options before any process starts, and applies the timeout scale and wire
    /// encryption to this process.
    pub fn validate_and_apply(&self) -> Result<()> {
        self.timeout_scale.set_for_process();
        self.wire_encryption.set_for_process();
        self.fabric.providers()?;
        if self.fabric == Fabric::Only(Provider::Verbs) && self.node_addresses.is_empty() {
            bail!(
                "--fabric verbs requires the RDMA device's addresses in --node-addresses (or \
                 TENFOUR_NODE_ADDRESSES)"
            );
        }
        Ok(())
    }
}
