//! Lists the IAM condition keys that Amazon defines for S3, and which requests supply each key.
//!
//! Key names are case-insensitive. A name that ends in `/` is a prefix. A policy appends a tag's
//! name to it, as in `aws:PrincipalTag/team`.

/// Keys that can be present in a request for any action.
const GENERAL_KEYS: &[&str] = &[
    "aws:CurrentTime",
    "aws:EpochTime",
    "aws:FederatedProvider",
    "aws:MultiFactorAuthPresent",
    "aws:PrincipalAccount",
    "aws:PrincipalArn",
    "aws:PrincipalIsAWSService",
    "aws:PrincipalServiceName",
    "aws:PrincipalServiceNamesList",
    "aws:PrincipalTag/",
    "aws:PrincipalType",
    "aws:Referer",
    "aws:RequestTag/",
    "aws:RequestedRegion",
    "aws:ResourceAccount",
    "aws:SecureTransport",
    "aws:SourceAccount",
    "aws:SourceArn",
    "aws:SourceIdentity",
    "aws:SourceIp",
    "aws:TagKeys",
    "aws:TokenIssueTime",
    "aws:UserAgent",
    "aws:ViaAWSMCPService",
    "aws:ViaAWSService",
    "aws:userid",
    "aws:username",
    "s3:ResourceAccount",
    "s3:TlsVersion",
    "s3:authType",
    "s3:signatureAge",
    "s3:signatureversion",
    "s3:x-amz-content-sha256",
];

const CREATE_BUCKET_ACTIONS: &[&str] = &["s3:CreateBucket"];
const PUT_OBJECT_ACTIONS: &[&str] = &["s3:PutObject"];
const LIST_ACTIONS: &[&str] = &[
    "s3:ListBucket",
    "s3:ListBucketVersions",
    "s3:ListBucketMultipartUploads",
];
const ACL_ACTIONS: &[&str] = &[
    "s3:CreateBucket",
    "s3:PutBucketAcl",
    "s3:PutObject",
    "s3:PutObjectAcl",
    "s3:PutObjectVersionAcl",
];
const TAGGING_ACTIONS: &[&str] = &[
    "s3:PutObject",
    "s3:PutObjectTagging",
    "s3:PutObjectVersionTagging",
];
const RETENTION_ACTIONS: &[&str] = &["s3:PutObject", "s3:PutObjectRetention"];
const EXISTING_OBJECT_ACTIONS: &[&str] = &[
    "s3:DeleteObjectTagging",
    "s3:DeleteObjectVersionTagging",
    "s3:GetObject",
    "s3:GetObjectAcl",
    "s3:GetObjectAttributes",
    "s3:GetObjectTagging",
    "s3:GetObjectVersion",
    "s3:GetObjectVersionAcl",
    "s3:GetObjectVersionAttributes",
    "s3:GetObjectVersionTagging",
    "s3:PutObjectAcl",
    "s3:PutObjectTagging",
    "s3:PutObjectVersionAcl",
    "s3:PutObjectVersionTagging",
];
const VERSION_ACTIONS: &[&str] = &[
    "s3:DeleteObjectVersion",
    "s3:DeleteObjectVersionTagging",
    "s3:GetObjectLegalHold",
    "s3:GetObjectRetention",
    "s3:GetObjectVersion",
    "s3:GetObjectVersionAcl",
    "s3:GetObjectVersionAttributes",
    "s3:GetObjectVersionTagging",
    "s3:PutObjectLegalHold",
    "s3:PutObjectRetention",
    "s3:PutObjectVersionAcl",
    "s3:PutObjectVersionTagging",
];

