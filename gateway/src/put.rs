//! **The PUT protocol** for objects, parts and appends. Each numbered step says what a crash there
//! leaves behind.
//!
//! A request uses memory for at most three stripes, regardless of object size. While stripe *n* is
//! written to the nodes, *n* + 1 is encoded and *n* + 2 is received. A request that cannot get
//! memory for more stripes handles one at a time. Slow clients get shorter stripes when memory is
//! scarce ([`planner`]). The data of RDMA clients is received straight into the stripe
//! ([`in_place`]).
//!
//! Small objects take a separate path, [`small`], and share stripes. Encrypted objects are
//! encrypted before they enter stripe memory ([`encrypted`]), so parity, nodes and repair see only
//! ciphertext.
//!
//! Invariant: a PUT is acknowledged only after all shards of every stripe are durable
//! ([`DurableStripe`]) and the commit has succeeded.

mod append;
mod encrypted;
mod in_place;
mod planner;
mod rewrite;
mod small;

use crate::commit::{Authorization, CommitError, QueryError};
use crate::etag::{EtagHasher, StripeChecksums};
use crate::etag::{EtagOptions, HashError, StripeSubmitter};
use crate::failpoints;
use crate::fanout::{DurableStripe, FanoutError, write_shape, write_stripe_shards_for_flow};
use crate::gateway::Gateway;
use crate::memory::UserFlow;
use crate::pack::StripeBatch;
use crate::shared::GatewayState;
use crate::shares::{Turn, Work};
use crate::stripe::{AddressedStripe, EncodedStripe, buffer_sizes};
use crate::stripe::{StripeBuilder, StripeError};
use append::AppendBody;
use futures::StreamExt as _;
use futures::future::poll_fn;
use futures::stream::FuturesUnordered;
use planner::StripePlanner;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use tenfour_encryption::{DataKey, plaintext_bytes};
use tenfour_erasure::geometry::StripeGeometry;
use tenfour_metadata_client::api::index::{Append, AppendRejection, IndexSuccess};
use tenfour_metadata_client::api::{IndexCommand, IndexRejection, Part};
use tenfour_metadata_client::jobs::BackgroundTask;
use tenfour_metadata_client::{Lease, StripeTicket};
use tenfour_ops::attributes::{self, split_attributes};
use tenfour_ops::counters::increment;
use tenfour_ops::identity::VersionIdentity;
use tenfour_ops::now_ms;
use tenfour_ops::trace;
use tenfour_ops::transfer::{
    AccessError, Authorize, AuthorizedBucket, BodySummary, ObjectSource, PutResult,
    WriteDestination, WriteError,
};
use tenfour_ops::transport::TransportSet;
use tenfour_rdma::Buffer;
use tenfour_types::level::{Level, STRICT_APPEND_LEVEL};
use tenfour_types::limits::{PARTS_MAX, PUT_BYTES_MAX};
use tenfour_types::{
    Body, BucketId, Checksum, CommandId, Extent, Manifest, MetaGroupId, StripeRow,
};

/// Maximum number of one request's stripes being written to the nodes concurrently.
const STRIPES_IN_FLIGHT_MAX: usize = 2;

