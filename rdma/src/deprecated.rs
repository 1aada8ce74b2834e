//! Deprecated names from release 0.1.0. `tenfour-client` re-exports these items, so programs that
//! use the old names must keep compiling.

use std::io;

use crate::{
    Buffer, Endpoint, ExposedMemory, ForeignCompletion, ForeignError, ForeignPair, Frozen,
    HostRegion, OperationError, Provider, QueuePairAddress, ReceivedImmediate, RemoteAddress,
    Unavailable,
};

#[deprecated(note = "renamed to `QueuePairAddress`")]
pub type PairAddress = QueuePairAddress;

#[deprecated(note = "renamed to `ReceivedImmediate`")]
pub type Arrival = ReceivedImmediate;

#[deprecated(note = "renamed to `ExposedMemory`")]
pub type Exposed<M> = ExposedMemory<M>;

impl Provider {
    #[deprecated(note = "renamed to `check_available`")]
    pub fn available(self) -> Result<(), Unavailable> {
        self.check_available()
    }
}

impl RemoteAddress {
    #[deprecated(note = "renamed to `offset_by`")]
    pub fn after(self, bytes: u64) -> Option<Self> {
        self.offset_by(bytes)
    }
}

impl ForeignPair {
    #[deprecated(note = "renamed to `local_address`")]
    pub fn local(&self) -> QueuePairAddress {
        self.local_address()
    }

    #[deprecated(note = "renamed to `next_immediate`")]
    pub async fn arrival(&self) -> Result<ReceivedImmediate, OperationError> {
        self.next_immediate().await
    }

    #[deprecated(note = "renamed to `expose_for_write`")]
    pub fn expose_to_write(&self, memory: Buffer) -> Result<ExposedMemory<Buffer>, ForeignError> {
        self.expose_for_write(memory)
    }

    #[deprecated(note = "renamed to `expose_for_read`")]
    pub fn expose_to_read(&self, memory: Frozen) -> Result<ExposedMemory<Frozen>, ForeignError> {
        self.expose_for_read(memory)
    }
}

impl<M> ExposedMemory<M> {
    #[deprecated(note = "renamed to `remote_address`")]
    pub fn place(&self) -> RemoteAddress {
        self.remote_address()
    }

    #[deprecated(note = "renamed to `revoke`")]
    pub fn end(self) -> Option<M> {
        self.revoke()
    }
}

impl<T> ForeignCompletion<T> {
    #[deprecated(note = "renamed to `wait`")]
    pub async fn done(&mut self) -> Result<T, OperationError> {
        self.wait().await
    }
}

impl Buffer {
    #[deprecated(note = "renamed to `is_externally_owned`")]
    pub fn is_host(&self) -> bool {
        self.is_externally_owned()
    }
}

impl Frozen {
    #[deprecated(note = "renamed to `is_externally_owned`")]
    pub fn is_host(&self) -> bool {
        self.is_externally_owned()
    }
}

impl HostRegion {
    #[deprecated(note = "renamed to `with_keepalive`")]
    #[must_use]
    pub fn holding(&self, keepalive: impl Send + Sync + 'static) -> Self {
        self.with_keepalive(keepalive)
    }
}

impl Endpoint {
    #[deprecated(note = "renamed to `resolve`")]
    pub async fn resolved(&self) -> io::Result<Vec<Self>> {
        self.resolve().await
    }
}
