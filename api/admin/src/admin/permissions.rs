//! Admin endpoints that report which buckets the caller may use and which actions it may perform.
//! Any authenticated caller may use these endpoints.

use super::{CLUSTER_ARN, GET_CLUSTER_ACTION, invalid_request, parse_limit};
use crate::call::Call;
use crate::response::ApiError;
use crate::{ApiHandler, caller, iam};
use serde_json::{Value, json};
use std::ops::Bound;
use std::sync::Arc;
use tenfour_access::Identity;
use tenfour_metadata_client::api::cluster::Quota;
use tenfour_metadata_client::api::{Bucket, Config};
use tenfour_ops::requester::{PermissionProbe, iam_directory};
use tenfour_types::{BucketId, BucketName};
use tokio::task::spawn_blocking;

/// Default and maximum number of buckets per page.
const PAGE_SIZE_MAX: usize = 1000;
/// Maximum number of buckets whose policies are evaluated for one page.
const EVALUATED_BUCKETS_MAX: usize = 2000;

/// Cluster-level actions that `allowed_actions` reports. The `whoami` endpoint reports the other
/// cluster-level actions.
const CLUSTER_ACTIONS: [&str; 2] = ["tenfour:ManageQuotas", "tenfour:ManageKeys"];

fn is_cluster_action_allowed(
    call: &Call,
    identity: &Identity,
    config: &Config,
    action: &str,
) -> bool {
    let condition_keys = caller::condition_keys(call, &iam_directory(config), &identity.principal);
    caller::evaluate_identity_policies(identity, action, CLUSTER_ARN, &condition_keys).is_allowed
}

/// Returns the actions that the caller may perform on the bucket named by the `bucket` parameter.
///
/// Without that parameter, returns the IAM and cluster actions that the caller may perform, plus
/// the S3 actions that it may perform on at least one bucket.
pub fn allowed_actions(
    api: &ApiHandler,
    call: &Call,
    identity: &Arc<Identity>,
    config: &Config,
) -> Result<Value, ApiError> {
    let permission_probe = PermissionProbe::new(config, call.require_signer()?.0, identity.clone());
    let Some(bucket_name) = call.parameters.get("bucket") else {
        let mut actions = iam::allowed_actions(call, identity, config);
        let cluster_actions = CLUSTER_ACTIONS
            .into_iter()
            .filter(|action| is_cluster_action_allowed(call, identity, config, action));
        actions.extend(
            cluster_actions
                .chain(permission_probe.actions_allowed_somewhere())
                .map(str::to_owned),
        );
        return Ok(json!({ "actions": actions }));
    };
    let bucket = BucketName::new(bucket_name)
        .ok()
        .and_then(|bucket_name| config.buckets.get(&bucket_name));
    let bucket = bucket.ok_or_else(|| {
        ApiError::new(
            "NoSuchBucket",
            404,
            format!("The bucket {bucket_name} does not exist."),
        )
    })?;
    let key_prefix = call.parameters.get("prefix").unwrap_or_default();
    let actions = permission_probe.allowed_actions(bucket, key_prefix, call.parameters.get("key"));
    let event_target_arns = if actions.contains(&"s3:PutBucketNotification") {
        api.backend.event_targets().target_arns()
    } else {
        Vec::new()
    };
    Ok(
        json!({ "actions": actions, "prefixes": permission_probe.prefixes_with_extra_access(bucket, key_prefix), "event_targets": event_target_arns }),
    )
}

/// The pagination cursor of a bucket listing. A bucket that the caller may not use is hidden, and
/// the cursor must not reveal its name. The cursor therefore holds the last visible bucket, and the
/// number of hidden buckets to skip after that one.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct PageCursor {
    last_visible_bucket: Option<BucketName>,
    hidden_buckets_to_skip: usize,
}

impl PageCursor {
    fn parse(token: &str) -> Option<Self> {
        let (bucket_name, skip_count_text) = token.split_once('/')?;
        let bucket_name = Some(bucket_name).filter(|name| !name.is_empty());
        Some(Self {
            last_visible_bucket: bucket_name.map(BucketName::new).transpose().ok()?,
            hidden_buckets_to_skip: skip_count_text.parse().ok()?,
        })
    }

    fn to_token(&self) -> String {
        let bucket_name = self
            .last_visible_bucket
            .as_ref()
            .map_or("", BucketName::as_str);
        format!("{bucket_name}/{}", self.hidden_buckets_to_skip)
    }
}

/// Returns up to `limit` buckets that are visible to the caller, and the cursor of the next page.
/// `buckets` must start after `cursor.last_visible_bucket`.
fn find_page<'a>(
    buckets: impl Iterator<Item = &'a Bucket>,
    mut cursor: PageCursor,
    limit: usize,
    is_visible: impl Fn(&Bucket) -> bool,
) -> (Vec<Bucket>, Option<PageCursor>) {
    let mut page = Vec::new();
    for (evaluated_count, bucket) in buckets.skip(cursor.hidden_buckets_to_skip).enumerate() {
        if evaluated_count == EVALUATED_BUCKETS_MAX {
            return (page, Some(cursor));
        }
        if !is_visible(bucket) {
            cursor.hidden_buckets_to_skip += 1;
        } else if page.len() == limit {
            return (
                page,
                Some(PageCursor {
                    hidden_buckets_to_skip: 0,
                    ..cursor
                }),
            );
        } else {
            page.push(bucket.clone());
            cursor = PageCursor {
                last_visible_bucket: Some(bucket.name.clone()),
                hidden_buckets_to_skip: 0,
            };
        }
    }
    (page, None)
}

