//! Reads many objects in one request. Used by `GetMany` in the native RDMA protocol, and by the
//! `?bundle` extension of the S3 API.
//!
//! All object keys are looked up together. Each key is then authorized separately, against a
//! cluster configuration that is at least as recent as the lookup. The result for each key is the
//! same as for a single GET.

use crate::encryption::{ReadScope, check_checksum_access, unlock_for_read};
use crate::reading::{self, must_hide_absence};
use crate::rejection::Rejection;
use crate::requester::{AccessRequest, LookupAuthorizer};
use crate::transfer::{AccessError, Authorize as _, BatchLookup, OpenObject, ReadError, ReadRange};
use crate::{Backend, OpError};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use std::time::{Duration, Instant};
use tenfour_kms::CustomerKey;
use tenfour_metadata_client::api::Config;
use tenfour_types::limits::CRC_BLOCK_BYTES;
use tenfour_types::{Attributes, ObjectKey};

/// Maximum number of objects that a batch opens concurrently. The limit applies only to objects
/// that need a separate metadata lookup, or whose encryption key must be unwrapped.
const CONCURRENT_OPENS_MAX: usize = 32;
/// Approximate maximum size of a window. A window is a run of consecutive objects in the batch,
/// whose data is fetched together and then sent to the client.
const WINDOW_BYTES_MAX: u64 = 16 << 20;
/// An open object's tags and ACL are looked up again if they are older than this, and a policy
/// depends on them.
const ATTRIBUTES_TTL: Duration = Duration::from_secs(1);

/// One read of a batch.
pub struct BatchRead {
    /// The `s3:GetObject` request to authorize for this key.
    pub access_request: AccessRequest,
    pub key: ObjectKey,
    pub range: ReadRange,
}

impl BatchRead {
    /// Authorizes the read, given the object's `attributes`. They are `None` if the object does not
    /// exist.
    pub fn authorize(
        &self,
        config: &Config,
        attributes: Option<&Attributes>,
    ) -> Result<(), ReadError> {
        if self.access_request.needs_object_lookup(config) {
            self.access_request
                .with_object_attributes(attributes.cloned())
                .check(config)?;
        } else {
            self.access_request.check(config)?;
        }
        Ok(())
    }

    /// Authorizes the read of an object that was opened at `opened_at`. Users, policies, the
    /// object's encryption key, and its tags and ACL may all have changed since.
    pub async fn authorize_again(
        &self,
        backend: &dyn Backend,
        attributes: &Attributes,
        opened_at: Instant,
    ) -> Result<(), OpError> {
        self.authorize(&backend.config(), Some(attributes))?;
        if let Some(encryption) = &attributes.encryption {
            check_checksum_access(backend, &self.access_request, encryption).await?;
        }
        if opened_at.elapsed() > ATTRIBUTES_TTL {
            let version = Some(attributes.id.to_ref());
            let current_request = reading::with_object_attributes_if_needed(
                backend,
                &self.access_request,
                &self.key,
                version,
            )
            .await?;
            // A version that has been deleted is judged by the attributes that it had.
            if current_request.object_attributes().is_some() {
                current_request.check(&backend.config())?;
            }
        }
        Ok(())
    }
}

/// The opened object, or the reason why the read failed.
pub type OpenResult = Result<OpenObject, Rejection>;

/// Authorizes the reads and opens their objects. All reads must have the same requester and bucket.
/// Returns one result per element of `requested_reads`. An element that is already an error, for
/// example because its key is invalid, is returned unchanged.
#[inline(never)]
pub fn open_many<'a>(
    backend: &'a dyn Backend,
    requested_reads: &'a [Result<BatchRead, Rejection>],
    customer_key: Option<&'a CustomerKey>,
) -> BoxFuture<'a, Vec<OpenResult>> {
    Box::pin(async move {
        let valid_reads = || requested_reads.iter().flatten();
        let keys_and_ranges: Vec<_> = valid_reads().map(|read| (&read.key, read.range)).collect();
        let first_read = valid_reads().next();
        let batch_lookup_result = match first_read {
            Some(read) => {
                let authorizer = LookupAuthorizer(&read.access_request);
                backend.look_up_many(&authorizer, &keys_and_ranges).await
            }
            None => Ok(BatchLookup::skipped(backend.config(), 0)),
        };
        let BatchLookup {
            config,
            open_results,
        } = batch_lookup_result.unwrap_or_else(|error| BatchLookup {
            config: backend.config(),
            open_results: keys_and_ranges
                .iter()
                .map(|_| Some(Err(error.clone())))
                .collect(),
        });
        let mut lookup_results = open_results.into_iter();
        let mut results = Vec::with_capacity(requested_reads.len());
        let mut deferred_opens = Vec::new();
        for (read_index, requested_read) in requested_reads.iter().enumerate() {
            let read = match requested_read {
                Ok(read) => read,
                Err(error) => {
                    results.push(Some(Err(error.clone())));
                    continue;
                }
            };
            let lookup_result = lookup_results.next().flatten();
            let authorized_object = match lookup_result
                .and_then(|result| authorize_lookup_result(backend, &config, read, result))
            {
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
            deferred_opens.push(Box::pin(async move {
                let result = open_and_unlock(backend, read, authorized_object, customer_key).await;
                (read_index, result.map_err(Rejection::from))
            }));
        }
        let mut deferred_open_results =
            futures::stream::iter(deferred_opens).buffer_unordered(CONCURRENT_OPENS_MAX);
        while let Some((read_index, result)) = deferred_open_results.next().await {
            results[read_index] = Some(result);
        }
        results.into_iter().flatten().collect()
    })
}

