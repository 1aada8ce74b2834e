//! Deprecated names from release 0.1.0. `tenfour-client` re-exports these items, so programs that
//! use the old names must keep compiling.

use crate::{
    Buffer, ExposedMemory, ForeignCompletion, ForeignError, ForeignPair, Frozen, OperationError,
    Provider, QueuePairAddress, ReceivedImmediate, RemoteAddress, Unavailable,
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

    #[deprecated(note = "renamed to `next_arrival`")]
    pub async fn arrival(&self) -> Result<ReceivedImmediate, OperationError> {
        self.next_arrival().await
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
