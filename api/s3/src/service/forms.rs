//! Handler for PostObject (browser form uploads).

use super::encryption::to_header_map;
use super::operations::{DEFAULT_CHECKSUM_KIND, Operations, extract_access_request, request_url};
use super::settings::parse_document;
use super::tagging::parse_tags;
use super::translate;
use crate::body::expected::{ExpectedDigests, to_header_value};
use crate::body::payload::BodySource;
use crate::errors::{self, HandlerResult, Rejection};
use crate::request::form::{self, FormFields, FormUpload, PendingFormUpload};
use crate::request::form_policy;
use crate::request::form_signature::required_field;
use crate::request::headers::{
    check_append_headers, extract_stored_headers, joined_header_values, reject_unsupported,
};
use crate::request::hoisted::parse_header;
use crate::request::normalize::canonicalize_headers;
use crate::request::normalize::xml::normalize;
use crate::response::headers;
use crate::response::posted::PostedObject;
use hyper::HeaderMap;
use s3s::dto::{PostObjectInput, PostObjectOutput};
use s3s::{S3ErrorCode, S3Request, S3Response};
use std::ops::RangeInclusive;
use tenfour_access::acl_request::{CANNED_ACL_HEADER, is_acl_header};
use tenfour_metadata_client::api::Precondition;
use tenfour_metadata_client::api::index::EventKind;
use tenfour_ops::attributes::{self, OBJECT_TAGS_MAX};
use tenfour_ops::encryption::WriteEncryption;
use tenfour_ops::encryption::request_headers::is_encryption_header;
use tenfour_ops::headers::is_stored;
use tenfour_ops::requester::AccessRequest;
use tenfour_ops::transfer::{ObjectSource, SourceError, WriteDestination, WriteError};
use tenfour_ops::{actions, checksum, condition_keys, retention};

impl Operations {
    /// Handles a form upload whose signature is already verified. The S3 library (s3s) has parsed
    /// only a placeholder form ([`form::placeholder_request`]). The real form is in the request's
    /// extensions.
    pub(super) async fn on_post_object(
        &self,
        request: S3Request<PostObjectInput>,
    ) -> HandlerResult<PostObjectOutput> {
        let bucket = &request.input.bucket;
        let upload = request
            .extensions
            .get::<PendingFormUpload>()
            .and_then(PendingFormUpload::take);
        let FormUpload { fields, file } = upload.ok_or_else(form::malformed_form_error)?;
        let key = required_field(&fields, "key")?;
        if key.is_empty() {
            return Err(errors::invalid_argument("The key must not be empty."));
        }
        let allowed_size_range = form_policy::enforce_policy(&fields, bucket)?;
        let request_headers = form_fields_to_headers(&fields)?;
        let access_request = form_access_request(
            &extract_access_request(&request, bucket)?,
            key,
            &request_headers,
        )
        .with_event_kind(EventKind::Post);
        if access_request.requester().is_anonymous() {
            // Authorize against the cached configuration first, so that denied anonymous uploads
            // put no load on the metadata service.
            access_request
                .authorize_with_refresh(&*self.backend)
                .await?;
        }
        let _permit = self.acquire_anonymous_upload_permit(&access_request)?;
        let expected_digests = ExpectedDigests::from_headers(&request_headers)?;
        let mut object_headers = extract_stored_headers(&request_headers)?;
        retention::validate_lock_headers(&*self.backend, &access_request, &object_headers).await?;
        self.add_acl_to_stored_headers(&access_request, &request_headers, &mut object_headers)
            .await?;
        let requested_encryption =
            self.parse_requested_encryption(&request.extensions, &request_headers)?;
        let write_encryption =
            WriteEncryption::new(&*self.backend, &access_request, requested_encryption).await?;
        write_encryption.add_to_headers(&mut object_headers);
        let object_key = translate::parse_key(key)?;
        let destination = WriteDestination::Object {
            key: object_key.clone(),
            headers: object_headers,
            precondition: Precondition::None,
        };
        let default_checksum_kinds = if expected_digests.kind().is_some() {
            &[][..]
        } else {
            &[DEFAULT_CHECKSUM_KIND]
        };
        let mut file_source = BodySource::from_form(
            file,
            &allowed_size_range,
            expected_digests,
            default_checksum_kinds,
        );
        let store_result = write_encryption
            .store(
                &*self.backend,
                &access_request,
                destination,
                &mut file_source,
            )
            .await;
        let stored_object = store_result
            .map_err(|error| map_upload_error(error, &file_source, &allowed_size_range))?;

        let mut response_headers = write_encryption.response_headers();
        response_headers.extend(
            stored_object
                .version_id
                .map(|version_id| ("x-amz-version-id", version_id.to_string())),
        );
        for stored_checksum in &stored_object.summary.checksums {
            response_headers.extend([
                (
                    checksum::header(stored_checksum.kind),
                    to_header_value(stored_checksum),
                ),
                ("x-amz-checksum-type", "FULL_OBJECT".into()),
            ]);
        }
        let mut response_header_map = headers::transport_headers(stored_object.transports);
        response_header_map.extend(to_header_map(response_headers));
        response_header_map.extend(
            self.look_up_expiration_headers(&access_request, &object_key)
                .await,
        );
        let mut response =
            S3Response::with_headers(PostObjectOutput::default(), response_header_map);
        response.extensions.insert(PostedObject {
            form_url: request_url(&request),
            bucket: bucket.clone(),
            key: key.to_owned(),
            etag: format!("\"{}\"", stored_object.summary.etag),
            success_action_redirect: fields
                .get("success_action_redirect")
                .or_else(|| fields.get("redirect"))
                .cloned(),
            success_action_status: fields.get("success_action_status").cloned(),
        });
        Ok(response)
    }
}

