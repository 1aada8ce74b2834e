//! The descriptor of a range of a peer's registered memory, as sent in messages.

use serde::{Deserialize, Serialize};

/// A range of a peer's registered RDMA memory. The remote key grants access to exactly this range.
///
/// The key is valid only on the connection on which it was granted, and only for the granted
/// operation (RDMA READ or WRITE). It stops working when the grant is revoked or expires.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Remote {
    /// Start of the range, in the granting side's address space.
    pub address: u64,
    pub bytes: u32,
    /// The remote key. Each grant has its own random key.
    pub key: u64,
}

impl Remote {
    /// Returns the subrange of length `bytes` at `offset`, or `None` if it is out of bounds.
    pub fn subrange(self, offset: u32, bytes: u32) -> Option<Self> {
        let end = offset.checked_add(bytes)?;
        let address = self.address.checked_add(u64::from(offset))?;
        (end <= self.bytes).then_some(Self {
            address,
            bytes,
            key: self.key,
        })
    }
}
