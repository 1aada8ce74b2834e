//! Receives a browser form (`multipart/form-data`) up to the start of its file. The file is then
//! streamed like the body of a PUT.
//!
//! The S3 library (s3s) would buffer the whole file in memory, so it gets a placeholder form
//! instead ([`placeholder_request`]). The real form is passed in that request's extensions.

use crate::body::form_file::FormFileScanner;
use crate::body::payload::FormFile;
use crate::body::progress::BodyProgress;
use crate::errors::{self, Rejection};
use crate::query::percent_decode;
use http_body_util::BodyExt as _;
use hyper::Request;
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use parking_lot::Mutex;
use s3s::{Body, S3ErrorCode};
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_ops::pace::SlowClientGuard;
use tenfour_ops::transfer::SourceError;
use tenfour_rdma::UnauthenticatedPeer;

/// Maximum size of the part of a form that precedes the file content.
pub const FIELDS_BYTES_MAX: usize = 256 << 10;
/// Number of bytes to read before the first attempt to parse the form. A smaller form is read
/// whole, so the exact size of its file is known. That lets the file share an erasure-coded stripe
/// with other small objects.
const READ_AHEAD_BYTES: usize = 64 << 10;
const FIELDS_MAX: usize = 100;
/// Maximum length of the multipart boundary, including its two leading hyphens. This is more
/// lenient than RFC 2046, which allows 72 bytes.
const BOUNDARY_BYTES_MAX: usize = 256;
/// The variable in field values that is replaced with the uploaded file's name.
const FILE_NAME_VARIABLE: &str = "${filename}";

/// The form fields that precede the file, keyed by lower-case name. If a field is repeated, the
/// last value wins.
pub type FormFields = BTreeMap<String, String>;

/// A form whose fields have been parsed, but whose file has not been read yet.
pub struct FormUpload {
    /// Form fields, with `${filename}` substituted.
    pub fields: FormFields,
    /// The file content, which is streamed from the rest of the body.
    pub file: FormFile,
}

/// Carries an authenticated [`FormUpload`] through s3s, in the request's extensions.
#[derive(Clone)]
pub struct PendingFormUpload(Arc<Mutex<Option<FormUpload>>>);

impl PendingFormUpload {
    /// Takes the upload. Later calls return `None`.
    pub fn take(&self) -> Option<FormUpload> {
        self.0.lock().take()
    }
}

/// Returns the error for a body that cannot be parsed as a form.
pub fn malformed_form_error() -> Rejection {
    let message = "The body of your POST request is not well-formed multipart/form-data with a field named \
         'file'.";
    errors::rejection(S3ErrorCode::MalformedPOSTRequest, message)
}

/// Why the fields of a form cannot be parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FormError {
    Malformed,
    /// The input ends before the file starts.
    Incomplete,
    TooManyFields,
    FieldsTooLarge,
    BoundaryTooLong,
}

impl From<FormError> for Rejection {
    fn from(error: FormError) -> Self {
        let code = S3ErrorCode::MaxPostPreDataLengthExceededError;
        match error {
            FormError::Malformed | FormError::Incomplete => malformed_form_error(),
            FormError::TooManyFields => errors::rejection(
                code,
                format!("The form exceeds the limit of {FIELDS_MAX} fields before its file."),
            ),
            FormError::FieldsTooLarge => errors::rejection(
                code,
                format!(
                    "The fields before the form's file exceed the limit of {} KiB. The file must be \
                     in a field named 'file'.",
                    FIELDS_BYTES_MAX >> 10
                ),
            ),
            FormError::BoundaryTooLong => errors::rejection(
                S3ErrorCode::MalformedPOSTRequest,
                format!(
                    "The form's boundary exceeds the limit of {} bytes.",
                    BOUNDARY_BYTES_MAX - 2
                ),
            ),
        }
    }
}

