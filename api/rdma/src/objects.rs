//! Object operations over RDMA: put, get, head and delete.

use crate::append::take_append_request;
use crate::body::{ExpectedDigests, IncomingBody};
use crate::context::{FinalWrite, RequestState, SessionContext};
use crate::digest::Digester;
use crate::encryption;
use tenfour_kms::CustomerKey;
use tenfour_metadata_client::api::{Precondition, index as metadata};
use tenfour_ops::conditions::{ETagMatch, IfRange, ReadConditions};
use tenfour_ops::delete::{self, DeleteOutcome, DeleteRequest};
use tenfour_ops::encryption::{WriteEncryption, may_reveal_checksums, response_headers};
use tenfour_ops::headers::{is_stored, validate};
use tenfour_ops::reading::{self, ObjectMetadata, ReadOutcome};
use tenfour_ops::rejection::Rejection;
use tenfour_ops::requester::AccessRequest;
use tenfour_ops::transfer::{
    BodySummary, OpenObject, PutResult, ReadError, ReadRange, WriteDestination,
};
use tenfour_ops::{actions, attributes, condition_keys, retention};
use tenfour_rdma::Remote;
use tenfour_types::limits::PARTS_MAX;
use tenfour_types::native::{self, Content, ObjectInfo, Range, Read, Response, VersionSelector};
use tenfour_types::{BucketName, ChecksumKind, Headers, ObjectKey, VersionRef};

/// The checksum algorithm to use if the client specifies none.
const DEFAULT_CHECKSUM_KIND: ChecksumKind = ChecksumKind::Crc64Nvme;

/// Builds an access request for a bucket, on behalf of this session's requester.
pub(super) fn new_access_request(
    session: &SessionContext,
    bucket_name: &str,
    expected_owner: Option<&str>,
) -> Result<AccessRequest, Rejection> {
    let bucket_name = BucketName::new(bucket_name)
        .map_err(|error| Rejection::new("InvalidBucketName", error.to_string()))?;
    Ok(session
        .requester
        .access_request(bucket_name, expected_owner))
}

/// Adds the IAM actions and condition keys of the equivalent HTTP operation, so that a request is
/// authorized identically over RDMA and HTTP.
pub(super) fn access_request_for_operation(
    access: &AccessRequest,
    operation_name: &str,
    key: Option<&str>,
    version_selector: VersionSelector<'_>,
    headers: &Headers,
) -> AccessRequest {
    let version_id = if let VersionSelector::Id(id) = version_selector {
        Some(id)
    } else {
        None
    };
    let get_header = |name: &str| headers.get(name);
    let actions = actions::for_operation(operation_name, version_id.is_some()).unwrap_or_default();
    let actions = [actions, &actions::for_put_headers(get_header)].concat();
    let mut condition_key_values = condition_keys::from_version_id(version_id);
    condition_key_values.extend(condition_keys::from_headers(get_header));
    condition_key_values.extend(condition_keys::from_operation(operation_name));
    access
        .for_actions(&actions, key)
        .with_condition_keys(condition_key_values)
}

pub(super) fn object_key(key: &str) -> Result<ObjectKey, Rejection> {
    ObjectKey::new(key).map_err(|error| Rejection::new("KeyTooLongError", error.to_string()))
}

/// Rejects headers that cannot be stored with an object, rather than dropping them silently.
pub(super) fn validate_headers(headers: Headers) -> Result<Headers, Rejection> {
    if let Some((name, _)) = headers
        .0
        .iter()
        .find(|(name, _)| !is_stored(name) || !is_valid_header_name(name))
    {
        let message = format!(
            "The header {name:?} cannot be stored with an object. Use lower-case x-amz-meta-* or \
             a standard header."
        );
        return Err(Rejection::new("InvalidArgument", message));
    }
    if let Some((name, _)) = headers
        .0
        .iter()
        .find(|(_, value)| value.bytes().any(|byte| byte < 32 || byte == 127))
    {
        return Err(Rejection::new(
            "InvalidArgument",
            format!("The header {name} contains control characters."),
        ));
    }
    validate(&headers)?;
    Ok(headers)
}

/// Returns whether `name` is a valid lower-case HTTP field name (RFC 9110, section 5.1). This is
/// required because a header stored over RDMA may later be returned over HTTP.
fn is_valid_header_name(name: &str) -> bool {
    name.bytes().all(|byte| {
        byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"!#$%&'*+-.^_`|~".contains(&byte)
    })
}