impl Gateway {
    /// Stores an object or a part. On success, the data is durable and visible. On failure, nothing
    /// becomes visible, unless the error says that the outcome is unknown. Dropping the future
    /// leaves only unreferenced shards, which garbage collection removes.
    pub async fn put(
        &self,
        authorizer: &dyn Authorize,
        destination: WriteDestination,
        source: &mut dyn ObjectSource,
    ) -> Result<PutResult, WriteError> {
        validate_request(&destination, source.size())?;
        if let WriteDestination::Object { headers, .. } = &destination {
            let level_check_result =
                attributes::check_feature_level(headers, self.metadata().level());
            level_check_result
                .map_err(|error| WriteError::InsufficientFeatureLevel(error.to_string()))?;
        }

        // 0. Authorize against this gateway's cached configuration. The commit (step 7) is rejected
        //    if that configuration was stale. A crash here leaves nothing.
        let authorization = self.authorize(authorizer).await?;
        let group_id = self
            .metadata()
            .group_of(authorization.bucket.id, destination.key());

        let user_flow = self.state.shares.flow_for_request(authorizer);
        let mut append_body = None;
        let source: &mut dyn ObjectSource =
            if let WriteDestination::Append { request, .. } = &destination {
                tenfour_ops::append::check_level(self.metadata().level())
                    .map_err(WriteError::InsufficientFeatureLevel)?;
                // With a writer id, this may be the retry of an append from before the versioning.
                if authorization.bucket.is_versioned() && request.writer.is_none() {
                    return Err(AppendRejection::VersionedBucket.into());
                }
                append_body.insert(AppendBody::new(source))
            } else {
                source
            };
        let (body_summary, mut durable_data) = self
            .write_stripes(authorization.bucket.id, group_id, user_flow, source)
            .await?;
        durable_data.crcs = append_body.map(|body| body.crcs).unwrap_or_default();

        // 7. Commit the stripe rows and the manifest, with the precondition, in one Raft entry. The
        //    PUT takes effect here. A crash before the commit is sent leaves the same garbage as
        //    step 6. After a later crash, the object is either complete or absent, and the client
        //    does not know which.
        self.commit_put(
            authorizer,
            authorization,
            &destination,
            body_summary,
            durable_data,
        )
        .await
    }

