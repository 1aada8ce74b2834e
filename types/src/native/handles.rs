//! Messages for object handles. A handle pins one object version for repeated reads.
//!
//! To open a handle, the client sends a `Head` with [`super::Target::NewHandle`]. Later `Get`,
//! `Head` and [`HandleOperation`] requests refer to the handle with [`super::Target::Handle`].

use crate::Remote;
use serde::{Deserialize, Serialize};

/// Error code for a handle that was closed or revoked, or belongs to another session.
pub const NO_SUCH_HANDLE: &str = "NoSuchHandle";
/// Error code for an object that the gateway cannot load into memory for one-sided RDMA reads. The
/// object's handle remains usable.
pub const ONE_SIDED_UNAVAILABLE: &str = "OneSidedUnavailable";
/// Maximum number of bytes that one read grant covers. A grant gives the client RDMA access to a
/// range of the gateway's memory. A larger object needs several grants, and only the last may be
/// shorter.
pub const BYTES_PER_READ_GRANT: usize = 1 << 30;
/// Maximum size of an object that is loaded into the gateway's memory. The limit ensures that the
/// object's list of read grants fits into one message.
pub const LOADED_OBJECT_BYTES_MAX: u64 = 512 << 30;
/// Maximum number of handles in one [`super::ToClient::Withdrawn`].
pub const WITHDRAWALS_PER_MESSAGE_MAX: usize = 1024;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum HandleOperation {
    /// Loads the object into the gateway's memory, and gives the client read access to that copy.
    Load,
    Close,
}

/// The client's access to a loaded object and to its [table of block
/// checksums](super::block_table).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LoadedObjectAccess {
    /// A memfd that holds the data followed by the checksum table. The gateway passes the memfd
    /// over the socket of the shared-memory transport, labelled with `token`. `bytes` is the size
    /// of the memfd.
    Mapped { token: u64, bytes: u64 },
    /// RDMA read grants for the data and for the checksum table. Each list covers its memory in
    /// order, in ranges of [`BYTES_PER_READ_GRANT`].
    Granted {
        data: Vec<Remote>,
        table_grants: Vec<Remote>,
        /// Digest of the table, computed with the algorithm that the connection uses for object
        /// data.
        table_digest: [u8; 32],
    },
}
