//! What S3 minds in the policy of a bucket: resources of others, actions that there are not, and such as do not apply to what is named.

use super::arn::Arn;
use super::error::Fault;
use super::pattern::Pattern;
use super::statement::{Among, Statement};

/// Actions on objects, without `s3:` and in lower case.
const OF_OBJECTS: [&str; 33] = [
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

/// Actions on buckets.
const OF_BUCKETS: [&str; 55] = [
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

fn is_any(action: &Pattern, names: &[&str]) -> bool {
    names.iter().any(|name| action.matches_action(&format!("s3:{name}")))
}

/// Whether a pattern matches any action on buckets or objects.
pub(super) fn is_s3_action(action: &Pattern) -> bool {
    is_any(action, &OF_OBJECTS) || is_any(action, &OF_BUCKETS) || is_any(action, &["listallmybuckets"])
}

/// Refuses a statement that is not about this bucket.
pub(super) fn check(statement: &Statement, bucket: &str) -> Result<(), Fault> {
    let resources = statement.resources.iter().flat_map(|resources| &resources.list);
    if !resources.clone().all(|arn| arn.is_of_bucket(bucket)) {
        return Err(Fault::new("Policy has invalid resource"));
    }
    let are_named = statement.resources.as_ref().is_some_and(|resources| !resources.is_negated);
    let (of_bucket, of_objects): (Vec<&Arn>, Vec<&Arn>) = resources.partition(|arn| arn.is_bucket(bucket));
    let Among { list, is_negated } = &statement.actions;
    for action in list {
        let (on_objects, on_buckets) = (is_any(action, &OF_OBJECTS), is_any(action, &OF_BUCKETS));
        if !on_objects && !on_buckets {
            return Err(Fault::new("Policy has invalid action"));
        }
        let applies = on_objects && !of_objects.is_empty() || on_buckets && !of_bucket.is_empty();
        if are_named && !is_negated && !applies {
            return Err(Fault::new("Action does not apply to any resource(s) in statement"));
        }
    }
    Ok(())
}