    /// Runs steps 1 to 6, which write the data durably to stripes without committing them. The
    /// stripes belong to the metadata group `group_id`. `user_flow` identifies the user, so that
    /// the stripes take turns with those of other users.
    pub(crate) async fn write_stripes(
        &self,
        bucket_id: BucketId,
        group_id: MetaGroupId,
        user_flow: UserFlow,
        source: &mut dyn ObjectSource,
    ) -> Result<(BodySummary, DurableData), WriteError> {
        let gateway_state = &*self.state;
        let data_key = source.data_key().cloned();
        let arrival = self.packer.announce(group_id, source.size());
        let should_pack = source.is_size_exact() && arrival.should_pack;
        let mut small_object_turn = None;
        if should_pack {
            source.prefetch(source.size() as usize).await?;
            let work = Work::Write(source.size());
            small_object_turn = Some(gateway_state.shares.take_turn(user_flow, work).await?);
        }
        if should_pack
            && let Some(mut small_object) = self
                .packer
                .reserve_object_buffer(user_flow.account, source.size(), data_key.as_ref())
                .await?
        {
            small_object.is_in_cache_bucket = bucket_id.is_cache();
            return self
                .write_small_object(
                    group_id,
                    source,
                    small_object,
                    small_object_turn.unwrap_or_default(),
                )
                .await;
        }
        let metadata_lease = self.lease();
        let stripe_writer = StripeWriter {
            gateway_state,
            lease: &metadata_lease,
            group_id,
            user_flow,
            data_key: data_key.as_ref(),
        };

        let mut etag_hasher = gateway_state
            .etag_factory
            .new_hasher(source.size(), EtagOptions::for_source(source));
        let mut writes_in_flight = FuturesUnordered::new();
        let mut written_stripes = WrittenStripes::default();
        let mut planner = StripePlanner::new(source.size(), data_key.is_some());
        let is_in_place = data_key.is_none() && source.receives_in_place();
        for stripe_number in 0.. {
            // Wait for the first bytes before allocating, so that idle uploads hold no buffer. Data
            // that is received in place needs its buffer first.
            if !is_in_place {
                drive_writes_during(
                    &mut writes_in_flight,
                    &mut written_stripes,
                    trace::with_span("receive", source.wait_for_data()),
                )
                .await??;
            }
            planner.update_source_size(source.size());
            planner.limit_to_turn(gateway_state.shares.write_turn_bytes(user_flow));
            let Some(geometry) =
                planner.plan_next_stripe(&gateway_state.memory, || write_shape(gateway_state))
            else {
                break;
            };
            let prefetch_future =
                source.prefetch(planner.object_bytes_fitting_in(geometry.data_bytes));
            drive_writes_during(&mut writes_in_flight, &mut written_stripes, prefetch_future)
                .await??;
            let turn = match small_object_turn.take() {
                Some(turn) => turn,
                None => {
                    let work = Work::Write(geometry.data_bytes as u64);
                    let turn_future = gateway_state.shares.take_turn(user_flow, work);
                    drive_writes_during(&mut writes_in_flight, &mut written_stripes, turn_future)
                        .await??
                }
            };
            // 1. Allocate a stripe id under the gateway's metadata lease, and memory for one
            //    stripe. A crash leaves only an unused id. Ending the lease is all the cleanup that
            //    it needs.
            let stripe_ticket = metadata_lease.allocate_stripe(group_id);
            let stripe_id = stripe_ticket.id();
            let buffers = acquire_stripe_memory(
                gateway_state,
                user_flow,
                geometry,
                &mut writes_in_flight,
                &mut written_stripes,
            )
            .await?;
            failpoints::trigger(failpoints::LEASED);

            // 2. Fill the stripe from the source, encrypting if required, while earlier stripes are
            //    written. A crash leaves nothing of this stripe. The shards of earlier stripes
            //    become garbage, since no manifest references them.
            let fill_future = async {
                match &data_key {
                    None if is_in_place => {
                        planner
                            .fill_in_place(gateway_state, user_flow, (buffers, geometry), source)
                            .await
                    }
                    None => {
                        planner
                            .fill_stripe(&gateway_state.memory, buffers, geometry, source)
                            .await
                    }
                    Some(data_key) => {
                        let stripe_memory = (buffers, geometry);
                        planner
                            .fill_encrypted(
                                gateway_state,
                                stripe_memory,
                                source,
                                data_key.extent_encryptor(stripe_id, 0),
                                &mut etag_hasher,
                            )
                            .await
                    }
                }
            };
            let fill_future = trace::with_span(
                "receive",
                gateway_state.counters.receive.time_future(fill_future),
            );
            let stripe_builder =
                drive_writes_during(&mut writes_in_flight, &mut written_stripes, fill_future)
                    .await??;
            failpoints::trigger(failpoints::RECEIVED);

            // 3. Compute the parity in place, and all checksums in the same pass. While more data is to
            //    come, another task does this. A crash leaves the same garbage as step 2.
            // 4. Choose a placement group, if possible one whose disks are all available. Reserve a
            //    staging slot (a receive buffer on the node) for every shard in one step, and write
            //    the shards concurrently.
            // 5. Each node revokes the gateway's access to the slot, verifies and persists the
            //    shard, and only then responds. Meanwhile the gateway hashes the data in the send
            //    buffers for the ETag.
            // 6. Shards whose disk is absent, failed or late go to substitute disks. The stripe row
            //    records each shard's first durable copy. If too few nodes are left for the
            //    stripe's shape, its data is written again in narrower stripes. A crash leaves
            //    shards (or copies of shards), durable or not, as garbage.
            while writes_in_flight.len() >= STRIPES_IN_FLIGHT_MAX {
                written_stripes.record_result(writes_in_flight.next().await)?;
            }
            // For an encrypted object, step 2 already hashed the plaintext for the ETag.
            let hash_submitter = etag_hasher.submitter().filter(|_| data_key.is_none());
            writes_in_flight.push(stripe_writer.write_stripe(
                stripe_number,
                stripe_ticket,
                stripe_builder,
                hash_submitter,
                planner.has_remaining_bytes(),
                turn,
            ));
        }
        // Finish step 6 for the stripes that are still in flight. A crash leaves up to 14 durable
        // shards per stripe as garbage.
        while !writes_in_flight.is_empty() {
            written_stripes.record_result(writes_in_flight.next().await)?;
        }
        drop(writes_in_flight);

        // Verify the client's length, checksums and signature before anything becomes visible. A
        // crash leaves the same garbage as step 6.
        let durable_data = written_stripes.into_durable_data(data_key.is_some(), &mut etag_hasher);
        let digests = etag_hasher.finish().await.map_err(log_internal_error)?;
        let body_summary = source.finish(digests).await?;
        failpoints::trigger(failpoints::VERIFIED);
        Ok((body_summary, durable_data))
    }

