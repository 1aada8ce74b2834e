//! Maps S3 operations to IAM actions, following AWS's table "Actions, resources, and condition keys
//! for Amazon S3". An operation that is not listed here is allowed only for the bucket owner and
//! root.

use crate::attributes::{LEGAL_HOLD_HEADER, LOCK_MODE_HEADER, RETAIN_UNTIL_HEADER, TAGGING_HEADER};

/// The IAM actions that an S3 operation requires. The requester needs permission for all of them.
pub type RequiredActions = &'static [&'static str];

/// Allows writing objects, including copies and multipart uploads.
pub const PUT_OBJECT: &str = "s3:PutObject";
/// Allows reading objects. Also required for conditional writes that compare the object's ETag.
pub const GET_OBJECT: &str = "s3:GetObject";
/// Allows listing objects, and thereby learning whether a key exists.
pub const LIST_BUCKET: &str = "s3:ListBucket";
/// Allows listing object versions, and thereby learning whether a version exists.
pub const LIST_VERSIONS: &str = "s3:ListBucketVersions";
/// Allows removing or shortening an Object Lock retention period in governance mode.
pub const BYPASS_GOVERNANCE: &str = "s3:BypassGovernanceRetention";

/// Returns the actions that an operation requires, or `None` if this module does not list the
/// operation.
pub fn for_operation(operation_name: &str, has_version_id: bool) -> Option<RequiredActions> {
    let version_actions = if has_version_id {
        for_operation_with_version_id(operation_name)
    } else {
        None
    };
    version_actions
        .or_else(|| for_object_operation(operation_name))
        .or_else(|| for_bucket_operation(operation_name))
}

fn for_operation_with_version_id(operation_name: &str) -> Option<RequiredActions> {
    Some(match operation_name {
        "GetObject" | "HeadObject" => &["s3:GetObjectVersion"],
        "GetObjectAttributes" => &["s3:GetObjectVersion", "s3:GetObjectVersionAttributes"],
        "GetObjectAcl" => &["s3:GetObjectVersionAcl"],
        "GetObjectTagging" => &["s3:GetObjectVersionTagging"],
        "PutObjectAcl" => &["s3:PutObjectVersionAcl"],
        "PutObjectTagging" => &["s3:PutObjectVersionTagging"],
        "DeleteObject" => &["s3:DeleteObjectVersion"],
        "DeleteObjectTagging" => &["s3:DeleteObjectVersionTagging"],
        _ => return None,
    })
}

fn for_object_operation(operation_name: &str) -> Option<RequiredActions> {
    Some(match operation_name {
        "GetObject" | "HeadObject" => &["s3:GetObject"],
        "GetObjectAttributes" => &["s3:GetObject", "s3:GetObjectAttributes"],
        "GetObjectAcl" => &["s3:GetObjectAcl"],
        "GetObjectTagging" => &["s3:GetObjectTagging"],
        "GetObjectRetention" => &["s3:GetObjectRetention"],
        "GetObjectLegalHold" => &["s3:GetObjectLegalHold"],
        "PutObject"
        | "PostObject"
        | "CopyObject"
        | "CreateMultipartUpload"
        | "UploadPart"
        | "UploadPartCopy"
        | "CompleteMultipartUpload" => &[PUT_OBJECT],
        "PutObjectAcl" => &["s3:PutObjectAcl"],
        "PutObjectTagging" => &["s3:PutObjectTagging"],
        "PutObjectRetention" => &["s3:PutObjectRetention"],
        "PutObjectLegalHold" => &["s3:PutObjectLegalHold"],
        "DeleteObject" => &["s3:DeleteObject"],
        "DeleteObjectTagging" => &["s3:DeleteObjectTagging"],
        "AbortMultipartUpload" => &["s3:AbortMultipartUpload"],
        "ListParts" => &["s3:ListMultipartUploadParts"],
        _ => return None,
    })
}