/// Reads a form's body up to the start of its file, and parses the fields.
pub async fn receive_fields(
    mut body: Incoming,
    progress: &BodyProgress,
    peer: &UnauthenticatedPeer,
) -> Result<FormUpload, Rejection> {
    let mut received_bytes = Vec::new();
    let mut slow_client_guard = SlowClientGuard::for_object_data();
    for read_limit in [READ_AHEAD_BYTES, FIELDS_BYTES_MAX] {
        while received_bytes.len() < read_limit && !body.is_end_stream() {
            let frame = slow_client_guard
                .wait_for_data(progress.unless_evicted(body.frame()))
                .await
                .flatten()
                .ok_or(SourceError::TimedOut)?;
            let frame = frame.and_then(Result::ok).ok_or(SourceError::Truncated)?;
            let data = frame.into_data().unwrap_or_default();
            slow_client_guard.record_received(data.len());
            peer.mark_active();
            received_bytes.extend_from_slice(&data);
        }
        if body.is_end_stream() {
            progress.mark_drained();
        }
        let form = match ParsedForm::parse(&received_bytes) {
            Err(FormError::Incomplete) => continue,
            result => result?,
        };
        let mut scanner = FormFileScanner::new(form.boundary);
        let initial_data = scanner.push(form.remaining_input);
        return Ok(FormUpload {
            fields: form.fields,
            file: FormFile {
                initial_data,
                scanner,
                body,
                progress: progress.clone(),
            },
        });
    }
    Err(FormError::Incomplete.into())
}

/// Builds a placeholder request that s3s routes to PostObject, with `upload` in its extensions.
pub fn placeholder_request(mut parts: Parts, upload: FormUpload) -> Request<Body> {
    const PLACEHOLDER_BODY: &str = "--x\r\nContent-Disposition: form-data; name=\"key\"\r\n\r\nk\r\n\
                        --x\r\nContent-Disposition: form-data; name=\"file\"\r\n\r\n\r\n--x--\r\n";
    parts.headers.insert(
        CONTENT_TYPE,
        HeaderValue::from_static("multipart/form-data; boundary=x"),
    );
    parts
        .headers
        .insert(CONTENT_LENGTH, PLACEHOLDER_BODY.len().into());
    parts
        .extensions
        .insert(PendingFormUpload(Arc::new(Mutex::new(Some(upload)))));
    Request::from_parts(parts, Body::from(PLACEHOLDER_BODY.to_owned()))
}

/// A form parsed up to the start of its file content.
#[derive(Debug, PartialEq, Eq)]
pub struct ParsedForm<'a> {
    /// The boundary, including its two leading hyphens.
    pub boundary: &'a [u8],
    /// Form fields, with `${filename}` substituted.
    pub fields: FormFields,
    /// The rest of the input, starting at the first byte of the file. It may also contain the
    /// closing boundary.
    pub remaining_input: &'a [u8],
}

impl<'a> ParsedForm<'a> {
    /// Parses the fields before the file.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, FormError> {
        match Self::parse_without_size_limit(bytes) {
            Ok(form) if bytes.len() - form.remaining_input.len() > FIELDS_BYTES_MAX => {
                Err(FormError::FieldsTooLarge)
            }
            Err(FormError::Incomplete) if bytes.len() >= FIELDS_BYTES_MAX => {
                Err(FormError::FieldsTooLarge)
            }
            result => result,
        }
    }

    fn parse_without_size_limit(bytes: &'a [u8]) -> Result<Self, FormError> {
        let bytes = bytes.trim_ascii_start();
        if !bytes.starts_with(b"--") {
            return Err(FormError::Malformed);
        }
        let (boundary, mut rest) = split_once(bytes, b"\r\n").ok_or(FormError::Incomplete)?;
        if boundary.len() > BOUNDARY_BYTES_MAX {
            return Err(FormError::BoundaryTooLong);
        }
        let part_separator = [b"\r\n", boundary, b"\r\n"].concat();
        let mut fields = FormFields::new();
        for _ in 0..=FIELDS_MAX {
            let (headers, content) = split_once(rest, b"\r\n\r\n").ok_or(FormError::Incomplete)?;
            let parameters =
                DispositionParameters::from_part_headers(headers).ok_or(FormError::Malformed)?;
            let name = parameters.get("name").ok_or(FormError::Malformed)?;
            if name.eq_ignore_ascii_case("file") {
                let file_name = parameters.file_name().ok_or(FormError::Malformed)?;
                let fields =
                    substitute_file_name(fields, &file_name).ok_or(FormError::FieldsTooLarge)?;
                return Ok(Self {
                    boundary,
                    fields,
                    remaining_input: content,
                });
            }
            let (value, remainder) =
                split_once(content, &part_separator).ok_or(FormError::Incomplete)?;
            let value = std::str::from_utf8(value).map_err(|_| FormError::Malformed)?;
            fields.insert(name.to_ascii_lowercase(), value.to_owned());
            rest = remainder;
        }
        Err(FormError::TooManyFields)
    }
}

