//! Multipart uploads over RDMA.

use crate::context::{RequestState, SessionContext};
use crate::encryption;
use crate::follow_up::FollowUp;
use crate::objects::{
    access_request_for_operation, from_wire_precondition, object_key, validate_headers,
};
use tenfour_ops::checksum::is_combinable;
use tenfour_ops::encryption::WriteEncryption;
use tenfour_ops::rejection::{Rejection, slow_down};
use tenfour_ops::requester::AccessRequest;
use tenfour_ops::transfer::{BodySummary, SourceError, WriteDestination};
use tenfour_ops::upload::{self, CompleteUploadRequest, ListedPart};
use tenfour_ops::{OpError, condition_keys, retention};
use tenfour_types::limits::PARTS_MAX;
use tenfour_types::native::{
    self, Content, NamedPart, PARTS_PER_MESSAGE_MAX, Response, VersionSelector,
};
use tenfour_types::{Checksum, ChecksumKind, Headers, Scaled, UploadId};
use tokio::time::timeout;

/// A long part list arrives in several messages. This limits how many CompleteUpload requests of
/// one connection may be waiting for such follow-up messages at once.
pub(super) const CONCURRENT_PART_LISTS_MAX: usize = 4;

/// The parameters of CompleteUpload, except for the parts.
pub(super) struct CompleteUploadParams {
    pub(super) part_count: u32,
    pub(super) precondition: native::Precondition,
    pub(super) checksum: Option<Checksum>,
    pub(super) is_full_object_checksum: Option<bool>,
    pub(super) size: Option<u64>,
}

/// Parses an upload id. A malformed id is reported as `NoSuchUpload`.
fn parse_upload_id(upload_id_text: &str) -> Result<UploadId, Rejection> {
    upload_id_text
        .parse()
        .map_err(|_| OpError::NoSuchUpload.into())
}

impl SessionContext {
    pub(super) async fn create_upload(
        &self,
        access_request: &AccessRequest,
        key: &str,
        mut headers: Headers,
        checksum_setting: Option<(ChecksumKind, bool)>,
        state: &mut RequestState,
    ) -> Result<Response, Rejection> {
        match checksum_setting {
            Some((kind, true)) if !is_combinable(kind) => {
                let message = "A full-object checksum is supported only for CRC algorithms.";
                return Err(Rejection::new("InvalidRequest", message));
            }
            Some((ChecksumKind::Crc64Nvme, false)) => {
                let message = "CRC64NVME supports only full-object checksums.";
                return Err(Rejection::new("InvalidRequest", message));
            }
            _ => {}
        }
        let access_request = access_request_for_operation(
            access_request,
            "CreateMultipartUpload",
            Some(key),
            VersionSelector::None,
            &headers,
        );
        let access_request =
            &encryption::with_customer_key_conditions(access_request, state.customer_key.as_ref());
        let requested_encryption =
            encryption::take_requested_encryption(&mut headers, state.customer_key.take())?;
        let headers = validate_headers(headers)?;
        let key = object_key(key)?;
        retention::validate_lock_headers(&*self.server.backend, access_request, &headers).await?;
        let write_encryption =
            WriteEncryption::new(&*self.server.backend, access_request, requested_encryption)
                .await?;
        let upload_id = upload::create(
            &*self.server.backend,
            access_request,
            &key,
            headers,
            &write_encryption,
            checksum_setting,
        )
        .await?;
        Ok(Response::UploadCreated {
            upload: upload_id.to_string(),
        })
    }

    pub(super) async fn upload_part(
        &self,
        access_request: &AccessRequest,
        key: &str,
        upload_id: &str,
        part_number: u32,
        content: Content,
        state: &mut RequestState,
    ) -> Result<Response, Rejection> {
        let access_request = access_request_for_operation(
            access_request,
            "UploadPart",
            Some(key),
            VersionSelector::None,
            &Headers::default(),
        );
        let access_request =
            encryption::with_customer_key_conditions(access_request, state.customer_key.as_ref());
        let access_request =
            &upload::with_upload_context(&*self.server.backend, access_request, key, upload_id)
                .await;
        let key = object_key(key)?;
        let upload_id = parse_upload_id(upload_id)?;
        if !(1..=PARTS_MAX).contains(&part_number) {
            let message = "Part number must be an integer between 1 and 10000, inclusive";
            return Err(Rejection::new("InvalidArgument", message));
        }
        let upload_view =
            upload::list_parts(&*self.server.backend, access_request, &key, upload_id, 0, 1)
                .await?
                .upload;
        let requested_checksum_kind = content
            .checksum
            .as_ref()
            .map(|checksum| checksum.kind)
            .or(content.checksum_kind);
        let checksum_kind = upload::part_checksum_kind(&upload_view, requested_checksum_kind)?;
        let write_encryption = WriteEncryption::for_part(
            &*self.server.backend,
            access_request,
            &upload_view.headers,
            state.customer_key.take(),
        )
        .await?;
        let destination = WriteDestination::Part {
            key,
            upload_id,
            part_number,
        };
        let put_result = self
            .receive_and_store_body(
                access_request,
                destination,
                &write_encryption,
                content,
                checksum_kind,
                state,
            )
            .await?;
        let BodySummary { etag, checksums } = put_result.summary;
        Ok(Response::Stored { etag, checksums })
    }