/// Returns a page of the buckets that the caller may use. A bucket's size and object count are
/// included only if the caller owns it. A caller with `tenfour:GetCluster` gets all buckets, each
/// with its size and object count.
pub async fn usable_buckets(
    api: &ApiHandler,
    call: &Call,
    identity: &Arc<Identity>,
    config: &Arc<Config>,
) -> Result<Value, ApiError> {
    let limit = parse_limit(&call.parameters, PAGE_SIZE_MAX, PAGE_SIZE_MAX)?;
    let cursor = call
        .parameters
        .get("token")
        .map_or(Some(PageCursor::default()), PageCursor::parse);
    let cursor = cursor.ok_or_else(|| {
        invalid_request("Invalid pagination token: pass the `next` value from the previous page.")
    })?;
    let bucket_name_prefix = call.parameters.get("prefix").unwrap_or_default().to_owned();
    let can_see_all_buckets = is_cluster_action_allowed(call, identity, config, GET_CLUSTER_ACTION);
    let probe_inputs = (
        config.clone(),
        call.require_signer()?.0.clone(),
        identity.clone(),
    );
    // Evaluating the policies of thousands of buckets would stall an async worker.
    let task = spawn_blocking(move || {
        let (config, requester, identity) = probe_inputs;
        let permission_probe = PermissionProbe::new(&config, &requester, identity);
        let start_after = cursor.last_visible_bucket.clone();
        let start_after = start_after
            .as_ref()
            .map_or(Bound::Unbounded, Bound::Excluded);
        let buckets = config
            .buckets
            .range::<BucketName, _>((start_after, Bound::Unbounded))
            .map(|(_, bucket)| bucket);
        let buckets =
            buckets.filter(|bucket| bucket.name.as_str().starts_with(&bucket_name_prefix));
        find_page(buckets, cursor, limit, |bucket| {
            can_see_all_buckets || permission_probe.has_non_public_access(bucket)
        })
    });
    let (page, next_cursor) = task
        .await
        .map_err(|error| ApiError::new("InternalError", 500, error.to_string()))?;
    let can_see_usage = |bucket: &Bucket| {
        can_see_all_buckets || identity.canonical_id.as_ref() == Some(&bucket.owner)
    };
    let ids_with_visible_usage: Vec<BucketId> = page
        .iter()
        .filter(|bucket| can_see_usage(bucket))
        .map(|bucket| bucket.id)
        .collect();
    // If the usage query fails, return the buckets without usage.
    let usages = match api
        .backend
        .admin_handles()
        .filter(|_| !ids_with_visible_usage.is_empty())
    {
        Some(handles) => handles
            .metadata
            .bucket_usages(&ids_with_visible_usage)
            .await
            .ok()
            .flatten(),
        None => None,
    };
    let mut remaining_usages = usages.into_iter().flatten();
    let buckets = page.iter().map(|bucket| {
        let usage = can_see_usage(bucket).then(|| remaining_usages.next()).flatten().map(|usage| {
            let quota = Quota::from_settings(&config.bucket_settings(bucket.id));
            json!({ "objects": usage.objects, "bytes": usage.bytes, "quota_objects": quota.max_objects, "quota_bytes": quota.max_bytes })
        });
        let cache_expiry_s = config.bucket_settings(bucket.id).cache_expiry_s();
        json!({ "name": bucket.name.as_str(), "created_ms": bucket.created_ms, "usage": usage, "cache_expire_after_s": cache_expiry_s })
    });
    Ok(
        json!({ "buckets": buckets.collect::<Vec<_>>(), "next": next_cursor.as_ref().map(PageCursor::to_token) }),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::cluster::BucketState;

    #[test]
    fn pages_cover_sparse_visible_buckets_without_naming_hidden_ones() {
        let make_bucket = |number: u64| Bucket {
            id: BucketId(number),
            name: BucketName::new(&format!("b-{number:05}")).unwrap(),
            owner: String::new(),
            created_ms: 0,
            state: BucketState::Open,
        };
        let buckets: Vec<Bucket> = (0..9000).map(make_bucket).collect();
        let visible_ids = [2500, 2501, 2502, 8999];
        let is_visible = |bucket: &Bucket| visible_ids.contains(&bucket.id.0);
        let mut listed_buckets = Vec::new();
        let mut next_cursor = Some(PageCursor::default());
        while let Some(cursor) = next_cursor {
            let start_after = cursor.last_visible_bucket.clone();
            assert_eq!(PageCursor::parse(&cursor.to_token()), Some(cursor.clone()));
            assert_eq!(
                start_after.as_ref(),
                listed_buckets
                    .last()
                    .map(|make_bucket: &Bucket| &make_bucket.name)
            );
            let remaining_buckets = buckets
                .iter()
                .filter(|bucket| Some(&bucket.name) > start_after.as_ref());
            let page;
            (page, next_cursor) = find_page(remaining_buckets, cursor, 2, is_visible);
            assert!(page.len() <= 2);
            listed_buckets.extend(page);
        }
        assert_eq!(
            listed_buckets
                .iter()
                .map(|make_bucket| make_bucket.id.0)
                .collect::<Vec<_>>(),
            visible_ids
        );
    }
}
