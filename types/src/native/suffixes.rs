//! **Released spellings; add none.** Gateways without [capabilities](super::Capabilities) close the
//! connection on an unknown message. So releases up to d580d240 added operations as suffixes of the
//! bucket name, such as `photos?versions`. Such a name is invalid, and a gateway that does not know
//! the suffix responds with `InvalidBucketName`.
//!
//! A new operation is a variant of [`Operation`](super::Operation), with a capability. Peers that
//! both have [`Target`] send no suffixes.

use super::Target;

/// A `Head` of this bucket asks a gateway without capabilities whether it supports batches.
pub const PROBE_BUCKET_NAME: &str = "?batches";
/// Makes an empty `Put` create the bucket, and a `Delete` delete it. Alone, it makes a `List` list
/// the user's buckets.
const BUCKET_REQUEST_SUFFIX: &str = "?bucket";
const VERSIONS_QUERY: &str = "versions";
const VERSION_ID_QUERY: &str = "versionId";
const OPEN_QUERY: &str = "open";
const HANDLE_QUERY: &str = "handle";

/// Selects the object versions that a request applies to.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum VersionSelector<'a> {
    /// Selects the current version. No suffix is appended.
    #[default]
    None,
    /// Like `None`, but responses to writes include the version id, and a listing returns all
    /// versions.
    ReportVersions,
    /// The version with this id.
    Id(&'a str),
    /// Makes a `Head` request open a handle, which pins a version for repeated reads. Holds the
    /// version id, or `None` for the current version.
    Open(Option<&'a str>),
    /// The object version pinned by this handle. The handle must have been opened in the same
    /// session.
    Handle(u64),
}

impl<'a> VersionSelector<'a> {
    /// Appends this selector to the bucket name. The result is the request's bucket field.
    pub fn append_to(self, bucket: &str) -> String {
        match self {
            Self::None => bucket.to_owned(),
            Self::ReportVersions => format!("{bucket}?{VERSIONS_QUERY}"),
            Self::Id(version_id) => format!("{bucket}?{VERSION_ID_QUERY}={version_id}"),
            Self::Open(None) => format!("{bucket}?{OPEN_QUERY}"),
            Self::Open(Some(version_id)) => format!("{bucket}?{OPEN_QUERY}={version_id}"),
            Self::Handle(handle_id) => format!("{bucket}?{HANDLE_QUERY}={handle_id}"),
        }
    }

    /// Splits a bucket field into the bucket name and the selector. An unknown suffix is left in
    /// the name, so that name validation rejects it.
    pub fn split_bucket_field(bucket_field: &'a str) -> (&'a str, Self) {
        let parse_selector = |(bucket_name, query): (&'a str, &'a str)| {
            let selector = match query.split_once('=') {
                None if query == VERSIONS_QUERY => Self::ReportVersions,
                None if query == OPEN_QUERY => Self::Open(None),
                Some((VERSION_ID_QUERY, version_id)) => Self::Id(version_id),
                Some((OPEN_QUERY, version_id)) => Self::Open(Some(version_id)),
                Some((HANDLE_QUERY, handle_id)) => Self::Handle(handle_id.parse().ok()?),
                _ => return None,
            };
            Some((bucket_name, selector))
        };
        bucket_field
            .split_once('?')
            .and_then(parse_selector)
            .unwrap_or((bucket_field, Self::None))
    }
}

impl Target {
    pub fn selector(&self) -> VersionSelector<'_> {
        match self {
            Self::Object | Self::Bucket => VersionSelector::None,
            Self::Versions => VersionSelector::ReportVersions,
            Self::Version(version_id) => VersionSelector::Id(version_id),
            Self::NewHandle(version_id) => VersionSelector::Open(version_id.as_deref()),
            Self::Handle(handle_id) => VersionSelector::Handle(*handle_id),
        }
    }
}

/// Returns the value of the bucket field for a bucket-level request. An empty `bucket` addresses
/// all buckets.
pub fn encode_bucket_field(bucket: &str) -> String {
    format!("{bucket}{BUCKET_REQUEST_SUFFIX}")
}

/// Returns the bucket name, or `None` if `bucket_field` does not mark a bucket-level request.
pub fn parse_bucket_field(bucket_field: &str) -> Option<&str> {
    bucket_field.strip_suffix(BUCKET_REQUEST_SUFFIX)
}

/// Removes a known suffix from a bucket field, and returns the target that it spells.
pub fn take_target(bucket_field: &mut String) -> Target {
    if let Some(name_len) = parse_bucket_field(bucket_field).map(str::len) {
        bucket_field.truncate(name_len);
        return Target::Bucket;
    }
    let (name, selector) = VersionSelector::split_bucket_field(bucket_field);
    let name_len = name.len();
    let target = match selector {
        VersionSelector::None => Target::Object,
        VersionSelector::ReportVersions => Target::Versions,
        VersionSelector::Id(version_id) => Target::Version(version_id.to_owned()),
        VersionSelector::Open(version_id) => Target::NewHandle(version_id.map(str::to_owned)),
        VersionSelector::Handle(handle_id) => Target::Handle(handle_id),
    };
    bucket_field.truncate(name_len);
    target
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BucketName;

    #[test]
    fn selector_round_trips() {
        for selector in [
            VersionSelector::None,
            VersionSelector::ReportVersions,
            VersionSelector::Id("null"),
            VersionSelector::Id(""),
            VersionSelector::Open(None),
            VersionSelector::Open(Some("null")),
            VersionSelector::Handle(u64::MAX),
        ] {
            let mut bucket_field = selector.append_to("photos");
            assert_eq!(take_target(&mut bucket_field).selector(), selector);
            assert_eq!(bucket_field, "photos");
        }
        assert_eq!(
            VersionSelector::split_bucket_field("photos?versioning"),
            ("photos?versioning", VersionSelector::None)
        );
    }

    #[test]
    fn suffixed_bucket_name_is_invalid() {
        assert!(BucketName::new(PROBE_BUCKET_NAME).is_err());
        assert_eq!(encode_bucket_field("photos"), "photos?bucket");
        for name in ["photos", ""] {
            assert_eq!(parse_bucket_field(&encode_bucket_field(name)), Some(name));
            assert!(BucketName::new(&encode_bucket_field(name)).is_err());
            assert_eq!(take_target(&mut encode_bucket_field(name)), Target::Bucket);
            assert_eq!(parse_bucket_field(name), None);
        }
    }
}
