//! Conditional requests (RFC 9110, section 13, as S3 applies them).

use tenfour_types::{ETag, Manifest};

/// The value of an `If-Match` or `If-None-Match` header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ETagMatch {
    /// `*`
    Any,
    /// Matches any of these ETags. Malformed ETags in the header are left out, because they can
    /// never match.
    OneOf(Vec<ETag>),
}

impl ETagMatch {
    fn matches(&self, etag: ETag) -> bool {
        match self {
            Self::Any => true,
            Self::OneOf(etags) => etags.contains(&etag),
        }
    }
}

/// Parses an unquoted ETag: 32 hexadecimal digits. The ETag of a multipart object also has the
/// suffix `-N`, where N is the part count without leading zeros.
pub fn parse_etag(text: &str) -> Option<ETag> {
    let parse_part_count = |count_text: &str| {
        count_text
            .parse()
            .ok()
            .filter(|_| !count_text.starts_with(['0', '+']))
    };
    let (md5_hex, part_count) = match text.split_once('-') {
        Some((md5_hex, count_text)) => (md5_hex, Some(parse_part_count(count_text)?)),
        None => (text, None),
    };
    let mut md5 = [0; 16];
    hex::decode_to_slice(md5_hex, &mut md5).ok()?;
    Some(ETag {
        md5,
        parts: part_count,
    })
}

/// The preconditions of a read.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReadConditions {
    /// `If-Match`
    pub if_match: Option<ETagMatch>,
    /// `If-None-Match`
    pub if_none_match: Option<ETagMatch>,
    /// `If-Modified-Since`, in seconds since the Unix epoch.
    pub modified_since_s: Option<i64>,
    /// `If-Unmodified-Since`, in seconds since the Unix epoch.
    pub unmodified_since_s: Option<i64>,
}

/// The value of an `If-Range` header. If it does not match the object, the whole object is returned
/// instead of the requested range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IfRange {
    ETag(ETag),
    /// The exact modification time, in seconds since the Unix epoch.
    Date(i64),
    /// A value that can match no object, such as a malformed ETag.
    NeverMatches,
}

impl IfRange {
    pub fn matches(&self, manifest: &Manifest) -> bool {
        match self {
            Self::ETag(etag) => *etag == manifest.etag,
            Self::Date(seconds) => {
                u64::try_from(*seconds).is_ok_and(|date_s| date_s == manifest.modified_ms / 1000)
            }
            Self::NeverMatches => false,
        }
    }
}

/// The result of evaluating preconditions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PreconditionOutcome {
    Satisfied,
    /// 412 Precondition Failed.
    Failed,
    /// 304 Not Modified.
    NotModified,
}

impl ReadConditions {
    pub fn evaluate(&self, manifest: &Manifest) -> PreconditionOutcome {
        let modified_s = i64::try_from(manifest.modified_ms / 1000).unwrap_or(i64::MAX);
        let if_match_result = self
            .if_match
            .as_ref()
            .map(|condition| condition.matches(manifest.etag));
        let if_none_match_result = self
            .if_none_match
            .as_ref()
            .map(|condition| condition.matches(manifest.etag));
        let is_modified_after = |time_s: Option<i64>| time_s.map(|time_s| modified_s > time_s);
        match (if_match_result, is_modified_after(self.unmodified_since_s)) {
            (Some(false), _) | (None, Some(true)) => return PreconditionOutcome::Failed,
            _ => {}
        }
        match (
            if_none_match_result,
            is_modified_after(self.modified_since_s),
        ) {
            (Some(true), _) | (None, Some(false)) => PreconditionOutcome::NotModified,
            _ => PreconditionOutcome::Satisfied,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_types::{Body, CommandId, Headers, LeaseId};

    fn test_manifest() -> Manifest {
        Manifest {
            version: CommandId {
                lease: LeaseId(1),
                sequence: 1,
            },
            size: 10,
            etag: ETag {
                md5: [1; 16],
                parts: None,
            },
            modified_ms: 1_000_900,
            checksums: Vec::new(),
            headers: Headers::default(),
            body: Body::Omitted,
        }
    }

    fn evaluate_conditions(
        if_match_result: Option<bool>,
        unmodified_since_s: Option<i64>,
        if_none_match_result: Option<bool>,
        modified_since_s: Option<i64>,
    ) -> PreconditionOutcome {
        let etag_condition = |is_match: bool| {
            ETagMatch::OneOf(vec![ETag {
                md5: [if is_match { 1 } else { 2 }; 16],
                parts: None,
            }])
        };
        ReadConditions {
            if_match: if_match_result.map(etag_condition),
            if_none_match: if_none_match_result.map(etag_condition),
            modified_since_s,
            unmodified_since_s,
        }
        .evaluate(&test_manifest())
    }

    #[test]
    fn conditions_follow_s3_precedence() {
        use PreconditionOutcome::{Failed, NotModified, Satisfied};
        assert_eq!(evaluate_conditions(None, None, None, None), Satisfied);
        assert_eq!(evaluate_conditions(Some(true), None, None, None), Satisfied);
        assert_eq!(evaluate_conditions(Some(false), None, None, None), Failed);
        assert_eq!(evaluate_conditions(None, Some(999), None, None), Failed);
        assert_eq!(evaluate_conditions(None, Some(1000), None, None), Satisfied);
        // A satisfied If-Match overrides a failed If-Unmodified-Since.
        assert_eq!(
            evaluate_conditions(Some(true), Some(999), None, None),
            Satisfied
        );
        assert_eq!(
            evaluate_conditions(None, None, Some(true), None),
            NotModified
        );
        assert_eq!(
            evaluate_conditions(None, None, Some(false), None),
            Satisfied
        );
        assert_eq!(
            evaluate_conditions(None, None, None, Some(1000)),
            NotModified
        );
        assert_eq!(evaluate_conditions(None, None, None, Some(999)), Satisfied);
        // If-None-Match overrides If-Modified-Since, whether it is satisfied or not.
        assert_eq!(
            evaluate_conditions(None, None, Some(false), Some(1000)),
            Satisfied
        );
        assert_eq!(
            evaluate_conditions(None, None, Some(true), Some(999)),
            NotModified
        );
        assert_eq!(
            evaluate_conditions(Some(false), None, Some(true), None),
            Failed
        );
        assert_eq!(
            ReadConditions {
                if_none_match: Some(ETagMatch::Any),
                ..ReadConditions::default()
            }
            .evaluate(&test_manifest()),
            NotModified
        );
        assert_eq!(
            ReadConditions {
                if_match: Some(ETagMatch::OneOf(Vec::new())),
                ..ReadConditions::default()
            }
            .evaluate(&test_manifest()),
            Failed
        );
    }

    #[test]
    fn etags_are_parsed() {
        let md5_hex = "ab".repeat(16);
        assert_eq!(
            parse_etag(&md5_hex),
            Some(ETag {
                md5: [0xab; 16],
                parts: None
            })
        );
        assert_eq!(
            parse_etag(&format!("{md5_hex}-12")),
            Some(ETag {
                md5: [0xab; 16],
                parts: Some(12)
            })
        );
        let etags_with_invalid_suffix =
            ["-", "-0", "-01", "-+1", "x"].map(|suffix| format!("{md5_hex}{suffix}"));
        for invalid_etag in ["", "ab", "zz"]
            .into_iter()
            .chain(etags_with_invalid_suffix.iter().map(String::as_str))
        {
            assert_eq!(parse_etag(invalid_etag), None, "{invalid_etag}");
        }
    }
}
