//! PostObject: uploads by browser forms.

use super::encryption::answered;
use super::operations::{DEFAULT_KIND, Operations, wants};
use super::settings::parsed;
use super::tagging::tags;
use super::translate;
use crate::body::expected::{Expected, print};
use crate::body::payload::BodySource;
use crate::errors::{self, Refusal, s3};
use crate::request::form::{self, Fields, PendingUpload, Upload};
use crate::request::form_policy;
use crate::request::form_signature::required;
use crate::request::headers::{joined, kept, refuse_unsupported};
use crate::request::hoisted::parse_header;
use crate::request::normalize::canonical;
use crate::request::normalize::xml::plain;
use crate::response::headers;
use crate::response::posted::Posted;
use hyper::HeaderMap;
use s3s::dto::{PostObjectInput, PostObjectOutput};
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result};
use std::ops::RangeInclusive;
use tenfour_access::acl_request::{CANNED, asks};
use tenfour_metadata_client::api::Precondition;
use tenfour_metadata_client::api::index::EventKind;
use tenfour_ops::attributes::{self, OBJECT_TAGS_MAX};
use tenfour_ops::encryption::Encrypting;
use tenfour_ops::encryption::asked::is_about;
use tenfour_ops::headers::is_kept;
use tenfour_ops::requester::Wants;
use tenfour_ops::transfer::{Destination, Source, SourceError, WriteError};
use tenfour_ops::{actions, checksum, facts, retention};

impl Operations {
    /// The form is in the request's extensions, with its signature verified; s3s saw only [`form::placeholder`].
    pub(super) async fn on_post_object(
        &self,
        request: S3Request<PostObjectInput>,
    ) -> S3Result<S3Response<PostObjectOutput>> {
        let bucket = &request.input.bucket;
        let upload = request.extensions.get::<PendingUpload>().and_then(PendingUpload::take);
        let Upload { fields, file } = upload.ok_or_else(|| s3(form::malformed()))?;
        let key = required(&fields, "key").map_err(s3)?;
        if key.is_empty() {
            return Err(s3(errors::refusal(S3ErrorCode::InvalidArgument, "The key must not be empty.")));
        }
        let sizes = form_policy::admit(&fields, bucket).map_err(s3)?;
        let sent = form_headers(&fields).map_err(s3)?;
        let wants = may_store(&wants(&request, bucket)?, key, &sent).storing(EventKind::Post);
        if wants.who().is_anonymous() {
            // Decided from the cache, so that anybody's forms cause no requests to the metadata service.
            wants.bucket_now(&*self.backend).await.map_err(s3)?;
        }
        let _turn = self.turn(&wants)?;
        let expected = Expected::of(&sent).map_err(s3)?;
        let mut headers = kept(&sent).map_err(s3)?;
        retention::admit(&*self.backend, &wants, &headers).await.map_err(s3)?;
        self.give_acl(&wants, &sent, &mut headers).await?;
        let asked = self.asked_encryption(&request.extensions, &sent)?;
        let encrypting = Encrypting::new(&*self.backend, &wants, asked).await.map_err(s3)?;
        encrypting.mark(&mut headers);
        let object = translate::key(key).map_err(s3)?;
        let to = Destination::Object { key: object.clone(), headers, precondition: Precondition::None };
        let kinds = if expected.kind().is_some() { &[][..] } else { &[DEFAULT_KIND] };
        let mut source = BodySource::of_form(file, &sizes, expected, kinds);
        let stored = encrypting.store(&*self.backend, &wants, to, &mut source).await;
        let stored = stored.map_err(|error| s3(upload_error(error, &source, &sizes)))?;

        let mut told = encrypting.told();
        told.extend(stored.version_id.map(|id| ("x-amz-version-id", id.to_string())));
        for sum in &stored.summary.checksums {
            told.extend([
                (checksum::header(sum.kind), print(sum)),
                ("x-amz-checksum-type", "FULL_OBJECT".into()),
            ]);
        }
        let mut headers = headers::transport(stored.transports);
        headers.extend(answered(told));
        headers.extend(self.expiration_of(&wants, &object).await);
        let mut response = S3Response::with_headers(PostObjectOutput::default(), headers);
        response.extensions.insert(Posted {
            url: self.url(&request),
            bucket: bucket.clone(),
            key: key.to_owned(),
            etag: format!("\"{}\"", stored.summary.etag),
            redirect: fields.get("success_action_redirect").or_else(|| fields.get("redirect")).cloned(),
            status: fields.get("success_action_status").cloned(),
        });
        Ok(response)
    }
}

/// The source reports a file outside `sizes` as too long or truncated.
fn upload_error(error: WriteError, source: &dyn Source, sizes: &RangeInclusive<u64>) -> Refusal {
    let (min, max) = (sizes.start(), sizes.end());
    match error {
        WriteError::Source(SourceError::TooLong) => {
            let text = format!("Your proposed upload exceeds the maximum allowed size of {max} bytes.");
            errors::refusal(S3ErrorCode::EntityTooLarge, text)
        }
        WriteError::Source(SourceError::Truncated) if source.size() < *min => {
            let text =
                format!("Your proposed upload is smaller than the minimum allowed size of {min} bytes.");
            errors::refusal(S3ErrorCode::EntityTooSmall, text)
        }
        WriteError::Source(SourceError::Malformed(_)) => form::malformed(),
        error => error.into(),
    }
}

/// A form's fields are what a PUT says in headers.
fn may_store(wants: &Wants, key: &str, fields: &HeaderMap) -> Wants {
    let field = |name: &str| joined(fields, name);
    let actions = [&[actions::PUT_OBJECT][..], &actions::of_headers(field)].concat();
    wants
        .asking(&actions, Some(key))
        .knowing([facts::of_headers(field), facts::of_creation("PostObject")].concat())
}

/// Converts the XML of the field `tagging` to the value of `x-amz-tagging`.
fn tags_of(document: &str) -> Result<String, Refusal> {
    let xml = plain(document.as_bytes())?;
    let tagging = parsed(std::str::from_utf8(&xml).unwrap_or_default());
    let tagging = tagging.map_err(|_| super::settings::malformed("the field 'tagging' is not a tag set"))?;
    Ok(attributes::tag_query(&tags(tagging, OBJECT_TAGS_MAX)?))
}

/// The headers of the PUT that is equivalent to a form.
fn form_headers(fields: &Fields) -> Result<HeaderMap, Refusal> {
    let (mut headers, mut others) = (HeaderMap::new(), HeaderMap::new());
    for (name, value) in fields {
        let (name, value) = match name.as_str() {
            "acl" | "content-md5" | "tagging" if value.is_empty() => continue,
            "acl" => parse_header(CANNED, value)?,
            "tagging" => parse_header(attributes::TAGGING, &tags_of(value)?)?,
            "x-amz-checksum-algorithm" => parse_header("x-amz-sdk-checksum-algorithm", value)?,
            name if name == "content-md5" || name.starts_with("x-amz-checksum-") => {
                parse_header(name, value)?
            }
            name if is_kept(name) || asks(name) || is_about(name) => parse_header(name, value)?,
            name => {
                others.extend(parse_header(name, value).ok().filter(|_| !value.is_empty()));
                continue;
            }
        };
        headers.insert(name, value);
    }
    let headers = canonical(&headers).unwrap_or(headers);
    refuse_unsupported(&headers).and_then(|()| refuse_unsupported(&others))?;
    Ok(headers)
}
