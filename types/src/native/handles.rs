//! Messages for object handles. A handle pins one object version for repeated reads. A `Head` with
//! [`super::VersionSelector::Open`] opens a handle. `Get`, `Head` and [`HandleOperation`]s refer to
//! the handle with [`super::VersionSelector::Handle`].

use crate::Remote;
use serde::{Deserialize, Serialize};

/// Error code for a handle that was closed or revoked, or belongs to another session.
pub const NO_SUCH_HANDLE: &str = "NoSuchHandle";
/// Error code for an object that cannot be loaded for one-sided reads. Its handle remains usable.
pub const ONE_SIDED_UNAVAILABLE: &str = "OneSidedUnavailable";
/// Number of bytes that one RDMA read grant covers. The client gets access to an object in the
/// gateway's memory as a list of such grants. The last grant may be shorter.
pub const BYTES_PER_READ_GRANT: usize = 1 << 30;
/// Maximum size of an object that is loaded into the gateway's memory. This limit keeps the list of
/// grants within one message.
pub const LOADED_OBJECT_BYTES_MAX: u64 = 512 << 30;
/// Maximum number of handles in one [`super::ToClient::Withdrawn`].
pub const WITHDRAWALS_PER_MESSAGE_MAX: usize = 1024;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum HandleOperation {
    /// Loads the object into the gateway's memory, and gives the client read access to that copy.
    Load,
    Close,
}

/// How a client accesses an object that is loaded into the gateway's memory, and the object's
/// [table of block checksums](super::block_table).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LoadedObjectAccess {
    /// A memfd that holds the data followed by the checksum table. The gateway sends the memfd over
    /// the socket of the shared-memory transport, tagged with `token`.
    Mapped {
        token: u64,
        /// Size of the memfd.
        bytes: u64,
    },
    /// RDMA read access to the data and to the checksum table, each split into consecutive ranges
    /// of [`BYTES_PER_READ_GRANT`].
    Granted {
        data: Vec<Remote>,
        table_grants: Vec<Remote>,
        /// Digest of the table, computed with the algorithm that the connection uses for object
        /// data.
        table_digest: [u8; 32],
    },
}