/// Substitutes `${filename}` in all fields. Returns `None` if the result would be too large.
fn substitute_file_name(mut fields: FormFields, file_name: &str) -> Option<FormFields> {
    let variable_count: usize = fields
        .values()
        .map(|value| value.matches(FILE_NAME_VARIABLE).count())
        .sum();
    if variable_count * file_name.len() > FIELDS_BYTES_MAX {
        return None;
    }
    for value in fields.values_mut() {
        *value = value.replace(FILE_NAME_VARIABLE, file_name);
    }
    Some(fields)
}

/// Splits `bytes` around the first occurrence of `separator`.
fn split_once<'a>(bytes: &'a [u8], separator: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let offset = memchr::memmem::find(bytes, separator)?;
    Some((&bytes[..offset], &bytes[offset + separator.len()..]))
}

/// The parameters of a `Content-Disposition: form-data` header.
struct DispositionParameters<'a>(Vec<(&'a str, String)>);

impl<'a> DispositionParameters<'a> {
    fn from_part_headers(headers: &'a [u8]) -> Option<Self> {
        let (_, disposition) = std::str::from_utf8(headers)
            .ok()?
            .lines()
            .filter_map(|line| line.split_once(':'))
            .find(|(name, _)| name.eq_ignore_ascii_case("content-disposition"))?;
        Self::parse(disposition)
    }

    /// Parses `; name=value; name="value"`.
    fn parse(disposition: &'a str) -> Option<Self> {
        let (_, mut rest) = disposition.split_once(';')?;
        let mut parameters = Vec::new();
        while !rest.trim().is_empty() {
            let (name, value) = rest.split_once('=')?;
            let (value, remainder) = match value.strip_prefix('"') {
                Some(value) => parse_quoted(value)?,
                None => {
                    let (value, remainder) = value.split_at(value.find(';').unwrap_or(value.len()));
                    (value.trim().to_owned(), remainder)
                }
            };
            parameters.push((name.trim(), value));
            let (text_after_value, next_parameters) =
                remainder.split_once(';').unwrap_or((remainder, ""));
            if !text_after_value.trim().is_empty() {
                return None;
            }
            rest = next_parameters;
        }
        Some(Self(parameters))
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(parameter_name, _)| parameter_name.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.as_str())
    }

    /// Returns the file name without its directory; empty if none is given.
    fn file_name(&self) -> Option<String> {
        let path = match self.get("filename*") {
            // Prefer `filename*`, which has the form `utf-8''a%20b`. .NET sends both parameters,
            // but base64-encodes `filename` if the name is not ASCII.
            Some(encoded_name) => percent_decode(encoded_name.splitn(3, '\'').nth(2)?, false)?,
            None => self.get("filename").unwrap_or_default().to_owned(),
        };
        path.rsplit(['/', '\\']).next().map(str::to_owned)
    }
}

