//! Tracks which transports (RDMA verbs, shared memory, TCP) a request used between the gateway and
//! the storage nodes. The transports are reported in a response header, in the log and in counters.
//! A [`Provider`] identifies one transport.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use tenfour_rdma::Provider;

/// All transports, in display order.
pub const ALL_PROVIDERS: [Provider; 3] = [Provider::Verbs, Provider::Shm, Provider::Tcp];

/// Flag for data served from the gateway's cache, without any shard transfer.
const CACHE_FLAG: u8 = 1 << 7;
/// Flag for data that nodes wrote straight to the client.
const DIRECT_FLAG: u8 = 1 << 6;

/// A set of transports between the gateway and the nodes. It can also record a cache hit or a
/// direct read.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct TransportSet(u8);

impl TransportSet {
    /// The set for data served from the gateway's cache.
    pub fn cache_hit() -> Self {
        Self(CACHE_FLAG)
    }

    /// The set for a direct read, in which nodes write straight to the client.
    pub fn direct_read() -> Self {
        Self(DIRECT_FLAG)
    }

    pub fn insert(&mut self, provider: Provider) {
        self.0 |= 1 << provider_bit_index(provider);
    }

    pub fn extend(&mut self, other: Self) {
        self.0 |= other.0;
    }

    /// Whether no data was transferred.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }
}

impl FromIterator<Provider> for TransportSet {
    fn from_iter<I: IntoIterator<Item = Provider>>(providers: I) -> Self {
        let mut set = Self::default();
        providers
            .into_iter()
            .for_each(|provider| set.insert(provider));
        set
    }
}

/// Formats as a comma-separated list, such as `shm`, `verbs,tcp`, `cache` or `direct`.
impl fmt::Display for TransportSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let providers = ALL_PROVIDERS
            .iter()
            .filter(|provider| self.0 & 1 << provider_bit_index(**provider) != 0);
        let cache_name = (self.0 & CACHE_FLAG != 0).then(|| "cache".to_owned());
        let direct_name = (self.0 & DIRECT_FLAG != 0).then(|| "direct".to_owned());
        let names: Vec<String> = providers
            .map(Provider::to_string)
            .chain(cache_name)
            .chain(direct_name)
            .collect();
        f.write_str(&names.join(","))
    }
}

/// Traffic counters of one transport.
#[derive(Debug, Default)]
pub struct TransportTraffic {
    /// Shards written to nodes, including hedged writes.
    pub stored_shards: AtomicU64,
    /// Bytes written, including headers.
    pub stored_bytes: AtomicU64,
    /// Number of reads from nodes. Each covers a whole shard or a part of one.
    pub fetched_shard_count: AtomicU64,
    pub fetched_bytes: AtomicU64,
}

#[derive(Debug, Default)]
pub struct TrafficByTransport([TransportTraffic; ALL_PROVIDERS.len()]);

impl TrafficByTransport {
    pub fn get(&self, provider: Provider) -> &TransportTraffic {
        let [verbs, shm, tcp] = &self.0;
        match provider {
            Provider::Verbs => verbs,
            Provider::Shm => shm,
            Provider::Tcp => tcp,
        }
    }

    /// Returns the bytes written to nodes and read from them.
    pub fn total_bytes(&self) -> u64 {
        let counters = self
            .0
            .iter()
            .flat_map(|traffic| [&traffic.stored_bytes, &traffic.fetched_bytes]);
        counters.map(|bytes| bytes.load(Ordering::Relaxed)).sum()
    }

    /// Counts a shard written to a node.
    pub fn record_store(&self, provider: Provider, bytes: usize) {
        let traffic = self.get(provider);
        traffic.stored_shards.fetch_add(1, Ordering::Relaxed);
        traffic
            .stored_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Counts a shard read from a node.
    pub fn record_fetch(&self, provider: Provider, bytes: usize) {
        let traffic = self.get(provider);
        traffic.fetched_shard_count.fetch_add(1, Ordering::Relaxed);
        traffic
            .fetched_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

fn provider_bit_index(provider: Provider) -> u8 {
    match provider {
        Provider::Verbs => 0,
        Provider::Shm => 1,
        Provider::Tcp => 2,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transports_display_deduplicated_in_fixed_order() {
        let empty_set = TransportSet::default();
        assert!(empty_set.is_empty());
        assert_eq!(empty_set.to_string(), "");
        let mut transports: TransportSet = [Provider::Tcp, Provider::Shm, Provider::Tcp]
            .into_iter()
            .collect();
        assert_eq!(transports.to_string(), "shm,tcp");
        transports.extend([Provider::Verbs].into_iter().collect());
        assert_eq!(transports.to_string(), "verbs,shm,tcp");
        assert_eq!(TransportSet::cache_hit().to_string(), "cache");
        let traffic = TrafficByTransport::default();
        traffic.record_store(Provider::Tcp, 100);
        traffic.record_fetch(Provider::Tcp, 7);
        assert_eq!(
            traffic
                .get(Provider::Tcp)
                .stored_bytes
                .load(Ordering::Relaxed),
            100
        );
        assert_eq!(
            traffic
                .get(Provider::Shm)
                .stored_shards
                .load(Ordering::Relaxed),
            0
        );
    }
}
