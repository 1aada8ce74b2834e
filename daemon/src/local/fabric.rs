//! What carries shards between the processes of a machine.

use crate::hosts::parse_ip;
use anyhow::{Result, bail};
use std::net::IpAddr;
use tenfour_rdma::{Fabric, Provider};
use tenfour_types::{TimeScale, WireEncryption};

/// What carries shards between the processes of a machine, and how patient they are.
#[derive(clap::Args, Clone, Debug)]
pub struct FabricArguments {
    /// What carries shards between processes: auto, verbs, shm or tcp.
    #[arg(long, value_name = "FABRIC", default_value_t = Fabric::Auto)]
    pub fabric: Fabric,
    /// Addresses of this machine for the nodes to listen at, dealt out in turn [default: 127.0.0.1]; verbs needs those of an RDMA
    /// device.
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',', env = "TENFOUR_NODE_ADDRESSES", value_parser = parse_ip)]
    pub node_addresses: Vec<IpAddr>,
    /// Addresses for the metadata replicas of a new cluster to listen at, dealt out in turn [default: 127.0.0.1].
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',', hide = true, value_parser = parse_ip)]
    pub metadata_addresses: Vec<IpAddr>,
    /// Multiplies every deadline, timeout, hedge and heartbeat: for machines that are slow, not broken.
    #[arg(long, value_name = "FACTOR", default_value_t = TimeScale::default())]
    pub timeout_scale: TimeScale,
    /// Whether connections over TCP are encrypted: auto, always or never. On one machine, auto does not.
    #[arg(long, value_name = "WHEN", default_value_t = WireEncryption::Auto)]
    pub wire_encryption: WireEncryption,
}

impl FabricArguments {
    /// Says now, and not in a log, what cannot work; sets this process's own patience.
    pub fn check(&self) -> Result<()> {
        self.timeout_scale.set_for_process();
        self.wire_encryption.set_for_process();
        self.fabric.providers()?;
        if self.fabric == Fabric::Only(Provider::Verbs) && self.node_addresses.is_empty() {
            bail!(
                "--fabric verbs: name addresses of the RDMA device with --node-addresses (or TENFOUR_NODE_ADDRESSES)"
            );
        }
        Ok(())
    }
}
