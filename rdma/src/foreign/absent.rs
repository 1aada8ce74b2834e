//! Stubs for builds without the `verbs` feature: the same types, but uninhabited.

use super::{
    Admits, Arrival, DynamicTarget, ForeignConfig, ForeignError, PairAddress, RemoteAddress,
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
pub struct Exposed<M>(Infallible, PhantomData<M>);

/// Uninhabited stub: this build has no `verbs` support.
#[derive(Debug)]
pub struct ForeignCompletion<T>(Infallible, PhantomData<T>);

impl ForeignDomain {
    /// Always fails, because `verbs` is unavailable.
    pub fn open(_: ForeignConfig) -> Result<Self, OpenError> {
        Provider::Verbs.available()?;
        Err(OpenError::NoProvider)
    }

    pub fn pool(&self) -> &Pool {
        match self.0 {}
    }

    pub fn is_gone(&self) -> bool {
        match self.0 {}
    }

    pub fn queue_pair(&self, _: Admits, _: Option<&[u8; 16]>) -> Result<ForeignPair, ForeignError> {
        match self.0 {}
    }

    pub async fn reach(&self, _: &DynamicTarget) -> Result<ForeignPair, ForeignError> {
        match self.0 {}
    }
}

impl ForeignPair {
    pub fn local(&self) -> PairAddress {
        match self.0 {}
    }

    pub async fn connect(&self, _: PairAddress) -> Result<(), ForeignError> {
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

    pub async fn arrival(&self) -> Result<Arrival, OperationError> {
        match self.0 {}
    }

    pub fn expose_to_write(&self, _: Buffer) -> Result<Exposed<Buffer>, ForeignError> {
        match self.0 {}
    }

    pub fn expose_to_read(&self, _: Frozen) -> Result<Exposed<Frozen>, ForeignError> {
        match self.0 {}
    }

    pub fn is_broken(&self) -> bool {
        match self.0 {}
    }

    pub fn close(&self) {
        match self.0 {}
    }
}

impl<M> Exposed<M> {
    pub fn place(&self) -> RemoteAddress {
        match self.0 {}
    }

    pub fn end(self) -> Option<M> {
        match self.0 {}
    }
}

impl<T> ForeignCompletion<T> {
    pub async fn done(&mut self) -> Result<T, OperationError> {
        match self.0 {}
    }
}
