//! `Model`, a minimal in-memory implementation of `Backend`. Tests use it to run the gateway's HTTP
//! and RDMA front ends without a cluster.

use bytes::Bytes;
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tenfour_encryption::DataKey;
use tenfour_kms::KeyManager;
use tenfour_metadata_client::api::cluster::{BucketChange, ClusterSuccess};
use tenfour_metadata_client::api::index::{
    AttributeChange, IndexSuccess, ListVersionsRequest, VersionEntry, VersionListEntry, VersionPage,
};
use tenfour_metadata_client::api::{
    Bucket, BucketState, ClusterCommand, ClusterRejection, Config, IndexCommand, IndexQuery,
    IndexResponse, ListEntry, ListPage, ListRequest, Part, Precondition, UploadPartsPage,
    UploadView, User,
};
use tenfour_ops::attributes::split_attributes;
use tenfour_ops::encryption::EncryptionSettings;
use tenfour_ops::transfer::{
    Authorize, AuthorizedBucket, BodyStream, ComputedDigests, ObjectSource, OpenObject, PutResult,
    ReadError, ReadRange, SourceError, WriteDestination, WriteError,
};
use tenfour_ops::transport::TransportSet;
use tenfour_ops::{Backend, CommandBuilder, GroupSelector, OpError, QueryBuilder};
use tenfour_types::{
    Attributes, Body, BucketId, CommandId, ConfigVersion, ETag, Headers, LeaseId, Manifest,
    MetaGroupId, ObjectKey, UploadId, VersionId, VersionRef,
};

/// Reading an object whose key has this suffix fails at the last chunk of its data.
pub const READ_FAILS_SUFFIX: &str = ".breaks";
/// A write to a key with this suffix fails if any read of the request body takes longer than
/// `SHORT_TIMEOUT`. This simulates a PUT that fails to store one stripe while it is still receiving
/// the next.
pub const WRITE_TIMES_OUT_SUFFIX: &str = ".hasty";
/// Aborting an upload to a key with this suffix completes the upload instead. This simulates a race
/// in which the completion wins.
pub const COMPLETES_BEFORE_ABORT_SUFFIX: &str = ".completes";
const SHORT_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Clone, Default)]
pub struct Model {
    state: Arc<Mutex<ModelState>>,
    /// The cluster configuration as a gateway would have cached it. Only `refresh_config` updates
    /// it.
    cached_config: Arc<Mutex<Arc<Config>>>,
    /// If set, the next write or delete takes effect, but its call never returns.
    pub hang_next_write: Arc<AtomicBool>,
    /// Makes configuration refreshes fail after a short delay.
    pub is_metadata_down: Arc<AtomicBool>,
    /// Number of configuration refreshes.
    pub refresh_count: Arc<AtomicUsize>,
    /// Number of successful PUTs.
    pub put_count: Arc<AtomicUsize>,
    /// Encrypts (wraps) the objects' data keys. The object data itself is stored unencrypted.
    key_manager: Arc<KeyManager>,
    encryption: EncryptionSettings,
}

#[derive(Default)]
struct ModelState {
    config: Arc<Config>,
    last_command_sequence: u64,
    objects: BTreeMap<(BucketId, String), StoredObject>,
    uploads: BTreeMap<(BucketId, String, UploadId), IncompleteUpload>,
    completed_upload_etags: BTreeMap<UploadId, ETag>,
}

#[derive(Clone)]
struct StoredObject {
    manifest: Arc<Manifest>,
    attributes: Attributes,
    bytes: Bytes,
    part_sizes: Option<Vec<u64>>,
}

struct IncompleteUpload {
    view: UploadView,
    parts: BTreeMap<u32, (Part, Bytes)>,
}

impl ModelState {
    fn next_command_id(&mut self) -> CommandId {
        self.last_command_sequence += 1;
        CommandId {
            lease: LeaseId(1),
            sequence: self.last_command_sequence,
        }
    }

    fn update_config(&mut self, apply_change: impl FnOnce(&mut Config)) {
        let mut config = (*self.config).clone();
        config.version = ConfigVersion(config.version.0 + 1);
        apply_change(&mut config);
        self.config = Arc::new(config);
    }