/// Parses a quoted string. `text` starts after the opening quote. Returns the unescaped value and
/// the text after the closing quote.
///
/// A backslash escapes only a quote or another backslash, which is how Go clients use it. Any other
/// backslash is literal, because old browsers send `C:\a\b` unescaped. Current browsers use no
/// backslash escapes, and send a quote as `%22`.
fn parse_quoted(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut rest = text.chars();
    loop {
        match rest.next()? {
            '"' => return Some((value, rest.as_str())),
            '\\' if rest.as_str().starts_with(['"', '\\']) => value.extend(rest.next()),
            other => value.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE_FORM: &str = "--x\r\nContent-Disposition: form-data; name=\"key\"\r\nContent-Length: \
         13\r\n\r\na/${filename}\r\n--x\r\ncontent-disposition: form-data; \
         name=\"empty\"\r\n\r\n\r\n--x\r\nContent-Disposition: form-data; \
         name=x-amz-meta-name\r\n\r\n${filename}\r\n--x\r\nContent-Disposition: form-data; \
         name=\"file\"; filename=\"C:\\b\\c d.png\"\r\nContent-Type: image/png\r\nContent-Length: \
         4\r\n\r\n\r\n--\r\n--x--\r\n";

    /// Parses `SAMPLE_FORM` with the file's `Content-Disposition` parameters replaced by
    /// `file_disposition`, and returns the `key` field.
    fn parsed_key(file_disposition: &str) -> Option<String> {
        let form = SAMPLE_FORM.replace(
            "name=\"file\"; filename=\"C:\\b\\c d.png\"",
            file_disposition,
        );
        ParsedForm::parse(form.as_bytes())
            .ok()?
            .fields
            .remove("key")
    }

    #[test]
    fn all_client_filename_styles_are_parsed() {
        for (file_disposition, expected_key) in [
            // The styles sent by .NET, Go, current browsers and old browsers.
            (
                "name=file; filename=x.png; filename*=utf-8''x.png",
                "a/x.png",
            ),
            (
                "name=file; filename=\"=?utf-8?B?w6QvYg==?=\"; filename*=utf-8''%C3%A4%20b",
                "a/ä b",
            ),
            (r#"name="file"; filename="a \"b\"; c\\""#, "a/"),
            (r#"name="file"; filename="a \"b\"; c""#, "a/a \"b\"; c"),
            (r#"name="file"; filename="a %22b""#, "a/a %22b"),
            (r#"name="file"; filename="\\host\b\c""#, "a/c"),
            (r#"filename="name=";name="file";"#, "a/name="),
            (r#"name="file"; filename="""#, "a/"),
            (r#"name="file""#, "a/"),
        ] {
            assert_eq!(
                parsed_key(file_disposition).as_deref(),
                Some(expected_key),
                "{file_disposition}"
            );
        }
        for file_disposition in [
            r#"name="file"; filename="a"#,
            r#"name="file"; filename="a"b""#,
            "name=file; filename",
        ] {
            assert_eq!(parsed_key(file_disposition), None, "{file_disposition}");
        }
    }

    #[test]
    fn malformed_and_oversized_forms_are_rejected() {
        assert_eq!(
            ParsedForm::parse(SAMPLE_FORM.as_bytes())
                .unwrap()
                .remaining_input,
            b"\r\n--\r\n--x--\r\n"
        );
        for prefix_len in 2..SAMPLE_FORM.find("name=\"file\"").unwrap() {
            assert_eq!(
                ParsedForm::parse(&SAMPLE_FORM.as_bytes()[..prefix_len]),
                Err(FormError::Incomplete),
                "{prefix_len}"
            );
        }
        let form_with_long_boundary =
            SAMPLE_FORM.replace("--x", &"-".repeat(BOUNDARY_BYTES_MAX + 1));
        assert_eq!(
            ParsedForm::parse(form_with_long_boundary.as_bytes()),
            Err(FormError::BoundaryTooLong)
        );
        let form_with_long_key = SAMPLE_FORM
            .replace("c d.png", &"n".repeat(1000))
            .replace("a/", &FILE_NAME_VARIABLE.repeat(1000));
        assert_eq!(
            ParsedForm::parse(form_with_long_key.as_bytes()),
            Err(FormError::FieldsTooLarge)
        );
    }

    #[test]
    fn form_limits_are_exact_and_named() {
        let parse_error = |field_count: usize, padding_len: usize, received_len: usize| {
            let field = "--x\r\nContent-Disposition: form-data; name=f\r\n\r\n\r\n";
            let mut form = field.repeat(field_count);
            form.insert_str(field.len() - 2, &"p".repeat(padding_len));
            form += "--x\r\nContent-Disposition: form-data; name=file\r\n\r\ndata";
            form.truncate(received_len);
            ParsedForm::parse(form.as_bytes()).err()
        };
        assert_eq!(parse_error(FIELDS_MAX, 0, usize::MAX), None);
        assert_eq!(
            parse_error(FIELDS_MAX + 1, 0, usize::MAX),
            Some(FormError::TooManyFields)
        );
        // The boundaries and headers of one field and of the file take 99 bytes.
        let padding_max = FIELDS_BYTES_MAX - 99;
        for received_len in [FIELDS_BYTES_MAX, usize::MAX] {
            assert_eq!(parse_error(1, padding_max, received_len), None);
            assert_eq!(
                parse_error(1, padding_max + 1, received_len),
                Some(FormError::FieldsTooLarge)
            );
        }
        for error in [FormError::TooManyFields, FormError::FieldsTooLarge] {
            assert_eq!(
                Rejection::from(error).code(),
                "MaxPostPreDataLengthExceededError"
            );
        }
        assert_eq!(
            ParsedForm::parse(&vec![b'x'; FIELDS_BYTES_MAX]),
            Err(FormError::Malformed)
        );
    }
}
