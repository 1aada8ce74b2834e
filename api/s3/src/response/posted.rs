//! Builds the response to a browser form upload (POST Object), according to the form's
//! `success_action_*` fields.

use super::xml::XML_DECLARATION;
use crate::query::percent_encode;
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, ETAG, HeaderValue, LOCATION};
use s3s::dto::PostResponse;
use s3s::xml::{Serialize as _, Serializer};
use s3s::{Body, HttpResponse};

/// Response extension that describes the object stored by a POST form.
#[derive(Debug, Clone)]
pub struct PostedObject {
    /// The URL that the form was sent to.
    pub form_url: String,
    pub bucket: String,
    pub key: String,
    /// The ETag, including its quotes.
    pub etag: String,
    pub success_action_redirect: Option<String>,
    pub success_action_status: Option<String>,
}

impl PostedObject {
    /// Returns the `Location` for `success_action_redirect`. As in S3, a value that is not a URL is
    /// ignored.
    fn redirect_location(&self) -> Option<HeaderValue> {
        let redirect_url = self.success_action_redirect.as_deref()?.trim();
        let (scheme, _) = redirect_url.split_once(':')?;
        if scheme.is_empty()
            || !scheme
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte))
        {
            return None;
        }
        let (url_without_fragment, fragment) =
            redirect_url.split_at(redirect_url.find('#').unwrap_or(redirect_url.len()));
        let query_pairs = [
            ("bucket", &self.bucket),
            ("key", &self.key),
            ("etag", &self.etag),
        ];
        let query = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(query_pairs)
            .finish();
        let separator = if url_without_fragment.contains('?') {
            '&'
        } else {
            '?'
        };
        HeaderValue::from_bytes(
            format!("{url_without_fragment}{separator}{query}{fragment}").as_bytes(),
        )
        .ok()
    }
}

/// Sets the status, location and body of a response that carries [`PostedObject`].
pub fn apply_success_action(response: &mut HttpResponse) {
    let Some(posted_object) = response.extensions_mut().remove::<PostedObject>() else {
        return;
    };
    let PostedObject {
        form_url,
        bucket,
        key,
        etag,
        success_action_status,
        ..
    } = &posted_object;
    let object_url = &format!("{}/{}", form_url.trim_end_matches('/'), percent_encode(key));
    let redirect_location = posted_object.redirect_location();
    *response.status_mut() = match success_action_status.as_deref().map(str::trim) {
        _ if redirect_location.is_some() => StatusCode::SEE_OTHER,
        Some("200") => StatusCode::OK,
        Some("201") => StatusCode::CREATED,
        _ => StatusCode::NO_CONTENT,
    };
    let headers = response.headers_mut();
    headers.extend(
        redirect_location
            .or_else(|| HeaderValue::from_str(object_url).ok())
            .map(|value| (LOCATION, value)),
    );
    headers.extend(HeaderValue::from_str(etag).ok().map(|value| (ETAG, value)));
    let mut xml = XML_DECLARATION.to_vec();
    if response.status() == StatusCode::CREATED
        && (PostResponse {
            location: object_url,
            bucket,
            key,
            etag,
        })
        .serialize(&mut Serializer::new(&mut xml))
        .is_ok()
    {
        response
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
        *response.body_mut() = Body::from(xml);
    }
}