    fn check_precondition(
        &self,
        bucket_id: BucketId,
        key: &str,
        precondition: &Precondition,
    ) -> Result<(), OpError> {
        let existing_manifest = self
            .objects
            .get(&(bucket_id, key.to_owned()))
            .map(|object| &object.manifest);
        let is_satisfied = match (precondition, existing_manifest) {
            (Precondition::None, _)
            | (Precondition::Absent, None)
            | (Precondition::Present, Some(_)) => true,
            (Precondition::Match(_) | Precondition::Present, None) => {
                return Err(OpError::NoSuchKey);
            }
            (Precondition::Match(etags), Some(manifest)) => etags.contains(&manifest.etag),
            (Precondition::Version(expected_version), Some(manifest)) => {
                manifest.version == *expected_version
            }
            (Precondition::Version(_), None) | (Precondition::Absent, Some(_)) => false,
        };
        if is_satisfied {
            Ok(())
        } else {
            Err(OpError::PreconditionFailed)
        }
    }

    fn complete_upload(
        &mut self,
        upload_key: (BucketId, String, UploadId),
        manifest: Manifest,
        attributes: Attributes,
    ) -> Result<IndexSuccess, OpError> {
        if let Some(&etag) = self.completed_upload_etags.get(&upload_key.2) {
            return Ok(IndexSuccess::Completed {
                version_command_id: manifest.version,
                etag,
            });
        }
        let Some(upload) = self.uploads.get(&upload_key) else {
            return Err(OpError::NoSuchUpload);
        };
        let Body::Parts { parts, .. } = &manifest.body else {
            return Err(OpError::InvalidRequest(
                "the manifest of a completed upload must list parts".into(),
            ));
        };
        let mut bytes = Vec::new();
        let mut part_sizes = Vec::new();
        for part in parts {
            let stored_part = upload
                .parts
                .get(&part.number)
                .filter(|(stored_part, _)| stored_part.command_id == part.version);
            let (_, part_data) = stored_part.ok_or(OpError::InvalidPart(part.number))?;
            bytes.extend_from_slice(part_data);
            part_sizes.push(part_data.len() as u64);
        }
        self.uploads.remove(&upload_key);
        self.completed_upload_etags
            .insert(upload_key.2, manifest.etag);
        let completed_result = IndexSuccess::Completed {
            version_command_id: manifest.version,
            etag: manifest.etag,
        };
        let manifest = Arc::new(manifest);
        let object = StoredObject {
            manifest,
            attributes,
            bytes: bytes.into(),
            part_sizes: Some(part_sizes),
        };
        self.objects.insert((upload_key.0, upload_key.1), object);
        Ok(completed_result)
    }
}

impl Model {
    pub fn with_master_key(encryption_settings: EncryptionSettings) -> Self {
        Self {
            key_manager: Arc::new(KeyManager::with_in_memory_keyring(&DataKey::random())),
            encryption: encryption_settings,
            ..Self::default()
        }
    }

    pub fn add_user(&self, access_key: &str, secret_key: &str, is_root: bool) {
        let user = User {
            access_key: access_key.into(),
            secret_key: secret_key.into(),
            display_name: access_key.into(),
            enabled: true,
            root: is_root,
        };
        self.state.lock().update_config(|config| {
            config.users.insert(access_key.into(), user);
        });
    }