fn for_bucket_operation(operation_name: &str) -> Option<RequiredActions> {
    Some(match operation_name {
        "CreateBucket" => &["s3:CreateBucket"],
        "DeleteBucket" => &["s3:DeleteBucket"],
        "HeadBucket" | "ListObjects" | "ListObjectsV2" => &[LIST_BUCKET],
        "ListObjectVersions" => &[LIST_VERSIONS],
        "ListMultipartUploads" => &["s3:ListBucketMultipartUploads"],
        "GetBucketLocation" => &["s3:GetBucketLocation"],
        "GetBucketPolicy" => &["s3:GetBucketPolicy"],
        "GetBucketPolicyStatus" => &["s3:GetBucketPolicyStatus"],
        "PutBucketPolicy" => &["s3:PutBucketPolicy"],
        "DeleteBucketPolicy" => &["s3:DeleteBucketPolicy"],
        "GetPublicAccessBlock" => &["s3:GetBucketPublicAccessBlock"],
        "PutPublicAccessBlock" | "DeletePublicAccessBlock" => &["s3:PutBucketPublicAccessBlock"],
        "GetBucketOwnershipControls" => &["s3:GetBucketOwnershipControls"],
        "PutBucketOwnershipControls" | "DeleteBucketOwnershipControls" => {
            &["s3:PutBucketOwnershipControls"]
        }
        "GetBucketAcl" => &["s3:GetBucketAcl"],
        "PutBucketAcl" => &["s3:PutBucketAcl"],
        "GetBucketCors" => &["s3:GetBucketCORS"],
        "PutBucketCors" | "DeleteBucketCors" => &["s3:PutBucketCORS"],
        "GetBucketVersioning" => &["s3:GetBucketVersioning"],
        "PutBucketVersioning" => &["s3:PutBucketVersioning"],
        "GetObjectLockConfiguration" => &["s3:GetBucketObjectLockConfiguration"],
        "PutObjectLockConfiguration" => &["s3:PutBucketObjectLockConfiguration"],
        "GetBucketTagging" => &["s3:GetBucketTagging"],
        "PutBucketTagging" | "DeleteBucketTagging" => &["s3:PutBucketTagging"],
        "GetBucketLogging" => &["s3:GetBucketLogging"],
        "PutBucketLogging" => &["s3:PutBucketLogging"],
        "GetBucketNotificationConfiguration" => &["s3:GetBucketNotification"],
        "PutBucketNotificationConfiguration" => &["s3:PutBucketNotification"],
        "GetBucketRequestPayment" => &["s3:GetBucketRequestPayment"],
        "PutBucketRequestPayment" => &["s3:PutBucketRequestPayment"],
        "GetBucketWebsite" => &["s3:GetBucketWebsite"],
        "PutBucketWebsite" => &["s3:PutBucketWebsite"],
        "DeleteBucketWebsite" => &["s3:DeleteBucketWebsite"],
        _ => return for_configuration_operation(operation_name),
    })
}

/// Returns the actions for operations on bucket configurations, such as lifecycle and encryption.
/// These action names omit the word "Bucket".
fn for_configuration_operation(operation_name: &str) -> Option<RequiredActions> {
    Some(match operation_name {
        "GetBucketLifecycleConfiguration" => &["s3:GetLifecycleConfiguration"],
        "PutBucketLifecycleConfiguration" | "DeleteBucketLifecycle" => {
            &["s3:PutLifecycleConfiguration"]
        }
        "GetBucketAccelerateConfiguration" => &["s3:GetAccelerateConfiguration"],
        "PutBucketAccelerateConfiguration" => &["s3:PutAccelerateConfiguration"],
        "GetBucketEncryption" => &["s3:GetEncryptionConfiguration"],
        "PutBucketEncryption" | "DeleteBucketEncryption" => &["s3:PutEncryptionConfiguration"],
        "GetBucketReplication" => &["s3:GetReplicationConfiguration"],
        "PutBucketReplication" | "DeleteBucketReplication" => &["s3:PutReplicationConfiguration"],
        "GetBucketAnalyticsConfiguration" | "ListBucketAnalyticsConfigurations" => {
            &["s3:GetAnalyticsConfiguration"]
        }
        "PutBucketAnalyticsConfiguration" | "DeleteBucketAnalyticsConfiguration" => {
            &["s3:PutAnalyticsConfiguration"]
        }
        "GetBucketInventoryConfiguration" | "ListBucketInventoryConfigurations" => {
            &["s3:GetInventoryConfiguration"]
        }
        "PutBucketInventoryConfiguration" | "DeleteBucketInventoryConfiguration" => {
            &["s3:PutInventoryConfiguration"]
        }
        "GetBucketMetricsConfiguration" | "ListBucketMetricsConfigurations" => {
            &["s3:GetMetricsConfiguration"]
        }
        "PutBucketMetricsConfiguration" | "DeleteBucketMetricsConfiguration" => {
            &["s3:PutMetricsConfiguration"]
        }
        "GetBucketIntelligentTieringConfiguration"
        | "ListBucketIntelligentTieringConfigurations" => {
            &["s3:GetIntelligentTieringConfiguration"]
        }
        "PutBucketIntelligentTieringConfiguration"
        | "DeleteBucketIntelligentTieringConfiguration" => {
            &["s3:PutIntelligentTieringConfiguration"]
        }
        _ => return None,
    })
}

/// Whether authorization must wait until the request body or the copy source has been read, because
/// policy conditions may depend on that data.
pub fn is_authorized_after_body(operation_name: &str) -> bool {
    matches!(
        operation_name,
        "PostObject"
            | "CopyObject"
            | "DeleteObjects"
            | "PutObjectTagging"
            | "PutObjectRetention"
            | "PutObjectLegalHold"
    )
}

