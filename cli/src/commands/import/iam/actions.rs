//! Maps MinIO's policy actions to the actions that govern the same requests in tenfour.
//!
//! In tenfour, each request requires the same action as in AWS. MinIO uses the same action names,
//! but applies some of them to additional requests. For example, its `s3:GetObject` also covers
//! noncurrent versions, for which AWS requires `s3:GetObjectVersion`.

use std::collections::BTreeSet;

pub(super) const S3_WILDCARD: &str = "s3:*";

/// The actions that replace `s3:*` in an `Allow` statement. It must be replaced because in tenfour
/// it would also allow operations that MinIO does not have, such as setting public ACLs. The list
/// uses wildcards, so that policies with many statements stay within the size limit.
pub(super) const S3_WILDCARD_REPLACEMENT: [&str; 22] = [
    "s3:AbortMultipartUpload",
    "s3:BypassGovernanceRetention",
    "s3:CreateBucket",
    "s3:Delete*",
    "s3:Get*",
    "s3:List*",
    "s3:PutBucketCors",
    "s3:PutBucketNotification",
    "s3:PutBucketObjectLockConfiguration",
    "s3:PutBucketPolicy",
    "s3:PutBucketTagging",
    "s3:PutBucketVersioning",
    "s3:PutEncryptionConfiguration",
    "s3:PutLifecycleConfiguration",
    "s3:PutObject",
    "s3:PutObjectLegalHold",
    "s3:PutObjectRetention",
    "s3:PutObjectTagging",
    "s3:PutObjectVersionTagging",
    "s3:PutReplicationConfiguration",
    "s3:Replicate*",
    "s3:RestoreObject",
];

/// MinIO's actions on objects.
const OBJECT_ACTIONS: &[&str] = &[
    "s3:AbortMultipartUpload",
    "s3:BypassGovernanceRetention",
    "s3:DeleteObject",
    "s3:DeleteObjectTagging",
    "s3:DeleteObjectVersion",
    "s3:DeleteObjectVersionTagging",
    "s3:GetObject",
    "s3:GetObjectAttributes",
    "s3:GetObjectLegalHold",
    "s3:GetObjectRetention",
    "s3:GetObjectTagging",
    "s3:GetObjectVersion",
    "s3:GetObjectVersionAttributes",
    "s3:GetObjectVersionForReplication",
    "s3:GetObjectVersionTagging",
    "s3:ListMultipartUploadParts",
    "s3:PutObject",
    "s3:PutObjectLegalHold",
    "s3:PutObjectRetention",
    "s3:PutObjectTagging",
    "s3:PutObjectVersionTagging",
    "s3:ReplicateDelete",
    "s3:ReplicateObject",
    "s3:ReplicateTags",
    "s3:RestoreObject",
];

/// MinIO's actions on buckets, excluding those for MinIO's own extensions to the S3 API.
const BUCKET_ACTIONS: &[&str] = &[
    "s3:CreateBucket",
    "s3:DeleteBucket",
    "s3:DeleteBucketCors",
    "s3:DeleteBucketPolicy",
    "s3:GetBucketCors",
    "s3:GetBucketLocation",
    "s3:GetBucketNotification",
    "s3:GetBucketObjectLockConfiguration",
    "s3:GetBucketPolicy",
    "s3:GetBucketPolicyStatus",
    "s3:GetBucketTagging",
    "s3:GetBucketVersioning",
    "s3:GetEncryptionConfiguration",
    "s3:GetLifecycleConfiguration",
    "s3:GetReplicationConfiguration",
    "s3:HeadBucket",
    "s3:ListAllMyBuckets",
    "s3:ListBucket",
    "s3:ListBucketMultipartUploads",
    "s3:ListBucketVersions",
    "s3:PutBucketCors",
    "s3:PutBucketNotification",
    "s3:PutBucketObjectLockConfiguration",
    "s3:PutBucketPolicy",
    "s3:PutBucketTagging",
    "s3:PutBucketVersioning",
    "s3:PutEncryptionConfiguration",
    "s3:PutLifecycleConfiguration",
    "s3:PutReplicationConfiguration",
];

/// Actions that have no effect in MinIO, but would grant access in tenfour. They are left out of
/// translated `Allow` statements, unless another action implies them.
const ACTIONS_IGNORED_BY_MINIO: &[&str] = &[
    "s3:DeleteBucketCors",
    "s3:DeleteObjectVersion",
    "s3:DeleteObjectVersionTagging",
    "s3:GetObjectVersion",
    "s3:GetObjectVersionTagging",
    "s3:HeadBucket",
    "s3:PutObjectVersionTagging",
];

/// Pairs of `(action, implied action)`. If a MinIO statement allows or denies the first action, the
/// translated statement must do the same for the second.
const IMPLIED_ACTIONS: &[(&str, &str)] = &[
    ("s3:DeleteObject", "s3:DeleteObjectVersion"),
    ("s3:DeleteObjectTagging", "s3:DeleteObjectVersionTagging"),
    ("s3:GetBucketPolicy", "s3:GetBucketAcl"),
    ("s3:GetObject", "s3:GetObjectVersion"),
    ("s3:GetObjectTagging", "s3:GetObjectVersionTagging"),
    ("s3:ListBucket", "s3:ListBucketVersions"),
    ("s3:PutObjectTagging", "s3:PutObjectVersionTagging"),
];

