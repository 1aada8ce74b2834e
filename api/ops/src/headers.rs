//! Which headers an object keeps, and how much of them.

use crate::attributes::{self, is_attribute};
use crate::rejection::Rejection;
use tenfour_types::Headers;
use tenfour_types::limits::HEADERS_BYTES_MAX;

/// Standard headers that are kept beside the bytes.
const STANDARD: [&str; 6] = [
    "content-type",
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "expires",
];
/// What user metadata begins with.
pub const USER_PREFIX: &str = "x-amz-meta-";
/// Most user metadata, names without the prefix and values together, bytes (the S3 limit).
const USER_BYTES_MAX: usize = 2 << 10;

/// Whether a header of this lower-case name is kept, or becomes an attribute.
pub fn is_stored(name: &str) -> bool {
    name.starts_with(USER_PREFIX) || STANDARD.contains(&name) || is_attribute(name)
}

/// Refuses more than an object may have, and attributes that none can have.
pub fn check_size(headers: &Headers) -> Result<(), Rejection> {
    let user = headers.0.iter().filter_map(|(name, value)| Some((name.strip_prefix(USER_PREFIX)?, value)));
    let user_bytes: usize = user.map(|(name, value)| name.len() + value.len()).sum();
    if user_bytes > USER_BYTES_MAX {
        let text = format!(
            "Your metadata headers exceed the maximum allowed metadata size of {USER_BYTES_MAX} bytes."
        );
        return Err(Rejection::new("MetadataTooLarge", text));
    }
    if headers.bytes() > HEADERS_BYTES_MAX {
        let text = format!("The headers to be stored with the object exceed {HEADERS_BYTES_MAX} bytes.");
        return Err(Rejection::new("MetadataTooLarge", text));
    }
    attributes::check(headers).map(drop)
}