    async fn commit_put(
        &self,
        authorizer: &dyn Authorize,
        authorization: Authorization,
        destination: &WriteDestination,
        mut body_summary: BodySummary,
        mut durable_data: DurableData,
    ) -> Result<PutResult, WriteError> {
        let stripe_tickets = std::mem::take(&mut durable_data.stripe_tickets);
        let modified_ms = now_ms();
        let bucket_id = authorization.bucket.id;
        // Whether the bucket is versioned, according to the configuration of the last commit
        // attempt.
        let is_versioned = AtomicBool::new(false);
        let build_command = |bucket: &AuthorizedBucket, command_id: CommandId| {
            is_versioned.store(bucket.is_versioned(), Ordering::Relaxed);
            build_commit_command(
                destination,
                bucket,
                command_id,
                &body_summary,
                modified_ms,
                &durable_data,
                self.metadata().level(),
            )
        };
        let commit_result = self
            .commit_with_stripes(
                authorizer,
                authorization,
                destination.key(),
                Some(bucket_id),
                stripe_tickets,
                build_command,
            )
            .await;
        let (version_command_id, commit_success) = commit_result.map_err(to_write_error)?;
        let version_id = match commit_success {
            IndexSuccess::Version(id) if is_versioned.into_inner() => Some(id),
            _ => None,
        };
        let mut size = durable_data.size();
        if let (WriteDestination::Append { request, .. }, IndexSuccess::Appended(etag)) =
            (destination, commit_success)
        {
            size += request.offset;
            body_summary.etag = etag;
            increment(&self.state.counters.appends);
        }
        failpoints::trigger(failpoints::COMMITTED);
        increment(&self.state.counters.puts);
        Ok(PutResult {
            command_id: version_command_id,
            version_id,
            summary: body_summary,
            size,
            modified_ms,
            transports: durable_data.transports,
        })
    }
}

/// Validates the request before any data is read.
fn validate_request(destination: &WriteDestination, size: u64) -> Result<(), WriteError> {
    match destination {
        _ if size > PUT_BYTES_MAX => Err(WriteError::TooLarge),
        WriteDestination::Part { part_number, .. } if !(1..=PARTS_MAX).contains(part_number) => {
            Err(WriteError::NoSuchUpload)
        }
        _ => Ok(()),
    }
}

/// Acquires memory for one more stripe. To avoid deadlock, a request never waits for memory while
/// it holds other stripes. It first waits for those stripes to be written, which frees their
/// memory.
async fn acquire_stripe_memory<F>(
    gateway_state: &GatewayState,
    user_flow: UserFlow,
    geometry: StripeGeometry,
    writes_in_flight: &mut FuturesUnordered<F>,
    written_stripes: &mut WrittenStripes,
) -> Result<Vec<Buffer>, WriteError>
where
    F: Future<Output = Result<WrittenStripe, FanoutError>>,
{
    let buffer_lengths = buffer_sizes(geometry);
    loop {
        return match gateway_state.memory.try_take(&buffer_lengths) {
            None if writes_in_flight.is_empty() => gateway_state
                .memory
                .take_for_user(user_flow, &buffer_lengths)
                .await
                .map_err(|_| {
                    increment(&gateway_state.counters.memory_timeouts);
                    WriteError::Overloaded
                }),
            None => {
                written_stripes.record_result(writes_in_flight.next().await)?;
                continue;
            }
            Some(buffers) => Ok(buffers),
        };
    }
}