/// Maps a write error to an S3 error. A file that is too large for `allowed_size_range` arrives
/// here as `SourceError::TooLong`, and one that is too small as `SourceError::Truncated`.
fn map_upload_error(
    error: WriteError,
    file_source: &dyn ObjectSource,
    allowed_size_range: &RangeInclusive<u64>,
) -> Rejection {
    let min_bytes = allowed_size_range.start();
    let max_bytes = allowed_size_range.end();
    match error {
        WriteError::Source(SourceError::TooLong) => {
            let message = format!(
                "Your proposed upload exceeds the maximum allowed size of {max_bytes} bytes."
            );
            errors::rejection(S3ErrorCode::EntityTooLarge, message)
        }
        WriteError::Source(SourceError::Truncated) if file_source.size() < *min_bytes => {
            let message = format!(
                "Your proposed upload is smaller than the minimum allowed size of {min_bytes} bytes."
            );
            errors::rejection(S3ErrorCode::EntityTooSmall, message)
        }
        WriteError::Source(SourceError::Malformed(_)) => form::malformed_form_error(),
        error => error.into(),
    }
}

/// Builds the access request for a form, treating its fields like the headers of a PUT.
fn form_access_request(
    access_request: &AccessRequest,
    key: &str,
    request_headers: &HeaderMap,
) -> AccessRequest {
    let get_header = |name: &str| joined_header_values(request_headers, name);
    let actions = [
        &[actions::PUT_OBJECT][..],
        &actions::for_put_headers(get_header),
    ]
    .concat();
    access_request
        .for_actions(&actions, Some(key))
        .with_condition_keys(
            [
                condition_keys::from_headers(get_header),
                condition_keys::from_operation("PostObject"),
            ]
            .concat(),
        )
}

/// Converts the XML in a form's `tagging` field to the value of an `x-amz-tagging` header.
fn tagging_xml_to_header(tagging_xml: &str) -> Result<String, Rejection> {
    let normalized_xml = normalize(tagging_xml.as_bytes())?;
    let parse_result = parse_document(std::str::from_utf8(&normalized_xml).unwrap_or_default());
    let tagging = parse_result.map_err(|_| {
        super::settings::malformed_xml("the form field 'tagging' is not a valid Tagging document")
    })?;
    Ok(attributes::encode_tags(&parse_tags(
        tagging,
        OBJECT_TAGS_MAX,
    )?))
}

/// Converts form fields to the headers of the equivalent PUT.
fn form_fields_to_headers(fields: &FormFields) -> Result<HeaderMap, Rejection> {
    let mut headers = HeaderMap::new();
    let mut ignored_field_headers = HeaderMap::new();
    for (name, value) in fields {
        let (name, value) = match name.as_str() {
            "acl" | "content-md5" | "tagging" if value.is_empty() => continue,
            "acl" => parse_header(CANNED_ACL_HEADER, value)?,
            "tagging" => parse_header(attributes::TAGGING_HEADER, &tagging_xml_to_header(value)?)?,
            "x-amz-checksum-algorithm" => parse_header("x-amz-sdk-checksum-algorithm", value)?,
            name if name == "content-md5" || name.starts_with("x-amz-checksum-") => {
                parse_header(name, value)?
            }
            name if is_stored(name) || is_acl_header(name) || is_encryption_header(name) => {
                parse_header(name, value)?
            }
            name => {
                ignored_field_headers
                    .extend(parse_header(name, value).ok().filter(|_| !value.is_empty()));
                continue;
            }
        };
        headers.insert(name, value);
    }
    let headers = canonicalize_headers(&headers).unwrap_or(headers);
    reject_unsupported(&headers).and_then(|()| reject_unsupported(&ignored_field_headers))?;
    check_append_headers("PostObject", &hyper::Method::POST, &ignored_field_headers)?;
    Ok(headers)
}
