//! What a request asks of versions. It stands behind the bucket's name, as in a URL: `photos?versions`, `photos?versionId=…`.
//!
//! No bucket has such a name. So a gateway that knows no versions refuses the request with `InvalidBucketName`, and the connection goes on.

const VERSIONS_QUERY: &str = "versions";
const VERSION_ID_QUERY: &str = "versionId=";

/// What a request asks of versions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum VersionSelector<'a> {
    /// Nothing: it is of the current object.
    #[default]
    None,
    /// The same, and the answer to a change says which version it made; a listing has all of them.
    Report,
    /// It is of this version.
    Id(&'a str),
}

impl<'a> VersionSelector<'a> {
    /// The bucket of a request that asks so.
    pub fn append_to(self, bucket: &str) -> String {
        match self {
            Self::None => bucket.to_owned(),
            Self::Report => format!("{bucket}?{VERSIONS_QUERY}"),
            Self::Id(id) => format!("{bucket}?{VERSION_ID_QUERY}{id}"),
        }
    }

    /// The bucket's name alone, and what is asked. Other words behind a name stay with it, and make it one that no bucket has.
    pub fn split(bucket: &'a str) -> (&'a str, Self) {
        let query = |(name, query): (&'a str, &'a str)| match query.strip_prefix(VERSION_ID_QUERY) {
            Some(id) => Some((name, Self::Id(id))),
            None => (query == VERSIONS_QUERY).then_some((name, Self::Report)),
        };
        bucket.split_once('?').and_then(query).unwrap_or((bucket, Self::None))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selector_round_trips() {
        for versions in [
            VersionSelector::None,
            VersionSelector::Report,
            VersionSelector::Id("null"),
            VersionSelector::Id(""),
        ] {
            assert_eq!(VersionSelector::split(&versions.append_to("photos")), ("photos", versions));
        }
        assert_eq!(VersionSelector::split("photos?versioning"), ("photos?versioning", VersionSelector::None));
    }
}
