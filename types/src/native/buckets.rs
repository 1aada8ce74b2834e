//! Requests of buckets themselves. Their bucket is named as in a URL: `photos?bucket`, or `?bucket` for all that the user sees.
//!
//! The operations are those for objects: `Put` of no bytes creates a bucket, `Delete` removes it, `List` lists all.
//!
//! No bucket has such a name. So a gateway that serves no such requests refuses them with `InvalidBucketName`, and the connection goes on.

const BUCKET_SUFFIX: &str = "?bucket";

/// The bucket of a request of this bucket itself; of all, when the name is empty.
pub fn resource(bucket: &str) -> String {
    format!("{bucket}{BUCKET_SUFFIX}")
}

/// Which bucket a request is of, if it is of a bucket itself.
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