    /// Changes the configuration of buckets and users, as an administrator would.
    #[allow(
        dead_code,
        reason = "only some front ends' tests change the configuration"
    )]
    pub fn update_config(&self, apply_change: impl FnOnce(&mut Config)) {
        self.state.lock().update_config(apply_change);
    }

    /// Returns (number of objects, number of incomplete multipart uploads).
    pub fn object_and_upload_counts(&self) -> (usize, usize) {
        let state = self.state.lock();
        (state.objects.len(), state.uploads.len())
    }

    fn store_object_or_part(
        &self,
        bucket: Bucket,
        destination: WriteDestination,
        bytes: Vec<u8>,
        body_summary: tenfour_ops::transfer::BodySummary,
    ) -> Result<PutResult, WriteError> {
        let mut state = self.state.lock();
        let command_id = state.next_command_id();
        let modified_ms = tenfour_ops::now_ms();
        let etag = body_summary.etag;
        let checksums = body_summary.checksums.clone();
        let size = bytes.len() as u64;
        match destination {
            WriteDestination::Append { .. } => {
                return Err(WriteError::InsufficientFeatureLevel(
                    "the model has no appends".to_owned(),
                ));
            }
            WriteDestination::Object {
                key,
                headers,
                precondition,
            } => {
                state
                    .check_precondition(bucket.id, key.as_str(), &precondition)
                    .map_err(|error| match error {
                        OpError::NoSuchKey => WriteError::NoSuchKey,
                        _ => WriteError::PreconditionFailed,
                    })?;
                let (headers, attributes) = split_attributes(headers);
                let body = Body::Omitted;
                let manifest = Manifest {
                    version: command_id,
                    size,
                    etag,
                    modified_ms,
                    checksums,
                    headers,
                    body,
                };
                let manifest = Arc::new(manifest);
                let object = StoredObject {
                    manifest,
                    attributes,
                    bytes: bytes.into(),
                    part_sizes: None,
                };
                state.objects.insert((bucket.id, key.to_string()), object);
            }
            WriteDestination::Part {
                key,
                upload_id,
                part_number,
            } => {
                let upload_key = (bucket.id, key.to_string(), upload_id);
                let upload = state
                    .uploads
                    .get_mut(&upload_key)
                    .ok_or(WriteError::NoSuchUpload)?;
                let part = Part {
                    number: part_number,
                    command_id,
                    size,
                    etag,
                    checksums,
                    modified_ms,
                    extents: Vec::new(),
                };
                upload.parts.insert(part_number, (part, bytes.into()));
            }
        }
        Ok(PutResult {
            command_id,
            version_id: None,
            summary: body_summary,
            size,
            modified_ms,
            transports: TransportSet::default(),
        })
    }

    fn apply_index_command(
        &self,
        bucket: &AuthorizedBucket,
        make_command: &CommandBuilder<'_>,
    ) -> Result<IndexSuccess, OpError> {
        let mut state = self.state.lock();
        let command_id = state.next_command_id();
        match make_command(bucket, command_id) {
            IndexCommand::DeleteObject {
                bucket,
                key,
                precondition,
            } => {
                state.check_precondition(bucket, key.as_str(), &precondition)?;
                let existed = state.objects.remove(&(bucket, key.to_string())).is_some();
                Ok(IndexSuccess::Deleted { existed })
            }
            // The model has no versioning, so each key has only its null version. `conditions`
            // holds the same kind of precondition as `DeleteObject`. It may also require a given
            // object size and modification time.
            IndexCommand::DeleteVersion {
                bucket,
                key,
                version: version_ref,
                conditions,
                ..
            } => {
                state.check_precondition(bucket, key.as_str(), &conditions.precondition)?;
                let bucket_and_key = (bucket, key.to_string());
                let existing_manifest = state
                    .objects
                    .get(&bucket_and_key)
                    .map(|object| &object.manifest);
                let condition_holds =
                    |expected_value: Option<u64>, read_field: fn(&Manifest) -> u64| {
                        expected_value.is_none_or(|expected_value| {
                            existing_manifest
                                .is_none_or(|manifest| read_field(manifest) == expected_value)
                        })
                    };
                if !condition_holds(conditions.size, |manifest| manifest.size)
                    || !condition_holds(conditions.modified_s, |manifest| {
                        manifest.modified_ms / 1000
                    })
                {
                    return Err(OpError::PreconditionFailed);
                }
                if !matches!(version_ref, Some(VersionRef::Id(_))) {
                    state.objects.remove(&bucket_and_key);
                }
                Ok(IndexSuccess::VersionDeleted {
                    version_id: None,
                    is_delete_marker: false,
                })
            }
            IndexCommand::CreateUpload {
                bucket,
                key,
                headers,
                checksum,
                created_ms,
            } => {
                let upload = UploadId(command_id);
                let view = UploadView {
                    key: key.to_string(),
                    upload,
                    created_ms,
                    checksum,
                    headers,
                };
                state.uploads.insert(
                    (bucket, key.to_string(), upload),
                    IncompleteUpload {
                        view,
                        parts: BTreeMap::new(),
                    },
                );
                Ok(IndexSuccess::Done)
            }
            IndexCommand::CompleteUpload {
                bucket,
                key,
                upload,
                precondition,
                manifest,
            } => {
                if state
                    .uploads
                    .contains_key(&(bucket, key.to_string(), upload))
                {
                    state.check_precondition(bucket, key.as_str(), &precondition)?;
                }
                state.complete_upload(
                    (bucket, key.to_string(), upload),
                    manifest,
                    Attributes::default(),
                )
            }
            IndexCommand::CompleteVersionedUpload {
                bucket,
                key,
                upload,
                precondition,
                manifest,
                new_version,
            } => {
                if state
                    .uploads
                    .contains_key(&(bucket, key.to_string(), upload))
                {
                    state.check_precondition(bucket, key.as_str(), &precondition)?;
                }
                state.complete_upload(
                    (bucket, key.to_string(), upload),
                    manifest,
                    new_version.attributes,
                )
            }
            IndexCommand::AbortUpload {
                bucket,
                key,
                upload,
            } => {
                let upload_key = (bucket, key.to_string(), upload);
                if key.as_str().ends_with(COMPLETES_BEFORE_ABORT_SUFFIX) {
                    let etag = ETag {
                        md5: [0; 16],
                        parts: Some(0),
                    };
                    let body = Body::Parts {
                        upload,
                        parts: Vec::new(),
                    };
                    let manifest = Manifest {
                        version: command_id,
                        size: 0,
                        etag,
                        modified_ms: 0,
                        checksums: Vec::new(),
                        headers: Headers::default(),
                        body,
                    };
                    state.complete_upload(upload_key, manifest, Attributes::default())?;
                    return Err(OpError::NoSuchUpload);
                }
                let removed_upload = state.uploads.remove(&upload_key);
                removed_upload
                    .map(|_| IndexSuccess::Done)
                    .ok_or(OpError::NoSuchUpload)
            }
            IndexCommand::ChangeAttributes {
                bucket,
                key,
                change: AttributeChange::Tags(tags),
                ..
            } => {
                let object = state
                    .objects
                    .get_mut(&(bucket, key.to_string()))
                    .ok_or(OpError::NoSuchKey)?;
                object.attributes.tags = tags;
                Ok(IndexSuccess::Version(VersionId::default()))
            }
            other => Err(OpError::InvalidRequest(format!(
                "the model does not support the command {other:?}"
            ))),
        }
    }

    async fn hang_if_requested(&self) {
        if self.hang_next_write.swap(false, Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    }

    fn attach_cached_settings(&self, bucket: Bucket) -> AuthorizedBucket {
        AuthorizedBucket::new(bucket, &self.cached_config.lock())
    }

    fn authorize_bucket_access(
        &self,
        authorizer: &dyn Authorize,
    ) -> Result<Bucket, tenfour_ops::transfer::AccessError> {
        let config = self.state.lock().config.clone();
        authorizer.check(&config)
    }
}

