//! The headers that are stored with an object, and their size limits.

use crate::attributes::{self, is_attribute_header};
use crate::rejection::Rejection;
use tenfour_types::Headers;
use tenfour_types::limits::HEADERS_BYTES_MAX;

/// Standard HTTP headers that are stored with an object.
const STANDARD_HEADERS: [&str; 6] = [
    "content-type",
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "expires",
];
/// Prefix of user metadata headers.
pub const USER_METADATA_PREFIX: &str = "x-amz-meta-";
/// S3's limit on the total size of user metadata. The total counts each header's name and value,
/// but not `USER_METADATA_PREFIX`.
const USER_METADATA_BYTES_MAX: usize = 2 << 10;

/// Whether this request header is stored with an object, either as a header or as an attribute such
/// as tags or retention. `name` must be in lower case.
pub fn is_stored(name: &str) -> bool {
    name.starts_with(USER_METADATA_PREFIX)
        || STANDARD_HEADERS.contains(&name)
        || is_attribute_header(name)
}

/// Rejects oversized headers and invalid attributes.
pub fn validate(headers: &Headers) -> Result<(), Rejection> {
    let user_metadata = headers
        .0
        .iter()
        .filter_map(|(name, value)| Some((name.strip_prefix(USER_METADATA_PREFIX)?, value)));
    let user_metadata_bytes: usize = user_metadata
        .map(|(name, value)| name.len() + value.len())
        .sum();
    if user_metadata_bytes > USER_METADATA_BYTES_MAX {
        let message = format!(
            "Your metadata headers exceed the maximum allowed metadata size of {USER_METADATA_BYTES_MAX} \
             bytes."
        );
        return Err(Rejection::new("MetadataTooLarge", message));
    }
    if headers.bytes() > HEADERS_BYTES_MAX {
        let message =
            format!("The headers to be stored with the object exceed {HEADERS_BYTES_MAX} bytes.");
        return Err(Rejection::new("MetadataTooLarge", message));
    }
    attributes::parse_attributes(headers).map(drop)
}