pub(super) fn from_wire_precondition(wire_precondition: native::Precondition) -> Precondition {
    match wire_precondition {
        native::Precondition::None => Precondition::None,
        native::Precondition::Absent => Precondition::Absent,
        native::Precondition::Present => Precondition::Present,
        native::Precondition::Match(etags) => Precondition::Match(etags),
    }
}

/// Returns the requested version, or `None` for the current one.
fn parse_version_selector(
    version_selector: VersionSelector<'_>,
) -> Result<Option<VersionRef>, Rejection> {
    let VersionSelector::Id(version_id) = version_selector else {
        return Ok(None);
    };
    let to_invalid_version_error =
        |_| Rejection::new("InvalidArgument", "Invalid version id specified");
    version_id
        .parse()
        .map(Some)
        .map_err(to_invalid_version_error)
}

pub(super) fn build_read_request(
    wire_read: Read,
    version_selector: VersionSelector<'_>,
    customer_key: Option<CustomerKey>,
) -> Result<reading::ReadRequest, Rejection> {
    let to_etag_match = |etag_condition| match etag_condition {
        native::Tag::Any => ETagMatch::Any,
        native::Tag::OneOf(etags) => ETagMatch::OneOf(etags),
    };
    let wire_conditions = wire_read.conditions;
    let conditions = ReadConditions {
        if_match: wire_conditions.matches.map(to_etag_match),
        if_none_match: wire_conditions.none_matches.map(to_etag_match),
        modified_since_s: wire_conditions.modified_since,
        unmodified_since_s: wire_conditions.unmodified_since,
    };
    let if_range = wire_read.if_range.map(|condition| match condition {
        native::IfRange::Is(etag) => IfRange::ETag(etag),
        native::IfRange::Date(date_s) => IfRange::Date(date_s),
    });
    let requested_range = match wire_read.range {
        Range::All => ReadRange::All,
        Range::From(start, Some(end)) if end <= start => {
            return Err(Rejection::new(
                "InvalidArgument",
                "The end of the requested range must be greater than its start.",
            ));
        }
        Range::From(start, end) => ReadRange::From(start, end),
        Range::Last(suffix_len) => ReadRange::Suffix(suffix_len),
        Range::Part(part_number) if (1..=PARTS_MAX).contains(&part_number) => {
            ReadRange::Part(part_number)
        }
        Range::Part(_) => {
            let message = "Part number must be an integer between 1 and 10000, inclusive";
            return Err(Rejection::new("InvalidArgument", message));
        }
    };
    let version = parse_version_selector(version_selector)?;
    Ok(reading::ReadRequest {
        version,
        range: requested_range,
        conditions,
        if_range,
        customer_key,
        wants_checksums: false,
    })
}

pub(super) fn to_object_info(
    ObjectMetadata {
        manifest,
        attributes,
        version_id,
    }: &ObjectMetadata,
    part_count: Option<u32>,
) -> ObjectInfo {
    let mut headers = manifest.headers.clone();
    let encryption_headers = response_headers::for_object(attributes.encryption.as_deref(), None);
    let attribute_headers = attributes::response_headers(attributes, *version_id)
        .into_iter()
        .chain(encryption_headers);
    headers
        .0
        .extend(attribute_headers.map(|(name, value)| (name.to_owned(), value)));
    ObjectInfo {
        size: manifest.size,
        etag: manifest.etag,
        modified_ms: manifest.modified_ms,
        headers,
        checksums: manifest.checksums.clone(),
        parts: part_count,
    }
}

