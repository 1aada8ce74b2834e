//! Batch calls, which read or store many objects of one bucket and return a result for each. Each
//! object or byte range in a batch is called an item.
//!
//! A batch is not a transaction or a snapshot. Each item behaves like a single-object call: it is
//! linearizable on its own, and is authorized, audited and retried separately.
//!
//! Over HTTP, or if the gateway is too old to support batches, the client sends one request per
//! item, except for deletes.

mod delete;
mod each;
mod get;
mod lookup;
mod put;

use super::Client;
use super::config::PutOptions;
use super::error::{AttemptFailure, Error, unexpected_response};
use super::link::Link;
use super::objects::object_request;
use super::results::Served;
use std::sync::{Arc, OnceLock};
use tenfour_rdma::Frozen;
use tenfour_types::native::suffixes::PROBE_BUCKET_NAME;
use tenfour_types::native::{Capabilities, ObjectInfo, Operation, Range, Read, Response};

pub use each::{Destination, Source};
pub use tenfour_types::native::batch::{BATCH_ITEMS_MAX, BUFFER_TOO_SMALL};

/// Maximum number of requests in flight when a batch's items are sent individually.
const INDIVIDUAL_REQUESTS_IN_FLIGHT_MAX: usize = 16;

/// An object, or a range of one, for [`Client::get_many`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct GetItem {
    /// The object's key.
    pub key: String,
    /// The bytes to read.
    pub range: Range,
}

impl GetItem {
    /// Creates an item that reads a whole object.
    pub fn new(key: impl Into<String>) -> Self {
        Self {
            key: key.into(),
            range: Range::All,
        }
    }

    /// Restricts the read to a range.
    #[must_use]
    pub fn with_range(self, range: Range) -> Self {
        Self { range, ..self }
    }
}

/// The result of reading one batch item. Its data is `buffer[offset..offset + bytes]`.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct GotItem {
    /// The object's metadata.
    pub object: ObjectInfo,
    /// The byte range of the object that was read; the end is exclusive.
    pub range: (u64, u64),
    /// Position of the data in the buffer.
    pub offset: usize,
    /// Length of the data.
    pub bytes: usize,
}

impl GotItem {
    /// Returns the range of the buffer that holds the item's data.
    pub fn span(&self) -> std::ops::Range<usize> {
        self.offset..self.offset + self.bytes
    }
}

/// Result of [`Client::get_many`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct GotMany {
    /// One result per item, in the order of the request.
    pub items: Vec<Result<GotItem, Error>>,
    /// Total size of the items that failed with the code [`BUFFER_TOO_SMALL`]. A second call for
    /// those items needs a buffer of this size.
    pub missing_bytes: u64,
    /// The transport between the client and the gateway, and the transport between the gateway and
    /// the storage nodes.
    pub served: Served,
}

/// An object for [`Client::put_many`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PutItem {
    /// The object's key.
    pub key: String,
    /// The object's data. Items may be slices of one buffer ([`Frozen::slice`]).
    pub body: Frozen,
    /// Headers, precondition and checksums, as for a single PUT.
    pub options: PutOptions,
}

impl PutItem {
    /// Creates an item with default options.
    pub fn new(key: impl Into<String>, body: Frozen) -> Self {
        Self {
            key: key.into(),
            body,
            options: PutOptions::default(),
        }
    }

    /// Replaces the options.
    #[must_use]
    pub fn with_options(self, options: PutOptions) -> Self {
        Self { options, ..self }
    }
}

fn check_item_count(item_count: usize) -> Result<(), Error> {
    if item_count > BATCH_ITEMS_MAX {
        return Err(Error::Buffer(
            "a batch is limited to 1,024 items: split it into several calls",
        ));
    }
    Ok(())
}

impl Client {
    /// Returns whether the gateway on this connection supports batches. A gateway of an older release
    /// is probed once per connection.
    pub(super) async fn supports_batches(&self, link: &Arc<Link>) -> Result<bool, AttemptFailure> {
        if link.capabilities.contains(Capabilities::BATCHES) {
            return Ok(true);
        }
        let probe = || async {
            let request = object_request(PROBE_BUCKET_NAME, "", Operation::Head(Read::default()));
            match self.send_simple_request(link, request, false).await {
                Ok((Response::BatchDone, _)) => Ok(true),
                Ok(_) => Err(unexpected_response()),
                Err(failure) if failure.error.code() == Some("InvalidBucketName") => Ok(false),
                Err(failure) => Err(failure),
            }
        };
        link.supports_batches.get_or_try_init(probe).await.copied()
    }
}

/// Fails the rest of a batch quickly when no gateway is reachable. The latch trips when an item
/// exhausts its retries because of a connection error. After that, items that have not started fail
/// immediately with the same error. They do not each wait for their own retry timeout.
#[derive(Default)]
struct OutageLatch(OnceLock<Error>);

impl OutageLatch {
    async fn run_unless_tripped<T>(
        &self,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        if let Some(error) = self.0.get() {
            return Err(error.clone());
        }
        request.await.inspect_err(|error| {
            if matches!(error, Error::Connect(_) | Error::Broken | Error::Http(_))
                && error.is_retryable()
            {
                self.0.get_or_init(|| error.clone());
            }
        })
    }
}
