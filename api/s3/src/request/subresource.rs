//! Rejects query parameters that would be dangerous to ignore.
//!
//! Like S3, the gateway ignores unknown parameters. But the S3 library (s3s) also ignores
//! subresources that it does not know, and routes such a request to the object or bucket itself.
//! For example, a DELETE with the unknown subresource `?annotation` would delete the whole object.

use super::headers::has_rdma_word;
use crate::errors;
use crate::query::Query;
use s3s::S3ErrorCode;

/// All subresources in botocore's model of S3. `gateway/tests/s3_model.py` checks that none is
/// missing.
const SUBRESOURCES: [&str; 42] = [
    "abac",
    "accelerate",
    "acl",
    "analytics",
    "annotation",
    "attributes",
    "cors",
    "default-storage-class",
    "delete",
    "encryption",
    "intelligent-tiering",
    "inventory",
    "legal-hold",
    "lifecycle",
    "location",
    "logging",
    "metadataAnnotationTable",
    "metadataConfiguration",
    "metadataInventoryTable",
    "metadataJournalTable",
    "metadataTable",
    "metrics",
    "notification",
    "object-lock",
    "ownershipControls",
    "part",
    "policy",
    "policyStatus",
    "publicAccessBlock",
    "renameObject",
    "replication",
    "requestPayment",
    "restore",
    "retention",
    "select",
    "session",
    "tagging",
    "torrent",
    "uploads",
    "versioning",
    "versions",
    "website",
];
/// Parameters that are not S3 subresources, but are rejected all the same. Ignoring one would
/// overwrite or delete the object. They are short forms of `tagging`, and other vendors' append and
/// symlink operations.
const DANGEROUS_PARAMETERS: [&str; 4] = ["tag", "tags", "append", "symlink"];

/// Rejects a request whose query names a subresource, if s3s routed it to a plain object or bucket
/// operation. `operation_name` is the operation that s3s chose. For writes, a likely misspelling of
/// a subresource is rejected too.
pub fn reject_unknown_subresource(
    operation_name: &str,
    query: Option<&str>,
) -> Result<(), errors::Rejection> {
    // Parameters that restrict a write to one part, upload or version. If one of them were
    // misspelled and ignored, the write would affect the whole object. `None` means that the
    // operation is a read.
    let narrowing_parameters: Option<&[&str]> = match operation_name {
        "GetObject" | "HeadObject" | "ListObjects" | "ListParts" => None,
        "PutObject" | "CopyObject" => Some(&["partNumber", "uploadId"]),
        "DeleteObject" | "CreateBucket" | "DeleteBucket" => {
            Some(&["partNumber", "uploadId", "versionId"])
        }
        _ => return Ok(()),
    };
    let should_reject = |(name, value): &(&str, &str)| match narrowing_parameters {
        _ if is_rdma_parameter(name) => true,
        // For reads, reject only subresource names without a value. A misrouted read is harmless,
        // and applications add parameters such as `session=17` to URLs.
        None => value.is_empty() && SUBRESOURCES.contains(name),
        Some(_) if *name == "versionId" && operation_name == "DeleteObject" => false,
        Some(narrowing_parameters) => {
            let resembles_subresource =
                |known_name: &&str| names_resemble(name, known_name, value.is_empty());
            SUBRESOURCES.iter().any(resembles_subresource)
                || value.is_empty() && DANGEROUS_PARAMETERS.contains(name)
                || narrowing_parameters
                    .iter()
                    .any(|known_name| names_resemble(name, known_name, true))
        }
    };
    let query = Query::parse(query);
    match query.iter().flat_map(Query::pairs).find(should_reject) {
        Some((name, _)) => {
            let message = format!(
                "The query parameter '{name}' is misspelled, or names a subresource that is not \
                 supported for this request."
            );
            Err(errors::rejection(S3ErrorCode::NotImplemented, message))
        }
        None => Ok(()),
    }
}

/// Whether `name` is a vendor's RDMA parameter. Only `x-amz-*` query parameters are treated as
/// headers. This one must be rejected, or its RDMA descriptor would be silently ignored.
fn is_rdma_parameter(name: &str) -> bool {
    let is_hoisted = name
        .get(..6)
        .is_some_and(|prefix| prefix.eq_ignore_ascii_case("x-amz-"));
    has_rdma_word(name) && !is_hoisted
}

/// Whether two names match, ignoring case and punctuation. With `allow_typos`, the names may
/// differ by one edit, or by two if `known_name` has at least seven characters.
fn names_resemble(name: &str, known_name: &str, allow_typos: bool) -> bool {
    if name.len().abs_diff(known_name.len()) > 4 {
        return false;
    }
    let normalize_name = |text: &str| -> Vec<u8> {
        text.bytes()
            .filter(u8::is_ascii_alphanumeric)
            .map(|byte| byte.to_ascii_lowercase())
            .collect()
    };
    let name = normalize_name(name);
    let known_name = normalize_name(known_name);
    let max_edits = if allow_typos {
        1 + usize::from(known_name.len() >= 7)
    } else {
        0
    };
    is_within_edit_distance(&name, &known_name, max_edits)
}

/// Whether at most `max_edits` insertions, deletions, substitutions and transpositions turn `a`
/// into `b`.
fn is_within_edit_distance(a: &[u8], b: &[u8], max_edits: usize) -> bool {
    match (a, b) {
        ([], rest) | (rest, []) => rest.len() <= max_edits,
        ([x, a @ ..], [y, b @ ..]) if x == y => is_within_edit_distance(a, b, max_edits),
        _ if max_edits == 0 => false,
        ([w, x, a @ ..], [y, z, b @ ..])
            if (w, x) == (z, y) && is_within_edit_distance(a, b, max_edits - 1) =>
        {
            true
        }
        ([_, a_rest @ ..], [_, b_rest @ ..]) => [(a_rest, b), (a, b_rest), (a_rest, b_rest)]
            .iter()
            .any(|(a, b)| is_within_edit_distance(a, b, max_edits - 1)),
    }
}