/// Streams an object's data in small chunks.
pub struct ModelBody {
    unread_data: Bytes,
    fails_at_last_chunk: bool,
}

#[async_trait::async_trait]
impl BodyStream for ModelBody {
    async fn next(&mut self) -> Option<Result<Bytes, ReadError>> {
        if self.unread_data.is_empty() {
            return None;
        }
        let chunk = self
            .unread_data
            .split_to(self.unread_data.len().min(100_000));
        if self.fails_at_last_chunk && self.unread_data.is_empty() {
            return Some(Err(ReadError::ShardsUnavailable(
                "injected read failure".into(),
            )));
        }
        Some(Ok(chunk))
    }
}

fn resolve_range(
    requested_range: ReadRange,
    object: &StoredObject,
) -> Result<(u64, u64), ReadError> {
    let size = object.bytes.len() as u64;
    if let ReadRange::Part(part_number) = requested_range {
        let single_part = [size];
        let part_sizes = object.part_sizes.as_deref().unwrap_or(&single_part);
        let part_index = (part_number - 1) as usize;
        let part_size = *part_sizes.get(part_index).ok_or(ReadError::NoSuchPart)?;
        let start = part_sizes[..part_index].iter().sum();
        return Ok((start, start + part_size));
    }
    requested_range
        .to_byte_range(size)
        .ok_or(ReadError::InvalidRange { size })
}

