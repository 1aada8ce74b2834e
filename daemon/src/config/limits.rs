//! Limits on RDMA clients. Unless they are configured, they follow from the machine's memory and
//! the limit on open files.

use super::memory::usable_memory_bytes;
use super::{GatewayFile, NodeFile};
use anyhow::{Result, bail};
use rustix::process::{Resource, getrlimit};
use tenfour_api_rdma::HandleLimits;

/// File descriptors that every process needs for connections, including those that are being
/// closed.
pub const CONNECTION_DESCRIPTORS: usize = 1024;
/// An `shm` connection has a socket, two eventfds and a pool. The other transports need one.
pub const DESCRIPTORS_PER_CLIENT: usize = 4;
/// An `shm` connection has four mappings and a loaded object one, and Linux allows a process 65,530
/// by default (`vm.max_map_count`).
const AUTOMATIC_COUNT_MAX: usize = 8192;
/// A gateway accepts a connection for each such amount of the machine's memory.
const MEMORY_BYTES_PER_CLIENT: u64 = 2 << 20;
/// Range of the values that can be configured for a number of connections or loaded objects.
const CONFIGURED_COUNT_RANGE: std::ops::RangeInclusive<usize> = 1..=100_000;

fn require_count(option: &str, count: Option<usize>) -> Result<()> {
    match count {
        Some(count) if !CONFIGURED_COUNT_RANGE.contains(&count) => bail!(
            "invalid {option} = {count}: must be between {} and {}",
            CONFIGURED_COUNT_RANGE.start(),
            CONFIGURED_COUNT_RANGE.end()
        ),
        _ => Ok(()),
    }
}

/// What a process may use.
#[derive(Clone, Copy)]
pub struct Machine {
    memory_bytes: u64,
    descriptor_count: usize,
}

impl Machine {
    pub fn of_this_process() -> Self {
        let hard_limit = getrlimit(Resource::Nofile).maximum;
        Self {
            memory_bytes: usable_memory_bytes(),
            descriptor_count: hard_limit.map_or(usize::MAX, |limit| limit as usize),
        }
    }

    fn clients_by_memory(self) -> usize {
        (self.memory_bytes / MEMORY_BYTES_PER_CLIENT) as usize
    }
}

/// A gateway's limits on the clients of `rdma_listen`.
pub struct ClientLimits {
    pub connections: usize,
    pub connections_per_user: usize,
    pub shm_memory_bytes: usize,
    pub handles: HandleLimits,
}

impl GatewayFile {
    pub fn client_limits(&self, machine: Machine) -> Result<ClientLimits> {
        require_count("rdma_connections_max", self.rdma_connections_max)?;
        require_count("rdma_connections_per_user", self.rdma_connections_per_user)?;
        require_count("one_sided_objects", self.one_sided_objects)?;
        if let (Some(per_user), Some(total)) =
            (self.rdma_connections_per_user, self.rdma_connections_max)
            && per_user > total
        {
            bail!(
                "invalid rdma_connections_per_user = {per_user}: must be at most rdma_connections_max = {total}"
            );
        }
        let fixed = HandleLimits::default();
        let spare_descriptors = machine
            .descriptor_count
            .saturating_sub(CONNECTION_DESCRIPTORS + self.connections_max);
        let objects = self.one_sided_objects.unwrap_or(
            (spare_descriptors / 16).clamp(fixed.one_sided_objects as usize, AUTOMATIC_COUNT_MAX),
        );
        let clients_by_descriptors =
            spare_descriptors.saturating_sub(objects) / DESCRIPTORS_PER_CLIENT;
        let connections = self.rdma_connections_max.unwrap_or(
            clients_by_descriptors
                .min(machine.clients_by_memory())
                .clamp(512, AUTOMATIC_COUNT_MAX),
        );
        Ok(ClientLimits {
            connections,
            connections_per_user: self
                .rdma_connections_per_user
                .unwrap_or(connections - connections / 8),
            shm_memory_bytes: self
                .rdma_shm_memory
                .map_or(machine.memory_bytes / 2, |size| size.0)
                as usize,
            handles: HandleLimits {
                handles_per_user: self.handles_per_user.unwrap_or(fixed.handles_per_user),
                pinned_bytes_per_user: self
                    .pinned_per_user
                    .map_or(fixed.pinned_bytes_per_user, |size| size.0),
                one_sided_memory_bytes: self.one_sided_memory.map_or(
                    fixed.one_sided_memory_bytes.max(machine.memory_bytes / 4),
                    |size| size.0,
                ),
                one_sided_objects: objects as u64,
            },
        })
    }

