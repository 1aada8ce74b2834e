//! Requests on buckets themselves. The bucket field uses a URL-like form: `photos?bucket`, or
//! `?bucket` for all buckets visible to the user.
//!
//! They reuse the object operations: an empty `Put` creates a bucket, `Delete` removes it, and
//! `List` lists all buckets.
//!
//! This form is not a valid bucket name, so a gateway without this feature responds with
//! `InvalidBucketName` and keeps the connection open.

const BUCKET_SUFFIX: &str = "?bucket";

/// Returns the bucket field for a request on the bucket itself, or on all buckets if the name is
/// empty.
pub fn resource(bucket: &str) -> String {
    format!("{bucket}{BUCKET_SUFFIX}")
}

/// Returns the bucket name if `resource` addresses a bucket itself.
pub fn parse_resource(resource: &str) -> Option<&str> {
    resource.strip_suffix(BUCKET_SUFFIX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BucketName;

    #[test]
    fn bucket_resource_is_not_a_valid_bucket_name() {
        assert_eq!(resource("photos"), "photos?bucket");
        for name in ["photos", ""] {
            assert_eq!(parse_resource(&resource(name)), Some(name));
            assert!(BucketName::new(&resource(name)).is_err() && parse_resource(name).is_none());
        }
    }
}