#[async_trait::async_trait]
impl Backend for Model {
    fn keys(&self) -> Arc<KeyManager> {
        self.key_manager.clone()
    }

    fn encryption_settings(&self) -> EncryptionSettings {
        self.encryption
    }

    fn config(&self) -> Arc<Config> {
        self.cached_config.lock().clone()
    }

    async fn refresh_config(&self) -> Result<Arc<Config>, OpError> {
        self.refresh_count.fetch_add(1, Ordering::Relaxed);
        if self.is_metadata_down.load(Ordering::Relaxed) {
            tokio::time::sleep(SHORT_TIMEOUT).await;
            return Err(OpError::Metadata("injected metadata outage".into()));
        }
        let config = self.state.lock().config.clone();
        *self.cached_config.lock() = config.clone();
        Ok(config)
    }

    async fn put(
        &self,
        authorizer: &dyn Authorize,
        destination: WriteDestination,
        source: &mut dyn ObjectSource,
    ) -> Result<PutResult, WriteError> {
        let bucket = self.authorize_bucket_access(authorizer)?;
        let mut bytes = Vec::new();
        let mut buffer = vec![0; 300_000];
        while (bytes.len() as u64) < source.size() {
            let read_future = source.read(&mut buffer);
            let read_result = match &destination {
                WriteDestination::Object { key, .. }
                    if key.as_str().ends_with(WRITE_TIMES_OUT_SUFFIX) =>
                {
                    let read_result = tokio::time::timeout(SHORT_TIMEOUT, read_future).await;
                    read_result.map_err(|_| {
                        WriteError::DisksUnavailable("injected write timeout".into())
                    })?
                }
                _ => read_future.await,
            };
            match read_result? {
                0 => return Err(SourceError::Truncated.into()),
                bytes_read => bytes.extend_from_slice(&buffer[..bytes_read]),
            }
        }
        let md5: [u8; 16] = Md5::digest(&bytes).into();
        let etag = ETag { md5, parts: None };
        let body_summary = source
            .finish(ComputedDigests {
                etag,
                md5: Some(md5),
                crc64: Some(tenfour_erasure::crc64(&bytes)),
            })
            .await?;
        let put_result = self.store_object_or_part(bucket, destination, bytes, body_summary)?;
        self.put_count.fetch_add(1, Ordering::Relaxed);
        self.hang_if_requested().await;
        Ok(put_result)
    }

    async fn get(
        &self,
        authorizer: &dyn Authorize,
        key: &ObjectKey,
        _: Option<VersionRef>,
        requested_range: ReadRange,
    ) -> Result<OpenObject, ReadError> {
        let bucket = self.authorize_bucket_access(authorizer)?;
        let object = self
            .state
            .lock()
            .objects
            .get(&(bucket.id, key.to_string()))
            .cloned();
        let object = object.ok_or(ReadError::NoSuchKey)?;
        let byte_range = resolve_range(requested_range, &object)?;
        let unread_data = object
            .bytes
            .slice(byte_range.0 as usize..byte_range.1 as usize);
        let body = ModelBody {
            unread_data,
            fails_at_last_chunk: key.as_str().ends_with(READ_FAILS_SUFFIX),
        };
        let part_count = object
            .part_sizes
            .as_ref()
            .map(|part_sizes| part_sizes.len() as u32);
        let manifest = object.manifest;
        let attributes = object.attributes;
        let transports = TransportSet::default();
        Ok(OpenObject {
            manifest,
            attributes,
            version_id: None,
            part_count,
            range: byte_range,
            transports,
            body,
        }
        .boxed())
    }

