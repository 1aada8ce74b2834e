//! The types that openraft is instantiated with.
//!
//! A log entry carries a batch of encoded envelopes. An envelope is a command together with its id.
//! The leader checks that each envelope decodes before proposing it. Replication and the log store
//! treat the bytes as opaque, and the state machine decodes them.

mod runtime;
mod snapshot;

pub use runtime::SupervisedRuntime;
pub(crate) use runtime::Supervisor;
pub use snapshot::SnapshotStream;

use bytes::{BufMut, Bytes, BytesMut};
use serde::de::Visitor;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use tenfour_metadata_client::api::{ClusterReply, IndexReply};
use tenfour_types::limits::RAFT_ENTRY_BYTES_MAX;

openraft::declare_raft_types!(
    /// The openraft type configuration, shared by all groups.
    pub TypeConfig:
        D = CommandBatch,
        R = Replies,
        NodeId = u64,
        Node = Replica,
        Entry = openraft::Entry<TypeConfig>,
        SnapshotData = SnapshotStream,
        AsyncRuntime = SupervisedRuntime,
);

pub(crate) type Raft = openraft::Raft<TypeConfig>;
pub(crate) type Entry = openraft::Entry<TypeConfig>;
pub(crate) type LogId = openraft::LogId<u64>;
pub(crate) type Vote = openraft::Vote<u64>;
pub(crate) type StorageError = openraft::StorageError<u64>;
pub(crate) type StoredMembership = openraft::StoredMembership<u64, Replica>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<u64, Replica>;

/// A member of a Raft group.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Replica {
    /// `HOST:PORT`.
    pub address: String,
    /// Identifies the replica's local database. A database that is lost and recreated gets a new
    /// incarnation, so the replica is then no longer accepted as this member.
    pub incarnation: u128,
}

/// Format version, stored as the first byte of each batch.
const FORMAT_VERSION: u8 = 1;
const FORMAT_VERSION_BYTES: usize = 1;
const LENGTH_PREFIX_BYTES: usize = 4;
/// Bytes reserved for the log id and framing around a batch.
const ENTRY_OVERHEAD_BYTES: usize = 256;
/// Maximum size of a batch, in bytes.
const BATCH_BYTES_MAX: usize = RAFT_ENTRY_BYTES_MAX - ENTRY_OVERHEAD_BYTES;
/// Maximum size of an encoded envelope, in bytes.
pub(crate) const ENVELOPE_BYTES_MAX: usize =
    BATCH_BYTES_MAX - FORMAT_VERSION_BYTES - LENGTH_PREFIX_BYTES;

/// The payload of a Raft log entry: a format version byte, followed by length-prefixed encoded
/// envelopes. Clones share the bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct CommandBatch(Bytes);

impl CommandBatch {
    pub(crate) fn encoded_len(&self) -> usize {
        self.0.len()
    }

    /// Iterates over the envelopes. On malformed data it yields an error and ends.
    pub(crate) fn envelopes(&self) -> impl Iterator<Item = Result<Bytes, MalformedBatch>> + '_ {
        let mut unparsed_bytes = match self.0.split_first() {
            Some((&FORMAT_VERSION, _)) => Some(self.0.slice(FORMAT_VERSION_BYTES..)),
            _ => None,
        };
        let mut is_version_error_pending = unparsed_bytes.is_none();
        std::iter::from_fn(move || {
            if std::mem::take(&mut is_version_error_pending) {
                return Some(Err(MalformedBatch));
            }
            let remaining_bytes = unparsed_bytes
                .as_mut()
                .filter(|remaining| !remaining.is_empty())?;
            let envelope = take_envelope(remaining_bytes);
            if envelope.is_none() {
                unparsed_bytes = None;
            }
            Some(envelope.ok_or(MalformedBatch))
        })
    }
}

fn take_envelope(remaining_bytes: &mut Bytes) -> Option<Bytes> {
    let (length_field, _) = remaining_bytes.split_first_chunk::<LENGTH_PREFIX_BYTES>()?;
    let envelope_end =
        LENGTH_PREFIX_BYTES.checked_add(u32::from_le_bytes(*length_field) as usize)?;
    (envelope_end <= remaining_bytes.len()).then(|| {
        remaining_bytes
            .split_to(envelope_end)
            .slice(LENGTH_PREFIX_BYTES..)
    })
}

/// A batch that is corrupt or has an unsupported format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the Raft log entry is corrupt or has a format that this version does not support")]
pub(crate) struct MalformedBatch;

/// Builds a [`CommandBatch`].
pub(crate) struct BatchBuilder(BytesMut);

impl BatchBuilder {
    pub(crate) fn new() -> Self {
        let mut bytes = BytesMut::with_capacity(4 << 10);
        bytes.put_u8(FORMAT_VERSION);
        Self(bytes)
    }

    /// Adds an envelope. Returns `false` if it does not fit.
    pub(crate) fn try_push(&mut self, envelope: &[u8]) -> bool {
        if self.0.len() + LENGTH_PREFIX_BYTES + envelope.len() > BATCH_BYTES_MAX {
            return false;
        }
        self.0.put_u32_le(envelope.len() as u32);
        self.0.put_slice(envelope);
        true
    }

    pub(crate) fn build(self) -> CommandBatch {
        CommandBatch(self.0.freeze())
    }
}

impl fmt::Debug for CommandBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Batch of {} bytes", self.0.len())
    }
}

impl Serialize for CommandBatch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for CommandBatch {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BatchVisitor;
        impl Visitor<'_> for BatchVisitor {
            type Value = CommandBatch;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("the bytes of a batch of metadata commands")
            }
            fn visit_bytes<E>(self, bytes: &[u8]) -> Result<CommandBatch, E> {
                Ok(CommandBatch(Bytes::copy_from_slice(bytes)))
            }
        }
        deserializer.deserialize_bytes(BatchVisitor)
    }
}

/// The result of applying an entry: one reply per envelope in its batch. Never stored or sent.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Replies {
    /// The entry carried no batch.
    #[default]
    None,
    /// Replies of a metadata group that stores objects (any group but 0).
    Index(Vec<IndexReply>),
    /// Replies of group 0 (the cluster configuration group). Each comes with the number of the
    /// fence that the command caused, or 0 if it caused none.
    ///
    /// A fence is a change that group 0 forwards to all other groups. Those groups must commit it
    /// before the reply is sent.
    Cluster(Vec<(ClusterReply, u64)>),
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn batch_round_trips(envelopes in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..50), 0..20)) {
            let mut builder = BatchBuilder::new();
            for envelope in &envelopes {
                prop_assert!(builder.try_push(envelope));
            }
            let batch = builder.build();
            let bytes = postcard::to_stdvec(&batch).unwrap();
            let decoded_batch: CommandBatch = postcard::from_bytes(&bytes).unwrap();
            let decoded_envelopes: Result<Vec<Bytes>, _> = decoded_batch.envelopes().collect();
            prop_assert_eq!(decoded_envelopes.unwrap(), envelopes);
        }

        #[test]
        fn batch_parser_never_panics_on_arbitrary_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = CommandBatch(Bytes::from(bytes)).envelopes().count();
        }
    }

    #[test]
    fn full_batch_rejects_more_and_fits_max_entry_size() {
        let mut builder = BatchBuilder::new();
        assert!(builder.try_push(&vec![0; ENVELOPE_BYTES_MAX]));
        assert!(!builder.try_push(&[]));
        assert!(builder.build().encoded_len() < RAFT_ENTRY_BYTES_MAX);
    }
}
