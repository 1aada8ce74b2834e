//! Messages for object handles, each of which pins one object version for repeated reads. A `Head`
//! with [`super::VersionSelector::Open`] opens a handle. `Get`, `Head` and [`HandleOperation`]s
//! refer to the handle with [`super::VersionSelector::Handle`].

use crate::Remote;
use serde::{Deserialize, Serialize};

/// Error code for a handle that was closed or revoked, or belongs to another session.
pub const NO_SUCH_HANDLE: &str = "NoSuchHandle";
/// Error code for an object that cannot be loaded for one-sided reads. Its handle remains usable.
pub const ONE_SIDED_UNAVAILABLE: &str = "OneSidedUnavailable";
/// Size of the memory ranges in which a client is granted access to an object in the gateway's
/// memory. The last range may be shorter.
pub const BYTES_PER_READ_GRANT: usize = 1 << 30;
/// Maximum size of a loaded object. This limit keeps the list of grants within one message.
pub const LOADED_OBJECT_BYTES_MAX: u64 = 512 << 30;
/// Maximum number of handles in one [`super::ToClient::Withdrawn`].
pub const WITHDRAWALS_PER_MESSAGE_MAX: usize = 1024;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum HandleOperation {
    /// Loads the object into the gateway's memory, and gives the client read access to that copy.
    Load,
    Close,
}

/// How a client accesses the gateway's in-memory copy of an object, and the copy's [block
/// table](super::block_table).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CopyAccess {
    /// A memfd that holds the data followed by the block table. The gateway sends it over the `shm`
    /// socket, tagged with `token`.
    Mapped {
        token: u64,
        /// Size of the memfd.
        bytes: u64,
    },
    /// RDMA read access to the data and the block table, each split into consecutive ranges of
    /// [`BYTES_PER_READ_GRANT`].
    Granted {
        data: Vec<Remote>,
        table: Vec<Remote>,
        /// Digest of the table, computed with the algorithm that the connection uses for object
        /// data.
        table_digest: [u8; 32],
    },
}