/// Awaits `future` while also polling the stripe writes in flight. Fails as soon as a write fails.
async fn drive_writes_during<F, W>(
    writes_in_flight: &mut FuturesUnordered<F>,
    written_stripes: &mut WrittenStripes,
    future: W,
) -> Result<W::Output, WriteError>
where
    F: Future<Output = Result<WrittenStripe, FanoutError>>,
    W: Future,
{
    let mut future = pin!(future);
    poll_fn(|context| {
        while let Poll::Ready(Some(result)) = writes_in_flight.poll_next_unpin(context) {
            if let Err(error) = written_stripes.record_result(Some(result)) {
                return Poll::Ready(Err(error));
            }
        }
        future.as_mut().poll(context).map(Ok)
    })
    .await
}

/// The data of one planned stripe, after it has become durable.
struct WrittenStripe {
    stripe_number: usize,
    checksums: StripeChecksums,
    /// The stripe itself, or the narrower stripes that replaced it, in object order.
    durable_stripes: Vec<(StripeTicket, DurableStripe)>,
}

/// Writes the stripes of one request to the nodes.
struct StripeWriter<'a> {
    gateway_state: &'a GatewayState,
    lease: &'a Lease,
    group_id: MetaGroupId,
    user_flow: UserFlow,
    data_key: Option<&'a DataKey>,
}

impl StripeWriter<'_> {
    async fn write_stripe(
        &self,
        stripe_number: usize,
        stripe_ticket: StripeTicket,
        stripe_builder: StripeBuilder,
        hash_submitter: Option<StripeSubmitter>,
        is_followed: bool,
        turn: Turn,
    ) -> Result<WrittenStripe, FanoutError> {
        turn.mark_busy();
        let codec = self.gateway_state.codec.clone();
        let counters = self.gateway_state.counters.clone();
        let stripe_id = stripe_ticket.id();
        let encode_future = async move {
            counters
                .encode
                .time_future(stripe_builder.encode_yielding(stripe_id, &*codec))
                .await
        };
        let encode_result: Result<EncodedStripe, StripeError> = if is_followed {
            let result = BackgroundTask::spawn(encode_future).join().await;
            result.map_err(|error| {
                FanoutError::Unavailable(format!("failed to encode a stripe: {error}"))
            })?
        } else {
            encode_future.await
        };
        let encoded_stripe = encode_result
            .inspect_err(|error| tracing::error!(%error, "failed to encode a stripe"))?;
        let checksums = StripeChecksums::of(&encoded_stripe);
        failpoints::trigger(failpoints::ENCODED);
        let mut pending_hash = None;
        let mut stored_chunks = Vec::new();
        let on_buffers_final = |stripe: &AddressedStripe| {
            pending_hash = hash_submitter.map(|submitter| submitter.submit(stripe_number, stripe));
            stored_chunks.extend(stripe.object_chunks());
        };
        let write_future =
            self.gateway_state
                .counters
                .fanout
                .time_future(write_stripe_shards_for_flow(
                    self.gateway_state,
                    self.user_flow.node_flow(),
                    encoded_stripe,
                    on_buffers_final,
                ));
        let durable_stripes = match trace::with_span("write stripe", write_future).await {
            Ok(durable_stripe) => vec![(stripe_ticket, durable_stripe)],
            Err(FanoutError::NeedsRewrite(_)) => {
                Box::pin(self.rewrite(stripe_ticket.id(), stored_chunks)).await?
            }
            Err(error) => return Err(error),
        };
        failpoints::trigger(failpoints::DURABLE);
        // Wait for the ETag hasher here, because it reads the stripe's memory. That memory must be
        // free by the time the stripe counts as written.
        if let Some(pending_hash) = pending_hash
            && !pending_hash.wait().await
        {
            return Err(FanoutError::Unavailable(HashError.to_string()));
        }
        Ok(WrittenStripe {
            stripe_number,
            checksums,
            durable_stripes,
        })
    }
}