/// Keys that are present only in requests for the listed actions.
///
/// Each key comes from a header or parameter that other actions ignore. If the key were set for
/// those actions too, a client could satisfy a condition by sending a header that has no effect.
const ACTION_SPECIFIC_KEYS: &[(&str, &[&str])] = &[
    ("s3:ExistingObjectTag/", EXISTING_OBJECT_ACTIONS),
    ("s3:ObjectCreationOperation", PUT_OBJECT_ACTIONS),
    ("s3:RequestObjectTag/", TAGGING_ACTIONS),
    ("s3:RequestObjectTagKeys", TAGGING_ACTIONS),
    ("s3:VersionId", VERSION_ACTIONS),
    ("s3:delimiter", LIST_ACTIONS),
    (
        "s3:if-match",
        &["s3:PutObject", "s3:DeleteObject", "s3:DeleteObjectVersion"],
    ),
    ("s3:if-none-match", PUT_OBJECT_ACTIONS),
    ("s3:locationconstraint", CREATE_BUCKET_ACTIONS),
    ("s3:max-keys", LIST_ACTIONS),
    (
        "s3:object-lock-legal-hold",
        &["s3:PutObject", "s3:PutObjectLegalHold"],
    ),
    ("s3:object-lock-mode", RETENTION_ACTIONS),
    ("s3:object-lock-remaining-retention-days", RETENTION_ACTIONS),
    ("s3:object-lock-retain-until-date", RETENTION_ACTIONS),
    ("s3:prefix", LIST_ACTIONS),
    ("s3:x-amz-acl", ACL_ACTIONS),
    ("s3:x-amz-copy-source", PUT_OBJECT_ACTIONS),
    ("s3:x-amz-grant-full-control", ACL_ACTIONS),
    ("s3:x-amz-grant-read", ACL_ACTIONS),
    ("s3:x-amz-grant-read-acp", ACL_ACTIONS),
    ("s3:x-amz-grant-write", ACL_ACTIONS),
    ("s3:x-amz-grant-write-acp", ACL_ACTIONS),
    ("s3:x-amz-metadata-directive", PUT_OBJECT_ACTIONS),
    ("s3:x-amz-object-ownership", CREATE_BUCKET_ACTIONS),
    ("s3:x-amz-server-side-encryption", PUT_OBJECT_ACTIONS),
    (
        "s3:x-amz-server-side-encryption-aws-kms-key-id",
        PUT_OBJECT_ACTIONS,
    ),
    (
        "s3:x-amz-server-side-encryption-customer-algorithm",
        &["s3:PutObject", "s3:GetObject", "s3:GetObjectVersion"],
    ),
    ("s3:x-amz-storage-class", PUT_OBJECT_ACTIONS),
    ("s3:x-amz-website-redirect-location", PUT_OBJECT_ACTIONS),
    // tenfour's own. Every write other than an append rejects the header.
    ("s3:x-amz-write-offset-bytes", PUT_OBJECT_ACTIONS),
];

/// Maps a request's main action to the additional actions that the request may need permission for.
/// For example, a PutObject with tags also needs `s3:PutObjectTagging`. The additional actions are
/// authorized with the main action's condition keys.
const DEPENDENT_ACTIONS: &[(&str, &[&str])] = &[
    (
        "s3:PutObject",
        &[
            "s3:BypassGovernanceRetention",
            "s3:PutObjectAcl",
            "s3:PutObjectLegalHold",
            "s3:PutObjectRetention",
            "s3:PutObjectTagging",
            "s3:PutObjectVersionAcl",
        ],
    ),
    (
        "s3:GetObject",
        &[
            "s3:GetObjectAttributes",
            "s3:GetObjectLegalHold",
            "s3:GetObjectRetention",
        ],
    ),
    ("s3:DeleteObjectVersion", &["s3:BypassGovernanceRetention"]),
    (
        "s3:CreateBucket",
        &[
            "s3:PutBucketAcl",
            "s3:PutBucketObjectLockConfiguration",
            "s3:PutBucketOwnershipControls",
            "s3:PutBucketVersioning",
            "s3:TagResource",
        ],
    ),
];

/// Keys of AWS features that tenfour does not have: organizations, VPCs, MFA, other services,
/// access points, batch jobs and annotations. No request supplies these keys. That matches what AWS
/// does for requests that do not use the feature.
const UNSUPPORTED_FEATURE_KEYS: &[&str] = &[
    "aws:AssumedRoot",
    "aws:CalledVia",
    "aws:CalledViaAWSMCP",
    "aws:CalledViaFirst",
    "aws:CalledViaLast",
    "aws:ChatbotSourceArn",
    "aws:Ec2InstanceSourcePrivateIPv4",
    "aws:Ec2InstanceSourceVpc",
    "aws:IsMcpServiceAction",
    "aws:MultiFactorAuthAge",
    "aws:PrincipalOrgID",
    "aws:PrincipalOrgPaths",
    "aws:ResourceOrgID",
    "aws:ResourceOrgPaths",
    "aws:SourceOrgID",
    "aws:SourceOrgPaths",
    "aws:SourceOwner",
    "aws:SourceVpc",
    "aws:SourceVpcArn",
    "aws:SourceVpce",
    "aws:VpcSourceIp",
    "aws:VpceAccount",
    "aws:VpceOrgID",
    "aws:VpceOrgPaths",
    "ec2:RoleDelivery",
    "ec2:SourceInstanceArn",
    "glue:CredentialIssuingService",
    "glue:RoleAssumedBy",
    "identitystore:UserId",
    "lambda:SourceFunctionArn",
    "s3:AccessGrantScope",
    "s3:AccessGrantsInstanceArn",
    "s3:AccessGrantsLocationScope",
    "s3:AccessPointNetworkOrigin",
    "s3:AccessPointTag/",
    "s3:DataAccessPointAccount",
    "s3:DataAccessPointArn",
    "s3:ExistingJobOperation",
    "s3:ExistingJobPriority",
    "s3:InventoryAccessibleOptionalFields",
    "s3:JobSuspendedCause",
    "s3:RequestJobOperation",
    "s3:RequestJobPriority",
    "s3:annotation-prefix",
    "s3:deliverySourceArn",
    "s3:destinationRegion",
    "s3:isReplicationPauseRequest",
    "s3:logType",
    "s3:max-annotation-results",
    "s3:object-lock-event-hold",
    "s3:object-lock-event-hold-duration-days",
    "s3:resourceArnBeingAuthorized",
    "s3:x-amz-bucket-namespace",
    "s3:x-amz-object-annotation-directive",
    "s3:x-amz-object-if-match",
    "ssm:SourceInstanceArn",
];