    pub(super) async fn complete_upload(
        &self,
        access_request: &AccessRequest,
        (key, version_selector): (&str, VersionSelector<'_>),
        upload_id: &str,
        params: CompleteUploadParams,
        first_parts: Vec<NamedPart>,
        state: &mut RequestState,
    ) -> Result<Response, Rejection> {
        let precondition = from_wire_precondition(params.precondition);
        let access_request = access_request_for_operation(
            access_request,
            "CompleteMultipartUpload",
            Some(key),
            VersionSelector::None,
            &Headers::default(),
        );
        let access_request =
            upload::with_upload_context(&*self.server.backend, access_request, key, upload_id)
                .await;
        let access_request =
            &access_request.with_condition_keys(condition_keys::from_precondition(&precondition));
        let key = object_key(key)?;
        let upload_id = parse_upload_id(upload_id)?;
        if params.part_count == 0
            || params.part_count > PARTS_MAX
            || first_parts.len() > params.part_count as usize
        {
            let message = "You must specify at least one part, and at most 10,000.";
            return Err(Rejection::new("InvalidRequest", message));
        }
        let all_parts = self
            .receive_part_list(params.part_count as usize, first_parts, state)
            .await?;
        let complete_request = CompleteUploadRequest {
            parts: all_parts.into_iter().map(to_listed_part).collect(),
            precondition,
            expected_checksum: params.checksum,
            is_full_object_checksum: params.is_full_object_checksum,
            expected_size: params.size,
        };
        let completed_upload = upload::complete(
            &*self.server.backend,
            access_request,
            &key,
            upload_id,
            &complete_request,
        )
        .await?;
        let upload::CompletedUpload {
            etag,
            checksum,
            version_id,
            ..
        } = completed_upload;
        Ok(match version_selector {
            VersionSelector::None => Response::Completed { etag, checksum },
            _ => {
                let version = version_id.map(|id| id.to_string());
                Response::VersionCompleted {
                    etag,
                    checksum,
                    version,
                }
            }
        })
    }

    async fn receive_part_list(
        &self,
        part_count: usize,
        mut parts: Vec<NamedPart>,
        state: &mut RequestState,
    ) -> Result<Vec<NamedPart>, Rejection> {
        if parts.len() == part_count {
            return Ok(parts);
        }
        let Some(follow_ups) = &mut state.follow_ups else {
            return Err(SourceError::Truncated.into());
        };
        let _permit = self
            .part_list_permits
            .try_acquire()
            .map_err(|_| slow_down())?;
        while parts.len() < part_count {
            match timeout(self.server.idle_timeout.scaled(), follow_ups.recv()).await {
                Ok(Some(FollowUp::Parts(more_parts)))
                    if !more_parts.is_empty() && more_parts.len() <= PARTS_PER_MESSAGE_MAX =>
                {
                    parts.extend(more_parts);
                }
                Ok(Some(_)) => {
                    return Err(SourceError::Malformed(
                        "expected a follow-up message with more parts of the upload".into(),
                    )
                    .into());
                }
                Ok(None) => return Err(SourceError::Truncated.into()),
                Err(_) => return Err(SourceError::TimedOut.into()),
            }
        }
        if parts.len() > part_count {
            return Err(SourceError::Malformed(
                "the part list has more parts than the request declared".into(),
            )
            .into());
        }
        Ok(parts)
    }

    pub(super) async fn abort_upload(
        &self,
        access_request: &AccessRequest,
        key: &str,
        upload_id: &str,
    ) -> Result<Response, Rejection> {
        let access_request = access_request_for_operation(
            access_request,
            "AbortMultipartUpload",
            Some(key),
            VersionSelector::None,
            &Headers::default(),
        );
        let access_request =
            &upload::with_upload_context(&*self.server.backend, access_request, key, upload_id)
                .await;
        upload::abort(
            &*self.server.backend,
            access_request,
            &object_key(key)?,
            parse_upload_id(upload_id)?,
        )
        .await?;
        Ok(Response::Aborted)
    }
}

fn to_listed_part(part: NamedPart) -> ListedPart {
    ListedPart {
        number: part.number,
        etag: Some(part.etag),
        checksums: part.checksum.into_iter().collect(),
    }
}