/// Returns the extra actions required by a PUT whose headers set tags, an object lock or an ACL.
/// `get_header` looks up a header by its lower-case name.
pub fn for_put_headers<T: AsRef<str>>(get_header: impl Fn(&str) -> Option<T>) -> Vec<&'static str> {
    let has_any_header =
        |header_names: &[&str]| header_names.iter().any(|name| get_header(name).is_some());
    // These two canned ACLs grant no additional access.
    let grants_nothing =
        |canned_acl: &str| matches!(canned_acl, "private" | "bucket-owner-full-control");
    let grants_access = get_header("x-amz-acl").is_some_and(|acl| !grants_nothing(acl.as_ref()))
        || has_any_header(&[
            "x-amz-grant-read",
            "x-amz-grant-read-acp",
            "x-amz-grant-write-acp",
            "x-amz-grant-full-control",
        ]);
    [
        (has_any_header(&[TAGGING_HEADER]), "s3:PutObjectTagging"),
        (
            has_any_header(&[LOCK_MODE_HEADER, RETAIN_UNTIL_HEADER]),
            "s3:PutObjectRetention",
        ),
        (
            has_any_header(&[LEGAL_HOLD_HEADER]),
            "s3:PutObjectLegalHold",
        ),
        (grants_access, "s3:PutObjectAcl"),
    ]
    .into_iter()
    .filter_map(|(is_required, action)| is_required.then_some(action))
    .collect()
}

/// Whether the authorization of `action` can depend on the existing object's ACL, or on its tags
/// through the `s3:ExistingObjectTag` condition key.
pub fn may_depend_on_existing_object(action: &str) -> bool {
    let action_matches = |prefix: &str, suffixes: &[&str]| {
        action.strip_prefix(prefix).is_some_and(|suffix| {
            suffixes.contains(&suffix.strip_prefix("Version").unwrap_or(suffix))
        })
    };
    action_matches("s3:GetObject", &["", "Acl", "Attributes", "Tagging"])
        || action_matches("s3:PutObject", &["Acl", "Tagging"])
        || action_matches("s3:DeleteObject", &["Tagging"])
}

/// Whether the operation acts on an existing multipart upload.
pub fn acts_on_existing_upload(operation_name: &str) -> bool {
    matches!(
        operation_name,
        "UploadPart"
            | "UploadPartCopy"
            | "CompleteMultipartUpload"
            | "AbortMultipartUpload"
            | "ListParts"
    )
}

/// Whether the initiator of a multipart upload may perform `action` on that upload without an
/// explicit permission.
pub fn is_allowed_for_initiator(action: &str) -> bool {
    matches!(
        action,
        "s3:AbortMultipartUpload" | "s3:ListMultipartUploadParts"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_map_to_actions() {
        assert_eq!(
            for_operation("GetObject", false),
            Some(&["s3:GetObject"][..])
        );
        assert_eq!(
            for_operation("HeadObject", true),
            Some(&["s3:GetObjectVersion"][..])
        );
        assert_eq!(
            for_operation("GetObjectRetention", true),
            Some(&["s3:GetObjectRetention"][..])
        );
        assert_eq!(
            for_operation("DeleteObject", true),
            Some(&["s3:DeleteObjectVersion"][..])
        );
        assert_eq!(for_operation("SelectObjectContent", false), None);
        assert_eq!(
            for_operation("DeleteObjects", false),
            None,
            "DeleteObjects must have no action of its own, because each key is authorized separately"
        );
    }

    #[test]
    fn put_headers_require_extra_actions() {
        let actions_for = |headers: &[(&str, &'static str)]| {
            for_put_headers(|name| {
                headers
                    .iter()
                    .find(|(header_name, _)| *header_name == name)
                    .map(|(_, value)| *value)
            })
        };
        assert_eq!(
            actions_for(&[("x-amz-acl", "private"), ("content-type", "a/b")]),
            Vec::<&str>::new()
        );
        assert_eq!(
            actions_for(&[("x-amz-acl", "public-read")]),
            ["s3:PutObjectAcl"]
        );
        assert_eq!(
            actions_for(&[(TAGGING_HEADER, "a=b"), (LEGAL_HOLD_HEADER, "ON")]),
            ["s3:PutObjectTagging", "s3:PutObjectLegalHold"]
        );
    }

    #[test]
    fn only_some_actions_depend_on_existing_object() {
        assert!(
            may_depend_on_existing_object("s3:GetObjectVersionTagging")
                && may_depend_on_existing_object("s3:GetObject")
        );
        assert!(
            !may_depend_on_existing_object("s3:PutObject")
                && !may_depend_on_existing_object("s3:GetBucketPolicy")
        );
    }
}
