//! Stub types for builds without the `verbs` feature. The real types connect to RDMA clients
//! outside the cluster, which are called foreign peers. The stubs are uninhabited, so their methods
//! can never be called.

use super::{
    DcTarget, ForeignConfig, ForeignError, PeerAccess, QueuePairAddress, ReceivedImmediate,
    RemoteAddress,
};
use crate::{Buffer, Frozen, OpenError, OperationError, Pool, Provider};
use std::convert::Infallible;
use std::marker::PhantomData;

/// Uninhabited stub: this build has no `verbs` support.
#[derive(Debug, Clone)]
pub struct ForeignDomain(Infallible);

/// Uninhabited stub: this build has no `verbs` support.
#[derive(Debug, Clone)]
pub struct ForeignPair(Infallible);

/// Uninhabited stub: this build has no `verbs` support.
#[derive(Debug)]
pub struct ExposedMemory<M>(Infallible, PhantomData<M>);

/// Uninhabited stub: this build has no `verbs` support.
#[derive(Debug)]
pub struct ForeignCompletion<T>(Infallible, PhantomData<T>);

impl ForeignDomain {
    /// Always fails, because `verbs` is unavailable.
    pub fn open(_: ForeignConfig) -> Result<Self, OpenError> {
        Provider::Verbs.check_available()?;
        Err(OpenError::NoProvider)
    }

    pub fn pool(&self) -> &Pool {
        match self.0 {}
    }

    pub fn is_device_removed(&self) -> bool {
        match self.0 {}
    }

    pub fn create_queue_pair(
        &self,
        _: PeerAccess,
        _: Option<&[u8; 16]>,
    ) -> Result<ForeignPair, ForeignError> {
        match self.0 {}
    }

    pub async fn connect_dc_target(&self, _: &DcTarget) -> Result<ForeignPair, ForeignError> {
        match self.0 {}
    }
}

impl ForeignPair {
    pub fn local_address(&self) -> QueuePairAddress {
        match self.0 {}
    }

    pub async fn connect(&self, _: QueuePairAddress) -> Result<(), ForeignError> {
        match self.0 {}
    }

    pub async fn post_read(
        &self,
        _: Buffer,
        _: usize,
        _: RemoteAddress,
    ) -> Result<ForeignCompletion<Buffer>, OperationError> {
        match self.0 {}
    }

    pub async fn post_write(
        &self,
        _: Frozen,
        _: RemoteAddress,
        _: Option<u32>,
    ) -> Result<ForeignCompletion<()>, OperationError> {
        match self.0 {}
    }

    pub fn post_receive(&self) -> Result<(), OperationError> {
        match self.0 {}
    }

    pub async fn next_immediate(&self) -> Result<ReceivedImmediate, OperationError> {
        match self.0 {}
    }

    pub fn expose_for_write(&self, _: Buffer) -> Result<ExposedMemory<Buffer>, ForeignError> {
        match self.0 {}
    }

    pub fn expose_for_read(&self, _: Frozen) -> Result<ExposedMemory<Frozen>, ForeignError> {
        match self.0 {}
    }

    pub fn is_broken(&self) -> bool {
        match self.0 {}
    }

    pub fn close(&self) {
        match self.0 {}
    }
}

impl<M> ExposedMemory<M> {
    pub fn remote_address(&self) -> RemoteAddress {
        match self.0 {}
    }

    pub fn revoke(self) -> Option<M> {
        match self.0 {}
    }
}

impl<T> ForeignCompletion<T> {
    pub async fn wait(&mut self) -> Result<T, OperationError> {
        match self.0 {}
    }
}