/// Pairs of `(action, bypassing action)`. In tenfour, a user could use the second action to get
/// around a `Deny` of the first. So a translated `Deny` of the first must also deny the second.
const DENY_BYPASSING_ACTIONS: &[(&str, &str)] = &[
    ("s3:DeleteBucketCors", "s3:PutBucketCors"),
    ("s3:GetBucketPolicy", "s3:GetObjectAcl"),
    ("s3:GetBucketPolicy", "s3:GetObjectVersionAcl"),
    ("s3:PutBucketPolicy", "s3:PutBucketAcl"),
    ("s3:PutBucketPolicy", "s3:PutBucketOwnershipControls"),
    ("s3:PutBucketPolicy", "s3:PutBucketPublicAccessBlock"),
    ("s3:PutBucketPolicy", "s3:PutObjectAcl"),
    ("s3:PutBucketPolicy", "s3:PutObjectVersionAcl"),
];

pub(super) type ActionSet = BTreeSet<&'static str>;

fn all_minio_actions() -> impl Iterator<Item = &'static str> {
    OBJECT_ACTIONS.iter().chain(BUCKET_ACTIONS).copied()
}

pub(super) fn is_object_action(action: &str) -> bool {
    OBJECT_ACTIONS.contains(&action)
}

/// Returns the MinIO actions that any of the patterns covers.
pub(super) fn actions_matching<'a>(patterns: impl IntoIterator<Item = &'a String>) -> ActionSet {
    let mut actions = ActionSet::new();
    for pattern in patterns {
        actions
            .extend(all_minio_actions().filter(|action| matches_wildcard_pattern(pattern, action)));
        // In MinIO, `s3:GetObjectVersion` implies `s3:GetObject`, but only if the policy names it
        // literally, not through a wildcard.
        if pattern == "s3:GetObjectVersion" {
            actions.insert("s3:GetObject");
        }
    }
    actions
}

pub(super) fn minio_actions_except(actions: &ActionSet) -> ActionSet {
    all_minio_actions()
        .filter(|action| !actions.contains(action))
        .collect()
}

/// Returns the tenfour actions for an `Allow` of these MinIO actions.
pub(super) fn translate_allowed(minio_actions: &ActionSet) -> ActionSet {
    let actions = minio_actions.iter().copied();
    actions
        .filter(|action| !ACTIONS_IGNORED_BY_MINIO.contains(action))
        .chain(actions_implied_by(minio_actions, IMPLIED_ACTIONS))
        .collect()
}

/// Returns the tenfour actions for a `Deny` of these MinIO actions.
pub(super) fn translate_denied(minio_actions: &ActionSet) -> ActionSet {
    let actions = minio_actions.iter().copied();
    actions
        .chain(actions_implied_by(minio_actions, IMPLIED_ACTIONS))
        .chain(actions_implied_by(minio_actions, DENY_BYPASSING_ACTIONS))
        .collect()
}

fn actions_implied_by(
    actions: &ActionSet,
    implications: &'static [(&'static str, &'static str)],
) -> impl Iterator<Item = &'static str> {
    let applicable_implications = implications
        .iter()
        .filter(|(action, _)| actions.contains(action));
    applicable_implications.map(|(_, implied_action)| *implied_action)
}

/// Matches a pattern with the wildcards `*` and `?` against an ASCII name.
pub(super) fn matches_wildcard_pattern(pattern: &str, name: &str) -> bool {
    // `prefix_matches[n]` is true if the part of the pattern processed so far matches the first `n`
    // bytes of `name`.
    let mut prefix_matches = vec![false; name.len() + 1];
    prefix_matches[0] = true;
    for pattern_byte in pattern.bytes() {
        if pattern_byte == b'*' {
            let shortest_match_len = prefix_matches.iter().position(|is_match| *is_match);
            prefix_matches[shortest_match_len.unwrap_or(name.len() + 1)..].fill(true);
        } else {
            for (index, byte) in name.bytes().enumerate().rev() {
                prefix_matches[index + 1] =
                    prefix_matches[index] && (pattern_byte == b'?' || pattern_byte == byte);
            }
            prefix_matches[0] = false;
        }
    }
    prefix_matches[name.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn s3_wildcard_replacement_covers_every_minio_action() {
        let patterns = S3_WILDCARD_REPLACEMENT.map(str::to_owned);
        assert_eq!(
            translate_allowed(&minio_actions_except(&actions_matching(&patterns))),
            ActionSet::new()
        );
    }

    #[test]
    fn wildcards_match_as_in_minio() {
        for pattern in ["*", "s3:*", "s3:Get*t", "s3:?etObject", "s3:GetObject**"] {
            assert!(
                matches_wildcard_pattern(pattern, "s3:GetObject"),
                "{pattern}"
            );
        }
        for pattern in ["", "s3:Get", "s3:getobject", "s3:GetObject?", "admin:*"] {
            assert!(
                !matches_wildcard_pattern(pattern, "s3:GetObject"),
                "{pattern}"
            );
        }
    }
}