    async fn commit(
        &self,
        authorizer: &dyn Authorize,
        _: &ObjectKey,
        make_command: &CommandBuilder<'_>,
    ) -> Result<IndexSuccess, OpError> {
        let bucket = self.authorize_bucket_access(authorizer)?;
        let result =
            self.apply_index_command(&self.attach_cached_settings(bucket), make_command)?;
        if matches!(result, IndexSuccess::Deleted { .. }) {
            self.hang_if_requested().await;
        }
        Ok(result)
    }

    async fn query(
        &self,
        authorizer: &dyn Authorize,
        _: GroupSelector<'_>,
        make_query: &QueryBuilder<'_>,
    ) -> Result<IndexResponse, OpError> {
        let bucket = self.authorize_bucket_access(authorizer)?;
        let state = self.state.lock();
        match make_query(&self.attach_cached_settings(bucket)) {
            IndexQuery::Uploads {
                bucket,
                prefix,
                after,
                limit,
            } => {
                let is_after_marker = |upload: &&UploadView| match &after {
                    None => true,
                    Some((key, None)) => upload.key > *key,
                    Some((key, Some(upload_id))) => {
                        (&upload.key, upload.upload) > (key, *upload_id)
                    }
                };
                let bucket_uploads = state
                    .uploads
                    .iter()
                    .filter(|((bucket_id, ..), _)| *bucket_id == bucket)
                    .map(|(_, upload)| &upload.view);
                let matching_uploads = bucket_uploads
                    .filter(|upload| upload.key.starts_with(&prefix))
                    .filter(is_after_marker);
                Ok(IndexResponse::Uploads(
                    matching_uploads.take(limit as usize).cloned().collect(),
                ))
            }
            IndexQuery::Parts {
                bucket,
                key,
                upload: upload_id,
                after_part_number,
                limit,
            } => {
                let parts_page = state
                    .uploads
                    .get(&(bucket, key.to_string(), upload_id))
                    .map(|upload| {
                        let parts: Vec<Part> = upload
                            .parts
                            .range(after_part_number + 1..)
                            .map(|(_, (part, _))| part.clone())
                            .collect();
                        let has_more = parts.len() > limit as usize;
                        UploadPartsPage {
                            upload: upload.view.clone(),
                            parts: parts.into_iter().take(limit as usize).collect(),
                            has_more,
                        }
                    });
                Ok(IndexResponse::Parts(parts_page))
            }
            IndexQuery::IsEmpty { bucket } => {
                let has_objects = state
                    .objects
                    .keys()
                    .any(|(bucket_id, _)| *bucket_id == bucket);
                let has_uploads = state
                    .uploads
                    .keys()
                    .any(|(bucket_id, ..)| *bucket_id == bucket);
                Ok(IndexResponse::IsEmpty(!has_objects && !has_uploads))
            }
            other => Err(OpError::InvalidRequest(format!(
                "the model does not support the query {other:?}"
            ))),
        }
    }

    async fn list(&self, request: ListRequest) -> Result<(ConfigVersion, ListPage), OpError> {
        let state = self.state.lock();
        let mut page = ListPage::default();
        let mut seen_keys_and_prefixes = BTreeSet::new();
        for ((_, key), object) in state
            .objects
            .iter()
            .filter(|((bucket_id, _), _)| *bucket_id == request.bucket)
        {
            let Some(key_after_prefix) = key.strip_prefix(&request.prefix) else {
                continue;
            };
            let delimiter_end = request.delimiter.as_ref().and_then(|delimiter| {
                key_after_prefix
                    .find(delimiter)
                    .map(|index| index + delimiter.len())
            });
            let entry = match delimiter_end {
                Some(delimiter_end) => {
                    ListEntry::CommonPrefix(key[..request.prefix.len() + delimiter_end].to_owned())
                }
                None => ListEntry::Object {
                    key: key.clone(),
                    size: object.manifest.size,
                    etag: object.manifest.etag,
                    modified_ms: object.manifest.modified_ms,
                    checksums: object
                        .manifest
                        .checksums
                        .iter()
                        .map(|checksum| checksum.kind)
                        .collect(),
                },
            };
            let is_after_marker = request
                .after
                .as_deref()
                .is_none_or(|after| entry.sort_key() > after);
            if !is_after_marker || !seen_keys_and_prefixes.insert(entry.sort_key().to_owned()) {
                continue;
            }
            if page.entries.len() == request.limit as usize {
                page.has_more = true;
                break;
            }
            page.entries.push(entry);
        }
        Ok((state.config.version, page))
    }