/// Written stripes, in order of completion.
#[derive(Default)]
struct WrittenStripes {
    stripes: Vec<WrittenStripe>,
}

impl WrittenStripes {
    fn record_result(
        &mut self,
        result: Option<Result<WrittenStripe, FanoutError>>,
    ) -> Result<(), WriteError> {
        match result {
            Some(Ok(stripe)) => self.stripes.push(stripe),
            Some(Err(error)) => return Err(error.into()),
            None => {}
        }
        Ok(())
    }

    /// Converts the stripes to rows and extents, in object order. Extents count plaintext bytes,
    /// even for an encrypted object.
    /// If it is not, also adds the stripes' checksums to `etag_hasher`.
    fn into_durable_data(
        mut self,
        is_encrypted: bool,
        etag_hasher: &mut EtagHasher,
    ) -> DurableData {
        self.stripes
            .sort_unstable_by_key(|stripe| stripe.stripe_number);
        for stripe in self.stripes.iter().filter(|_| !is_encrypted) {
            etag_hasher.add_stripe(&stripe.checksums);
        }
        let mut durable_data = DurableData::default();
        let stripes = self.stripes.into_iter();
        for (stripe_ticket, durable_stripe) in stripes.flat_map(|stripe| stripe.durable_stripes) {
            durable_data.transports.extend(durable_stripe.transports());
            let stripe_row = durable_stripe.into_row();
            let extent_bytes = if is_encrypted {
                plaintext_bytes(stripe_row.data_bytes as usize) as u32
            } else {
                stripe_row.data_bytes
            };
            durable_data.extents.push(Extent {
                stripe: stripe_row.id,
                offset: 0,
                bytes: extent_bytes,
            });
            durable_data.stripe_rows.push(stripe_row);
            durable_data.stripe_tickets.push(stripe_ticket);
        }
        durable_data
    }
}

/// An object's data in durable stripes, not yet committed.
#[derive(Default)]
pub(crate) struct DurableData {
    pub(crate) stripe_tickets: Vec<StripeTicket>,
    pub(crate) stripe_rows: Vec<StripeRow>,
    /// The object's ranges in the stripes, in object order.
    pub(crate) extents: Vec<Extent>,
    pub(crate) transports: TransportSet,
    /// Computed only for an append.
    crcs: Vec<Checksum>,
    /// If the data is in a shared stripe, the batch of small objects that wrote it. The reference
    /// is held until the commit, because the next batch waits for this one to finish.
    pub(crate) batch: Option<Arc<StripeBatch>>,
}

impl DurableData {
    fn size(&self) -> u64 {
        self.extents
            .iter()
            .map(|extent| u64::from(extent.bytes))
            .sum()
    }

    /// Appends `next_data`, which must come directly after this data in the object.
    pub(crate) fn append(&mut self, next_data: Self) {
        self.stripe_tickets.extend(next_data.stripe_tickets);
        self.stripe_rows.extend(next_data.stripe_rows);
        self.extents.extend(next_data.extents);
        self.transports.extend(next_data.transports);
        self.batch = next_data.batch;
    }
}

