//! Bucket-level requests (create, delete, list) in the native protocol.
//!
//! These requests reuse the object operations: an empty `Put` creates a bucket, `Delete` removes a
//! bucket, and `List` lists the buckets. The suffix `?bucket` in the request's `bucket` field marks
//! it as bucket-level. For example, `photos?bucket` addresses the bucket `photos`. The suffix alone
//! addresses all buckets visible to the user.
//!
//! A name with this suffix is not a valid bucket name. A gateway that does not support bucket-level
//! requests therefore responds with `InvalidBucketName` and keeps the connection open.

const BUCKET_REQUEST_SUFFIX: &str = "?bucket";

/// Returns the value of the bucket field for a bucket-level request. An empty `bucket` addresses
/// all buckets.
pub fn encode_bucket_field(bucket: &str) -> String {
    format!("{bucket}{BUCKET_REQUEST_SUFFIX}")
}

/// Returns the bucket name, or `None` if `bucket_field` does not mark a bucket-level request.
pub fn parse_bucket_field(bucket_field: &str) -> Option<&str> {
    bucket_field.strip_suffix(BUCKET_REQUEST_SUFFIX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BucketName;

    #[test]
    fn suffixed_bucket_name_is_invalid() {
        assert_eq!(encode_bucket_field("photos"), "photos?bucket");
        for name in ["photos", ""] {
            assert_eq!(parse_bucket_field(&encode_bucket_field(name)), Some(name));
            assert!(
                BucketName::new(&encode_bucket_field(name)).is_err()
                    && parse_bucket_field(name).is_none()
            );
        }
    }
}