    async fn list_versions(
        &self,
        request: ListVersionsRequest,
    ) -> Result<(ConfigVersion, VersionPage), OpError> {
        // The model has no versioning, so list each object as the only version of its key.
        let ListVersionsRequest {
            bucket,
            prefix,
            delimiter,
            after,
            limit,
            ..
        } = request;
        let after = after.map(|(key, _)| key);
        let (config_version, page) = self
            .list(ListRequest {
                bucket,
                prefix,
                delimiter,
                after,
                limit,
            })
            .await?;
        let to_version_entry = |entry| match entry {
            ListEntry::CommonPrefix(prefix) => VersionListEntry::CommonPrefix(prefix),
            ListEntry::Object {
                key,
                size,
                etag,
                modified_ms,
                checksums,
            }
            | ListEntry::ObjectWithStorageClass {
                key,
                size,
                etag,
                modified_ms,
                checksums,
                ..
            } => VersionListEntry::Version(VersionEntry {
                key,
                is_latest: true,
                size,
                etag,
                modified_ms,
                checksums,
                command_id: CommandId {
                    lease: LeaseId(0),
                    sequence: 0,
                },
                attributes: Attributes::default(),
            }),
        };
        let entries = page.entries.into_iter().map(to_version_entry).collect();
        Ok((
            config_version,
            VersionPage {
                entries,
                has_more: page.has_more,
            },
        ))
    }

    async fn commit_cluster_command(
        &self,
        command: ClusterCommand,
    ) -> Result<ClusterSuccess, OpError> {
        let mut state = self.state.lock();
        let bucket_settings = match &command {
            ClusterCommand::CreateBucketWithSettings { settings, .. } => {
                Some(Arc::new(settings.clone()))
            }
            _ => None,
        };
        match command {
            ClusterCommand::CreateBucket {
                name,
                owner_access_key,
                created_ms,
            }
            | ClusterCommand::CreateBucketWithSettings {
                name,
                owner_access_key,
                created_ms,
                ..
            } => {
                if let Some(bucket) = state.config.buckets.get(&name) {
                    let is_owner = bucket.owner == owner_access_key;
                    Err(if is_owner {
                        ClusterRejection::BucketOwnedByYou
                    } else {
                        ClusterRejection::BucketExists
                    })?;
                }
                let bucket_id = BucketId(state.next_command_id().sequence);
                let bucket = Bucket {
                    id: bucket_id,
                    name: name.clone(),
                    owner: owner_access_key,
                    created_ms,
                    state: BucketState::Open,
                };
                state.update_config(|config| {
                    config.buckets.insert(name, bucket.clone());
                    if let Some(bucket_settings) = bucket_settings {
                        config.settings.insert(bucket_id, bucket_settings);
                    }
                });
                Ok(ClusterSuccess::Bucket(bucket))
            }
            ClusterCommand::ChangeBucket {
                bucket,
                change: BucketChange::Document { name, text },
            } => {
                state.update_config(|config| {
                    let mut settings = (*config.bucket_settings(bucket)).clone();
                    settings.documents.remove(&name);
                    settings.documents.extend(text.map(|text| (name, text)));
                    config.settings.insert(bucket, Arc::new(settings));
                });
                Ok(ClusterSuccess::Done)
            }
            ClusterCommand::CloseBucket { .. } => Ok(ClusterSuccess::Closing {
                deletion_attempt: 1,
            }),
            ClusterCommand::FinishCloseBucket {
                bucket, is_empty, ..
            } => {
                if is_empty {
                    state.update_config(|config| {
                        config
                            .buckets
                            .retain(|_, existing_bucket| existing_bucket.id != bucket);
                    });
                }
                Ok(ClusterSuccess::Done)
            }
            other => Err(OpError::InvalidRequest(format!(
                "the model does not support the command {other:?}"
            ))),
        }
    }

    fn index_group_ids(&self) -> Vec<MetaGroupId> {
        vec![MetaGroupId(1)]
    }
}