/// Authorizes a read, given the result of the batched lookup. Returns that result if the requester
/// may see it, and an access error if not. Returns `None` if the decision needs a separate lookup
/// of this key.
fn authorize_lookup_result(
    backend: &dyn Backend,
    config: &Config,
    read: &BatchRead,
    lookup_result: Result<OpenObject, ReadError>,
) -> Option<Result<OpenObject, ReadError>> {
    let attributes = match &lookup_result {
        Ok(object) => Some(&object.attributes),
        Err(ReadError::NoSuchKey | ReadError::DeleteMarker { .. }) => None,
        // These errors reveal nothing about the object, so they can be returned without
        // authorization.
        Err(ReadError::Access(_) | ReadError::MetadataUnavailable(_)) => {
            return Some(lookup_result);
        }
        // Other errors, such as an invalid range, may reveal the object's size, so the read must be
        // authorized first. Policies may depend on the object's attributes, which these errors do
        // not carry. The key must therefore be looked up separately.
        Err(_) => return None,
    };
    let authorization_result = read.authorize(config, attributes);
    Some(match (authorization_result, lookup_result) {
        (Err(error), _) => Err(error),
        (_, Err(error)) if must_hide_absence(backend, &read.access_request, &read.key, &error) => {
            Err(AccessError::Denied.into())
        }
        (_, lookup_result) => lookup_result,
    })
}

async fn open_and_unlock(
    backend: &dyn Backend,
    BatchRead {
        access_request,
        key,
        range,
    }: &BatchRead,
    authorized_object: Option<OpenObject>,
    customer_key: Option<&CustomerKey>,
) -> Result<OpenObject, OpError> {
    let mut object = match authorized_object {
        Some(object) => object,
        None => reading::open(backend, access_request, key, None, *range).await?,
    };
    unlock_for_read(
        backend,
        access_request,
        &mut object,
        customer_key,
        ReadScope::Data,
    )
    .await?;
    Ok(object)
}

/// Takes the next objects from `remaining_objects`, up to a total of `WINDOW_BYTES_MAX`, and
/// prefetches the start of each object's data. Takes at least one object, unless none remain. If an
/// object's prefetch fails, the error replaces it in the result.
pub async fn prefetch_next_window(
    backend: &dyn Backend,
    remaining_objects: &mut std::vec::IntoIter<OpenResult>,
) -> Vec<OpenResult> {
    let mut window_bytes = 0;
    let fitting_objects = remaining_objects.as_slice().iter().take_while(|result| {
        // Count one extra CRC block per object. A CRC block is the unit of checksumming, and
        // storage nodes send whole blocks even for an unaligned range.
        window_bytes += result.as_ref().map_or(0, |object| {
            object.range.1 - object.range.0 + CRC_BLOCK_BYTES as u64
        });
        window_bytes <= WINDOW_BYTES_MAX
    });
    let object_count = fitting_objects.count().max(1);
    let mut window: Vec<OpenResult> = remaining_objects.take(object_count).collect();
    let bodies = window.iter_mut().flatten().map(|object| &mut object.body);
    let bodies: Vec<_> = bodies.collect();
    let prefetch_results = backend.prefetch_bodies(bodies).await;
    let open_results = window.iter_mut().filter(|result| result.is_ok());
    for (result, prefetch_result) in open_results.zip(prefetch_results) {
        if let Err(error) = prefetch_result {
            *result = Err(error.into());
        }
    }
    window
}
