//! S3's additional checks on bucket policies. These checks reject resources outside the bucket,
//! unknown actions, and actions that apply to none of the listed resources.

use super::arn::ArnPattern;
use super::error::ParseError;
use super::pattern::Pattern;
use super::statement::{MatchList, Statement};

/// Actions on objects, without `s3:` and in lower case.
const OBJECT_ACTIONS: [&str; 33] = [
    "abortmultipartupload",
    "bypassgovernanceretention",
    "deleteobject",
    "deleteobjecttagging",
    "deleteobjectversion",
    "deleteobjectversiontagging",
    "getobject",
    "getobjectacl",
    "getobjectattributes",
    "getobjectlegalhold",
    "getobjectretention",
    "getobjecttagging",
    "getobjecttorrent",
    "getobjectversion",
    "getobjectversionacl",
    "getobjectversionattributes",
    "getobjectversionforreplication",
    "getobjectversiontagging",
    "getobjectversiontorrent",
    "initiatereplication",
    "listmultipartuploadparts",
    "objectowneroverridetobucketowner",
    "putobject",
    "putobjectacl",
    "putobjectlegalhold",
    "putobjectretention",
    "putobjecttagging",
    "putobjectversionacl",
    "putobjectversiontagging",
    "replicatedelete",
    "replicateobject",
    "replicatetags",
    "restoreobject",
];

/// Actions on buckets, without `s3:` and in lower case.
const BUCKET_ACTIONS: [&str; 55] = [
    "createbucket",
    "createbucketmetadatatableconfiguration",
    "deletebucket",
    "deletebucketmetadatatableconfiguration",
    "deletebucketpolicy",
    "deletebucketwebsite",
    "getaccelerateconfiguration",
    "getanalyticsconfiguration",
    "getbucketacl",
    "getbucketcors",
    "getbucketlocation",
    "getbucketlogging",
    "getbucketmetadatatableconfiguration",
    "getbucketnotification",
    "getbucketobjectlockconfiguration",
    "getbucketownershipcontrols",
    "getbucketpolicy",
    "getbucketpolicystatus",
    "getbucketpublicaccessblock",
    "getbucketrequestpayment",
    "getbuckettagging",
    "getbucketversioning",
    "getbucketwebsite",
    "getencryptionconfiguration",
    "getintelligenttieringconfiguration",
    "getinventoryconfiguration",
    "getlifecycleconfiguration",
    "getmetricsconfiguration",
    "getreplicationconfiguration",
    "listbucket",
    "listbucketmultipartuploads",
    "listbucketversions",
    "listtagsforresource",
    "putaccelerateconfiguration",
    "putanalyticsconfiguration",
    "putbucketacl",
    "putbucketcors",
    "putbucketlogging",
    "putbucketnotification",
    "putbucketobjectlockconfiguration",
    "putbucketownershipcontrols",
    "putbucketpolicy",
    "putbucketpublicaccessblock",
    "putbucketrequestpayment",
    "putbuckettagging",
    "putbucketversioning",
    "putbucketwebsite",
    "putencryptionconfiguration",
    "putintelligenttieringconfiguration",
    "putinventoryconfiguration",
    "putlifecycleconfiguration",
    "putmetricsconfiguration",
    "putreplicationconfiguration",
    "tagresource",
    "untagresource",
];

fn matches_any_s3_action(action_pattern: &Pattern, action_names: &[&str]) -> bool {
    action_names
        .iter()
        .any(|name| action_pattern.matches_action(&format!("s3:{name}")))
}

/// Whether the pattern matches at least one known S3 action.
pub(super) fn matches_known_s3_action(action_pattern: &Pattern) -> bool {
    matches_any_s3_action(action_pattern, &OBJECT_ACTIONS)
        || matches_any_s3_action(action_pattern, &BUCKET_ACTIONS)
        || matches_any_s3_action(action_pattern, &["listallmybuckets"])
}

/// Rejects a statement whose resources or actions do not apply to `bucket_name`.
pub(super) fn check_statement(statement: &Statement, bucket_name: &str) -> Result<(), ParseError> {
    let resource_patterns = statement
        .resources
        .iter()
        .flat_map(|resources| &resources.entries);
    if !resource_patterns
        .clone()
        .all(|arn_pattern| arn_pattern.is_within_bucket(bucket_name))
    {
        return Err(ParseError::new("Policy has invalid resource"));
    }
    let has_non_negated_resources = statement
        .resources
        .as_ref()
        .is_some_and(|resources| !resources.is_negated);
    let (bucket_arns, object_arns): (Vec<&ArnPattern>, Vec<&ArnPattern>) =
        resource_patterns.partition(|arn_pattern| arn_pattern.is_bucket_arn(bucket_name));
    let MatchList {
        entries: action_patterns,
        is_negated,
    } = &statement.actions;
    for action_pattern in action_patterns {
        let is_object_action = matches_any_s3_action(action_pattern, &OBJECT_ACTIONS);
        let is_bucket_action = matches_any_s3_action(action_pattern, &BUCKET_ACTIONS);
        if !is_object_action && !is_bucket_action {
            return Err(ParseError::new("Policy has invalid action"));
        }
        let applies_to_a_resource = is_object_action && !object_arns.is_empty()
            || is_bucket_action && !bucket_arns.is_empty();
        if has_non_negated_resources && !is_negated && !applies_to_a_resource {
            return Err(ParseError::new(
                "Action does not apply to any resource(s) in statement",
            ));
        }
    }
    Ok(())
}
