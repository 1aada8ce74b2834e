//! Messages for open objects. A `Head` with [`super::VersionSelector::Open`] opens a handle. `Get`,
//! `Head` and [`HandleOperation`]s use it through [`super::VersionSelector::Handle`].

use crate::Remote;
use serde::{Deserialize, Serialize};

/// Error code for a handle that was closed or revoked, or belongs to another session.
pub const NO_SUCH_HANDLE: &str = "NoSuchHandle";
/// Error code for an object that cannot be loaded for one-sided reads. Its handle remains usable.
pub const ONE_SIDED_UNAVAILABLE: &str = "OneSidedUnavailable";
/// Size of each grant of a loaded copy, except the last.
pub const GRANT_BYTES: usize = 1 << 30;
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

/// How a client accesses a loaded copy and its [block table](super::block_table).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CopyAccess {
    /// A memfd, sent over the `shm` socket with `token`. It holds the data and then the table.
    Mapped {
        token: u64,
        /// Size of the memfd.
        bytes: u64,
    },
    /// Read grants for consecutive ranges of [`GRANT_BYTES`].
    Granted {
        data: Vec<Remote>,
        table: Vec<Remote>,
        /// Digest of the table, computed with the algorithm that the connection uses for object
        /// data.
        table_digest: [u8; 32],
    },
}