/// Keys that refer to a bucket's tags. AWS supplies them only for buckets with attribute-based
/// access control, which tenfour does not support.
const BUCKET_TAG_KEYS: &[&str] = &["aws:ResourceTag/", "s3:BucketTag/"];

/// Claims of a web identity (OIDC) token that become condition keys, named `ISSUER:CLAIM`. A client
/// exchanges the token for session credentials, and every request of that session supplies these
/// keys.
pub const SESSION_CLAIMS: [&str; 4] = ["sub", "aud", "oaud", "amr"];

/// Condition key prefixes (the part before the colon) that belong to AWS services. A key with any
/// other prefix is treated as an identity provider's key.
const SERVICE_PREFIXES: [&str; 5] = ["aws", "s3", "iam", "sts", "kms"];

/// Describes which S3 requests supply a condition key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyAvailability {
    /// Any request may supply the key.
    AnyAction,
    /// Only requests for these actions may supply the key.
    OnlyActions(&'static [&'static str]),
    /// No request supplies the key, because it belongs to an AWS feature that tenfour lacks.
    UnsupportedFeature,
    /// The key refers to a bucket tag. Bucket tags are not visible to policies.
    BucketTag,
}

fn key_matches(known_key: &str, key: &str) -> bool {
    if known_key.ends_with('/') {
        key.len() > known_key.len()
            && key
                .get(..known_key.len())
                .is_some_and(|prefix| prefix.eq_ignore_ascii_case(known_key))
    } else {
        key.eq_ignore_ascii_case(known_key)
    }
}

fn actions_for_key(key: &str) -> Option<&'static [&'static str]> {
    ACTION_SPECIFIC_KEYS
        .iter()
        .find(|(known_key, _)| key_matches(known_key, key))
        .map(|(_, actions)| *actions)
}

/// Whether a key belongs to an identity provider rather than to a service.
pub(crate) fn is_identity_provider_key(key: &str) -> bool {
    key.split_once(':').is_some_and(|(prefix, _)| {
        !SERVICE_PREFIXES
            .iter()
            .any(|service_prefix| service_prefix.eq_ignore_ascii_case(prefix))
    })
}

/// Returns which requests supply the key, or `None` if it is not an S3 condition key.
pub fn availability_of_key(key: &str) -> Option<KeyAvailability> {
    let is_listed_in = |known_keys: &[&str]| {
        known_keys
            .iter()
            .any(|known_key| key_matches(known_key, key))
    };
    let is_session_claim = key.rsplit_once(':').is_some_and(|(_, claim)| {
        is_identity_provider_key(key)
            && SESSION_CLAIMS
                .iter()
                .any(|session_claim| session_claim.eq_ignore_ascii_case(claim))
    });
    if is_session_claim || is_listed_in(GENERAL_KEYS) {
        Some(KeyAvailability::AnyAction)
    } else if is_listed_in(UNSUPPORTED_FEATURE_KEYS) {
        Some(KeyAvailability::UnsupportedFeature)
    } else if is_listed_in(BUCKET_TAG_KEYS) {
        Some(KeyAvailability::BucketTag)
    } else {
        actions_for_key(key).map(KeyAvailability::OnlyActions)
    }
}

/// Whether `key` may be set in a request whose main action is `action`. Always true for keys that
/// are not in `ACTION_SPECIFIC_KEYS`.
pub fn applies_to_action(key: &str, action: &str) -> bool {
    actions_for_key(key).is_none_or(|actions| {
        actions
            .iter()
            .any(|supported_action| supported_action.eq_ignore_ascii_case(action))
    })
}

/// Returns the given actions, followed by the additional actions that `DEPENDENT_ACTIONS` lists for
/// them.
pub fn with_dependent_actions(
    main_actions: &'static [&'static str],
) -> impl Iterator<Item = &'static str> {
    let dependencies = DEPENDENT_ACTIONS
        .iter()
        .filter(move |(main_action, _)| main_actions.contains(main_action));
    main_actions
        .iter()
        .chain(dependencies.flat_map(|(_, dependent_actions)| *dependent_actions))
        .copied()
}

/// Converts a key to the form used in parsed policies. Lower-cases the key, and removes a trailing
/// slash from an identity provider's name. For example, `id.example/:sub` becomes `id.example:sub`.
pub(crate) fn normalize_key(key: &str) -> Box<str> {
    let key = key.to_lowercase();
    if is_identity_provider_key(&key) {
        key.replacen("/:", ":", 1)
    } else {
        key
    }
    .into()
}