    /// Returns the file descriptors that the configured limits need. Automatic limits adapt to what
    /// is left.
    pub fn required_descriptor_count(&self) -> usize {
        let count = |option: Option<usize>| option.unwrap_or(0).min(*CONFIGURED_COUNT_RANGE.end());
        self.connections_max
            + count(self.rdma_connections_max) * DESCRIPTORS_PER_CLIENT
            + count(self.one_sided_objects)
    }
}

impl NodeFile {
    /// A node accepts this many direct readers per listener, even on a small machine.
    pub const CLIENT_CONNECTIONS_MIN: usize = 2048;

    /// Returns the limit of each listener for direct reads. Together they get at most half of the
    /// file descriptors. Each address of `client_listen` may have two listeners.
    pub fn client_connection_limit(&self, machine: Machine) -> Result<usize> {
        require_count("client_connections_max", self.client_connections_max)?;
        let by_descriptors = machine.descriptor_count / (4 * self.client_listen.len().max(1));
        Ok(self.client_connections_max.unwrap_or(
            by_descriptors
                .min(machine.clients_by_memory())
                .max(Self::CLIENT_CONNECTIONS_MIN),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str = "[cluster]\nid = '00112233445566778899aabbccddeeff'\nkey_file = 'key'\nmetadata = ['127.0.0.1:1']";
    /// systemd's default limit on open files.
    const GPU_HOST: Machine = Machine {
        memory_bytes: 1 << 40,
        descriptor_count: 524_288,
    };
    const SMALL_HOST: Machine = Machine {
        memory_bytes: 1 << 30,
        descriptor_count: 4096,
    };

    fn gateway_limits(options: &str, machine: Machine) -> [u64; 4] {
        let file: GatewayFile =
            toml::from_str(&format!("listen = '127.0.0.1:2'\n{options}\n{CLUSTER}")).unwrap();
        let limits = file.client_limits(machine).unwrap();
        [
            limits.connections as u64,
            limits.connections_per_user as u64,
            limits.handles.one_sided_objects,
            limits.handles.one_sided_memory_bytes,
        ]
    }

    #[test]
    fn gateway_limits_follow_the_machine_unless_configured() {
        assert_eq!(gateway_limits("", GPU_HOST), [8192, 7168, 8192, 256 << 30]);
        assert_eq!(gateway_limits("", SMALL_HOST), [512, 448, 1024, 1 << 30]);
        let options = "rdma_connections_max = 80\none_sided_objects = 3\none_sided_memory = '1MiB'";
        assert_eq!(gateway_limits(options, GPU_HOST), [80, 70, 3, 1 << 20]);
    }

    #[test]
    fn direct_reader_limit_follows_the_machine_unless_configured() {
        let limit = |options: &str, machine| {
            let text = format!(
                "id = 1\nrack = 'a'\nlisten = []\ntarget = []\nclient_listen = [':1']\n{options}\n{CLUSTER}"
            );
            toml::from_str::<NodeFile>(&text)
                .unwrap()
                .client_connection_limit(machine)
                .unwrap()
        };
        assert_eq!(limit("", GPU_HOST), 131_072);
        assert_eq!(limit("", SMALL_HOST), 2048);
        assert_eq!(limit("client_connections_max = 5", GPU_HOST), 5);
    }
}