/// Builds the command that commits the stripes as this object or part.
fn build_commit_command(
    destination: &WriteDestination,
    bucket: &AuthorizedBucket,
    command_id: CommandId,
    body_summary: &BodySummary,
    modified_ms: u64,
    durable_data: &DurableData,
    level: Level,
) -> IndexCommand {
    let size = durable_data.size();
    let extents = durable_data.extents.clone();
    let stripe_rows = durable_data.stripe_rows.clone();
    let BodySummary { etag, checksums } = body_summary.clone();
    match destination.clone() {
        WriteDestination::Object {
            key,
            headers,
            precondition,
        }
        | WriteDestination::Append {
            key,
            headers,
            precondition,
            ..
        } => {
            let body = Body::Extents(extents);
            let (headers, attributes) = split_attributes(headers);
            let manifest = Manifest {
                version: command_id,
                size,
                etag,
                modified_ms,
                checksums,
                headers,
                body,
            };
            if let WriteDestination::Append {
                request, headers, ..
            } = destination
            {
                let append = Box::new(Append {
                    offset: request.offset,
                    writer: request.writer,
                    precondition,
                    manifest,
                    stripes: stripe_rows,
                    new_version: bucket.new_version_params(&key, attributes, modified_ms),
                    checksum_kind: request.checksum_kind,
                    crcs: durable_data.crcs.clone(),
                });
                if level < STRICT_APPEND_LEVEL {
                    return IndexCommand::Append {
                        bucket: bucket.id,
                        key,
                        append,
                    };
                }
                return IndexCommand::StrictAppend {
                    bucket: bucket.id,
                    key,
                    append,
                    explicit_headers: tenfour_ops::append::explicit_headers(headers, bucket),
                };
            }
            if let Some(version_identity) = VersionIdentity::from_headers(&manifest.headers) {
                return version_identity.build_insert_command(
                    bucket,
                    key,
                    manifest,
                    attributes,
                    stripe_rows,
                );
            }
            let new_version = bucket.new_version_params(&key, attributes, modified_ms);
            let bucket = bucket.id;
            match new_version {
                None => IndexCommand::PutObject {
                    bucket,
                    key,
                    precondition,
                    manifest,
                    stripes: stripe_rows,
                },
                Some(new_version) => IndexCommand::PutVersion {
                    bucket,
                    key,
                    precondition,
                    manifest,
                    stripes: stripe_rows,
                    new_version,
                },
            }
        }
        WriteDestination::Part {
            key,
            upload_id: upload,
            part_number,
        } => {
            let part = Part {
                number: part_number,
                command_id,
                size,
                etag,
                checksums,
                modified_ms,
                extents,
            };
            IndexCommand::PutPart {
                bucket: bucket.id,
                key,
                upload,
                part,
                stripes: stripe_rows,
            }
        }
    }
}

fn to_write_error(error: CommitError) -> WriteError {
    match error {
        CommitError::Access(error) => error.into(),
        CommitError::OutcomeUnknown => WriteError::OutcomeUnknown,
        CommitError::Metadata(reason) => WriteError::MetadataUnavailable(reason),
        CommitError::Rejected(rejection) => match rejection {
            IndexRejection::PreconditionFailed => WriteError::PreconditionFailed,
            IndexRejection::NoSuchKey => WriteError::NoSuchKey,
            IndexRejection::NoSuchUpload => WriteError::NoSuchUpload,
            IndexRejection::Locked => WriteError::Locked,
            IndexRejection::Append(rejection) => rejection.into(),
            IndexRejection::BucketClosed => AccessError::NoSuchBucket.into(),
            IndexRejection::StaleEpoch { .. } => {
                WriteError::DisksUnavailable(rejection.to_string())
            }
            // The metadata group has discarded the result of this command id, so it cannot say
            // whether the command was applied.
            IndexRejection::BelowWatermark => WriteError::OutcomeUnknown,
            other => WriteError::MetadataUnavailable(other.to_string()),
        },
    }
}

impl From<FanoutError> for WriteError {
    fn from(error: FanoutError) -> Self {
        match error {
            FanoutError::Full(reason) => Self::DisksFull(reason),
            FanoutError::Unavailable(reason) | FanoutError::NeedsRewrite(reason) => {
                Self::DisksUnavailable(reason)
            }
        }
    }
}

impl From<QueryError> for WriteError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Access(error) => error.into(),
            QueryError::Metadata(reason) => Self::MetadataUnavailable(reason),
        }
    }
}

fn log_internal_error(error: impl std::error::Error) -> WriteError {
    tracing::error!(%error, "failed to encode or hash a stripe");
    WriteError::DisksUnavailable(error.to_string())
}
