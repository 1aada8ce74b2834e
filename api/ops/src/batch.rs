//! Batched reads, shared by the native protocol's `GetMany` and HTTP's `?bundle`.
//!
//! The keys are looked up together, and each is then authorized by itself, against a configuration
//! at least as new as its lookup. Every key gets the result that a single GET would get.

use crate::encryption::{ReadScope, unlock};
use crate::reading::{self, must_hide_absence};
use crate::rejection::Rejection;
use crate::requester::{AccessRequest, LookupAuthorizer};
use crate::transfer::{AccessError, Authorize as _, BatchLookup, OpenObject, ReadError, ReadRange};
use crate::{Backend, OpError};
use futures::StreamExt as _;
use tenfour_kms::CustomerKey;
use tenfour_metadata_client::api::Config;
use tenfour_types::ObjectKey;
use tenfour_types::limits::CRC_BLOCK_BYTES;

/// Number of keys that wait at the same time for a lookup of their own, or for a key service.
const CONCURRENT_OPENS_MAX: usize = 32;
/// Approximate amount of data that a batch fetches before it sends any, bytes.
const WINDOW_BYTES_MAX: u64 = 16 << 20;

/// One read of a batch.
pub struct BatchRead {
    /// The request for `s3:GetObject` on this key.
    pub access: AccessRequest,
    pub key: ObjectKey,
    pub range: ReadRange,
}

/// The open object of one read, or the reason why it failed.
pub type OpenResult = Result<OpenObject, Rejection>;

/// Authorizes and opens the reads, which must be of one requester and one bucket. An `Err` item, such
/// as an invalid key, keeps its position and its error.
pub async fn open_many(
    backend: &dyn Backend,
    items: &[Result<BatchRead, Rejection>],
    customer_key: Option<&CustomerKey>,
) -> Vec<OpenResult> {
    let valid_reads = || items.iter().flatten();
    let keys: Vec<_> = valid_reads().map(|read| (&read.key, read.range)).collect();
    let first_read = valid_reads().next();
    let lookup = match first_read {
        Some(read) => {
            let authorizer = LookupAuthorizer(&read.access);
            backend.look_up_many(&authorizer, &keys).await
        }
        None => Ok(BatchLookup::skipped(backend.config(), 0)),
    };
    let BatchLookup { config, objects } = lookup.unwrap_or_else(|error| BatchLookup {
        config: backend.config(),
        objects: keys.iter().map(|_| Some(Err(error.clone()))).collect(),
    });
    let mut objects = objects.into_iter();
    let (mut results, mut slow_opens) = (Vec::with_capacity(items.len()), Vec::new());
    for (position, item) in items.iter().enumerate() {
        let read = match item {
            Ok(read) => read,
            Err(error) => {
                results.push(Some(Err(error.clone())));
                continue;
            }
        };
        let looked_up = objects.next().flatten();
        let object = match looked_up.and_then(|result| authorize(backend, &config, read, result)) {
            Some(Err(error)) => {
                results.push(Some(Err(error.into())));
                continue;
            }
            Some(Ok(object))
                if object.attributes.encryption.is_none() && customer_key.is_none() =>
            {
                results.push(Some(Ok(object)));
                continue;
            }
            Some(Ok(object)) => Some(object),
            None => None,
        };
        results.push(None);
        slow_opens.push(Box::pin(async move {
            let result = open_and_unlock(backend, read, object, customer_key).await;
            (position, result.map_err(Rejection::from))
        }));
    }
    let mut slow_opens = futures::stream::iter(slow_opens).buffer_unordered(CONCURRENT_OPENS_MAX);
    while let Some((position, result)) = slow_opens.next().await {
        results[position] = Some(result);
    }
    results.into_iter().flatten().collect()
}

/// Decides whether the requester may learn the result of a lookup. Returns `None` if that takes a
/// read of its own.
fn authorize(
    backend: &dyn Backend,
    config: &Config,
    BatchRead { access, key, .. }: &BatchRead,
    result: Result<OpenObject, ReadError>,
) -> Option<Result<OpenObject, ReadError>> {
    let attributes = match &result {
        Ok(object) => Some(&object.attributes),
        Err(ReadError::NoSuchKey | ReadError::DeleteMarker { .. }) => None,
        // These errors say nothing about the object.
        Err(ReadError::Access(_) | ReadError::Metadata(_)) => return Some(result),
        // The error reveals the object's size, and lacks the attributes that policies may need.
        Err(_) => return None,
    };
    let decision = if access.depends_on_object(config) {
        access.with_object(attributes.cloned()).check(config)
    } else {
        access.check(config)
    };
    Some(match (decision, result) {
        (Err(error), _) => Err(error.into()),
        (_, Err(error)) if must_hide_absence(backend, access, key, &error) => {
            Err(AccessError::Denied.into())
        }
        (_, result) => result,
    })
}

async fn open_and_unlock(
    backend: &dyn Backend,
    BatchRead { access, key, range }: &BatchRead,
    authorized_object: Option<OpenObject>,
    customer_key: Option<&CustomerKey>,
) -> Result<OpenObject, OpError> {
    let mut object = match authorized_object {
        Some(object) => object,
        None => reading::open(backend, access, key, None, *range).await?,
    };
    unlock(backend, access, &mut object, customer_key, ReadScope::Bytes).await?;
    Ok(object)
}

/// Takes as many of the next objects as may be in memory together, and fetches their first data.
/// Objects that turn out to be unreadable become errors. Returns an empty window at the end.
pub async fn next_window(
    backend: &dyn Backend,
    objects: &mut std::vec::IntoIter<OpenResult>,
) -> Vec<OpenResult> {
    let mut window_bytes = 0;
    let fitting_objects = objects.as_slice().iter().take_while(|result| {
        // Nodes send whole blocks.
        window_bytes += result.as_ref().map_or(0, |object| {
            object.range.1 - object.range.0 + CRC_BLOCK_BYTES as u64
        });
        window_bytes <= WINDOW_BYTES_MAX
    });
    let count = fitting_objects.count().max(1);
    let mut window: Vec<OpenResult> = objects.take(count).collect();
    let bodies = window.iter_mut().flatten().map(|object| &mut object.body);
    let bodies: Vec<_> = bodies.collect();
    let outcomes = backend.prefetch(bodies).await;
    let open_results = window.iter_mut().filter(|result| result.is_ok());
    for (result, outcome) in open_results.zip(outcomes) {
        if let Err(error) = outcome {
            *result = Err(error.into());
        }
    }
    window
}