impl SessionContext {
    pub(super) async fn head(
        &self,
        access: &AccessRequest,
        (key, version_selector): (&str, VersionSelector<'_>),
        wire_read: Read,
        state: &mut RequestState,
    ) -> Result<Response, Rejection> {
        let access = access_request_for_operation(
            access,
            "HeadObject",
            Some(key),
            version_selector,
            &Headers::default(),
        );
        let access = &encryption::with_customer_key_conditions(access, state.customer_key.as_ref());
        let key = object_key(key)?;
        let read_request =
            build_read_request(wire_read, version_selector, state.customer_key.take())?;
        let backend = &*self.server.backend;
        let outcome = match version_selector {
            VersionSelector::Handle(handle_id) => {
                let pinned_version = self
                    .authorize_handle(handle_id, access.bucket(), key.as_str())
                    .await?;
                pinned_version.read(backend, &read_request).await?
            }
            _ => {
                self.wait_before_read(access, &key, &read_request, state.wait_timeout)
                    .await?;
                read_request.head(backend, access, &key).await?
            }
        };
        match outcome {
            ReadOutcome::NotModified(object_metadata) => Ok(Response::NotModified {
                object: self.object_info_without_data(access, &object_metadata, None),
            }),
            ReadOutcome::Open(requested_range, open_object) => {
                let part_count =
                    part_count_if_part_requested(requested_range, open_object.part_count);
                let opened_range = open_object.range;
                let object_metadata = ObjectMetadata::from_open_object(open_object)
                    .redact_for_requester(access, &self.server.backend.config());
                let size = object_metadata.manifest.size;
                let response_range = match requested_range {
                    ReadRange::Part(_) => opened_range,
                    _ => requested_range
                        .to_byte_range(size)
                        .ok_or(ReadError::InvalidRange { size })?,
                };
                Ok(Response::Object {
                    object: self.object_info_without_data(access, &object_metadata, part_count),
                    range: response_range,
                })
            }
        }
    }

    /// Returns an object's metadata for a HEAD or "not modified" response. Omits the checksums if
    /// the requester may not use the object's encryption key.
    fn object_info_without_data(
        &self,
        access: &AccessRequest,
        object_metadata: &ObjectMetadata,
        part_count: Option<u32>,
    ) -> ObjectInfo {
        let mut object_info = to_object_info(object_metadata, part_count);
        if !may_reveal_checksums(
            &*self.server.backend,
            access,
            object_metadata.attributes.encryption.as_deref(),
        ) {
            object_info.checksums.clear();
        }
        object_info
    }

    pub(super) async fn get(
        &self,
        access: &AccessRequest,
        key: &str,
        version_selector: VersionSelector<'_>,
        (wire_read, destination, uses_crc64): (Read, Option<Remote>, bool),
        state: &mut RequestState,
    ) -> Result<(Response, FinalWrite), Rejection> {
        let access = access_request_for_operation(
            access,
            "GetObject",
            Some(key),
            version_selector,
            &Headers::default(),
        );
        let access = &encryption::with_customer_key_conditions(access, state.customer_key.as_ref());
        let key = object_key(key)?;
        let read_request =
            build_read_request(wire_read, version_selector, state.customer_key.take())?;
        let backend = &*self.server.backend;
        let outcome = match version_selector {
            VersionSelector::Handle(handle_id) => {
                let pinned_version = self
                    .authorize_handle(handle_id, access.bucket(), key.as_str())
                    .await?;
                pinned_version.read(backend, &read_request).await?
            }
            _ => {
                self.wait_before_read(access, &key, &read_request, state.wait_timeout)
                    .await?;
                read_request.get(backend, access, &key).await?
            }
        };
        let (requested_range, open_object) = match outcome {
            ReadOutcome::NotModified(object_metadata) => {
                return Ok((
                    Response::NotModified {
                        object: self.object_info_without_data(access, &object_metadata, None),
                    },
                    None,
                ));
            }
            ReadOutcome::Open(requested_range, open_object) => (requested_range, open_object),
        };
        let digester = Digester::for_read(&open_object, uses_crc64);
        let OpenObject {
            manifest,
            attributes,
            version_id,
            part_count,
            range,
            transports,
            mut body,
        } = open_object;
        state.transports = transports;
        let range_bytes = range.1 - range.0;
        let capacity_bytes = destination.map_or(0, |destination| u64::from(destination.bytes));
        if range_bytes > capacity_bytes {
            let message = format!(
                "The requested range has {range_bytes} bytes, but the client's buffer holds only {capacity_bytes} bytes. Provide a \
                 larger buffer, or request a smaller range."
            );
            return Err(Rejection::new("InvalidRequest", message));
        }
        let (digest, final_write) = self
            .send_body(&mut *body, destination, range_bytes, digester, state)
            .await?;
        let object_metadata = ObjectMetadata {
            manifest,
            attributes,
            version_id,
        }
        .redact_for_requester(access, &self.server.backend.config());
        Ok((
            Response::Read {
                object: to_object_info(
                    &object_metadata,
                    part_count_if_part_requested(requested_range, part_count),
                ),
                range,
                digest,
            },
            final_write,
        ))
    }

    pub(super) async fn put(
        &self,
        access: &AccessRequest,
        (key, version_selector): (&str, VersionSelector<'_>),
        (mut headers, wire_precondition): (Headers, native::Precondition),
        content: Content,
        state: &mut RequestState,
    ) -> Result<Response, Rejection> {
        let access = access_request_for_operation(
            access,
            "PutObject",
            Some(key),
            VersionSelector::None,
            &headers,
        );
        let access = encryption::with_customer_key_conditions(access, state.customer_key.as_ref());
        let requested_encryption =
            encryption::take_requested_encryption(&mut headers, state.customer_key.take())?;
        let append_request = take_append_request(&mut headers, &content)?;
        if append_request.is_some() && state.item_body.is_some() {
            let message = "An item of a PutMany request cannot append. Send it as a single PUT.";
            return Err(Rejection::new("InvalidArgument", message));
        }
        let mut headers = validate_headers(headers)?;
        let precondition = from_wire_precondition(wire_precondition);
        let access = &access.with_condition_keys(condition_keys::from_precondition(&precondition));
        retention::validate_lock_headers(&*self.server.backend, access, &headers).await?;
        let key = object_key(key)?;
        let backend = &*self.server.backend;
        let write_encryption = match append_request {
            Some(request) => {
                WriteEncryption::for_append(backend, access, &key, request, requested_encryption)
                    .await?
            }
            None => WriteEncryption::new(backend, access, requested_encryption).await?,
        };
        write_encryption.add_to_headers(&mut headers);
        let access = &reading::with_precondition_permission(
            &*self.server.backend,
            access,
            &key,
            &precondition,
        )
        .await?;
        let destination = match append_request {
            Some(request) => WriteDestination::Append {
                key,
                headers,
                precondition,
                request,
            },
            None => WriteDestination::Object {
                key,
                headers,
                precondition,
            },
        };
        if let VersionSelector::Id(_) = version_selector {
            let message = "A PUT creates a new version and cannot specify a version id.";
            return Err(Rejection::new("InvalidArgument", message));
        }
        let default_checksum_kind = content.checksum_kind.unwrap_or(DEFAULT_CHECKSUM_KIND);
        let PutResult {
            summary,
            version_id,
            ..
        } = self
            .receive_and_store_body(
                access,
                destination,
                &write_encryption,
                content,
                default_checksum_kind,
                state,
            )
            .await?;
        let BodySummary { etag, checksums } = summary;
        Ok(match version_selector {
            VersionSelector::ReportVersions => {
                let version_id_text = version_id.map(|id| id.to_string());
                Response::VersionStored {
                    etag,
                    checksums,
                    version: version_id_text,
                }
            }
            _ => Response::Stored { etag, checksums },
        })
    }

    /// Receives and stores a body. `default_checksum_kind` is the checksum algorithm to store if
    /// the client gives no checksum.
    pub(super) async fn receive_and_store_body(
        &self,
        access: &AccessRequest,
        destination: WriteDestination,
        write_encryption: &WriteEncryption,
        content: Content,
        default_checksum_kind: ChecksumKind,
        state: &mut RequestState,
    ) -> Result<PutResult, Rejection> {
        let expected_digests = ExpectedDigests::from_content(&content, default_checksum_kind)?;
        let mut body = IncomingBody::open(self, content, expected_digests, state)?;
        let store_result = write_encryption
            .store(&*self.server.backend, access, destination, &mut body)
            .await;
        if store_result.is_err() {
            body.drain_transfers().await;
        }
        drop(body);
        let put_result = store_result?;
        state.transports = put_result.transports;
        Ok(put_result)
    }

    pub(super) async fn delete(
        &self,
        access: &AccessRequest,
        key: &str,
        wire_precondition: native::Precondition,
        version_selector: VersionSelector<'_>,
    ) -> Result<Response, Rejection> {
        let conditions = metadata::DeleteConditions {
            precondition: from_wire_precondition(wire_precondition),
            ..Default::default()
        };
        let access = access_request_for_operation(
            access,
            "DeleteObject",
            Some(key),
            version_selector,
            &Headers::default(),
        );
        let access = &access
            .with_condition_keys(condition_keys::from_precondition(&conditions.precondition));
        let version = parse_version_selector(version_selector)?;
        let delete_request = DeleteRequest {
            version,
            conditions,
            ..DeleteRequest::unconditional(object_key(key)?)
        };
        let DeleteOutcome {
            version_id,
            is_delete_marker,
        } = delete::delete_one(&*self.server.backend, access, &delete_request).await?;
        Ok(match version_selector {
            VersionSelector::None => Response::Deleted,
            _ => Response::VersionDeleted {
                version: version_id.map(|id| id.to_string()),
                is_marker: is_delete_marker,
            },
        })
    }
}

pub(super) fn part_count_if_part_requested(
    requested_range: ReadRange,
    part_count: Option<u32>,
) -> Option<u32> {
    if matches!(requested_range, ReadRange::Part(_)) {
        part_count
    } else {
        None
    }
}
