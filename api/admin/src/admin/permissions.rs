//! Admin endpoints that tell any caller which buckets it may use, and what it may do.

use super::{CLUSTER_ARN, GET_CLUSTER, invalid_request, parse_limit};
use crate::call::Call;
use crate::response::ApiError;
use crate::{Api, caller, iam};
use serde_json::{Value, json};
use std::ops::Bound;
use std::sync::Arc;
use tenfour_access::Identity;
use tenfour_metadata_client::api::cluster::Quota;
use tenfour_metadata_client::api::{Bucket, Config};
use tenfour_ops::requester::{Probe, directory};
use tenfour_types::{BucketId, BucketName};
use tokio::task::spawn_blocking;

/// Default and maximum number of buckets per page.
const PAGE_SIZE_MAX: usize = 1000;
/// Maximum number of buckets whose policies are evaluated for one page.
const EVALUATED_BUCKETS_MAX: usize = 2000;

/// The rights to the cluster that `whoami` does not report.
const CLUSTER_ACTIONS: [&str; 2] = ["tenfour:ManageQuotas", "tenfour:ManageKeys"];

fn may_in_cluster(call: &Call, identity: &Identity, config: &Config, action: &str) -> bool {
    let context = caller::condition_keys(call, &directory(config), &identity.principal);
    caller::evaluate_identity(identity, action, CLUSTER_ARN, &context).is_allowed
}

/// Returns the actions that the caller may perform in a bucket or, if none is named, elsewhere.
pub fn allowed_actions(
    api: &Api,
    call: &Call,
    identity: &Arc<Identity>,
    config: &Config,
) -> Result<Value, ApiError> {
    let probe = Probe::new(config, call.signer()?.0, identity.clone());
    let Some(name) = call.parameters.get("bucket") else {
        let mut actions = iam::allowed_actions(call, identity, config);
        let cluster_actions = CLUSTER_ACTIONS
            .into_iter()
            .filter(|action| may_in_cluster(call, identity, config, action));
        actions.extend(
            cluster_actions
                .chain(probe.actions_allowed_somewhere())
                .map(str::to_owned),
        );
        return Ok(json!({ "actions": actions }));
    };
    let bucket = BucketName::new(name)
        .ok()
        .and_then(|name| config.buckets.get(&name));
    let bucket = bucket.ok_or_else(|| {
        ApiError::new(
            "NoSuchBucket",
            404,
            format!("The bucket {name} does not exist."),
        )
    })?;
    let prefix = call.parameters.get("prefix").unwrap_or_default();
    let actions = probe.allowed_actions(bucket, prefix, call.parameters.get("key"));
    let event_targets = if actions.contains(&"s3:PutBucketNotification") {
        api.backend.event_targets().arns()
    } else {
        Vec::new()
    };
    Ok(
        json!({ "actions": actions, "prefixes": probe.granted_prefixes(bucket, prefix), "event_targets": event_targets }),
    )
}

/// Where a listing continues. It must not name a bucket that the caller may not see, so it counts
/// the hidden buckets that follow the last visible one.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Position {
    last_visible: Option<BucketName>,
    hidden_count: usize,
}

impl Position {
    fn parse(token: &str) -> Option<Self> {
        let (name, count) = token.split_once('/')?;
        let name = Some(name).filter(|name| !name.is_empty());
        Some(Self {
            last_visible: name.map(BucketName::new).transpose().ok()?,
            hidden_count: count.parse().ok()?,
        })
    }

    fn token(&self) -> String {
        let name = self.last_visible.as_ref().map_or("", BucketName::as_str);
        format!("{name}/{}", self.hidden_count)
    }
}

/// Returns up to `limit` visible buckets, and the position of the next page. `buckets` are those
/// after `position.last_visible`.
fn find_page<'a>(
    buckets: impl Iterator<Item = &'a Bucket>,
    mut position: Position,
    limit: usize,
    is_visible: impl Fn(&Bucket) -> bool,
) -> (Vec<Bucket>, Option<Position>) {
    let mut page = Vec::new();
    for (index, bucket) in buckets.skip(position.hidden_count).enumerate() {
        if index == EVALUATED_BUCKETS_MAX {
            return (page, Some(position));
        }
        if !is_visible(bucket) {
            position.hidden_count += 1;
        } else if page.len() == limit {
            return (
                page,
                Some(Position {
                    hidden_count: 0,
                    ..position
                }),
            );
        } else {
            page.push(bucket.clone());
            position = Position {
                last_visible: Some(bucket.name.clone()),
                hidden_count: 0,
            };
        }
    }
    (page, None)
}

/// Returns a page of the buckets that the caller may use. Callers with `tenfour:GetCluster` get all
/// buckets. Usage is shown to them and to a bucket's owner.
pub async fn usable_buckets(
    api: &Api,
    call: &Call,
    identity: &Arc<Identity>,
    config: &Arc<Config>,
) -> Result<Value, ApiError> {
    let limit = parse_limit(&call.parameters, PAGE_SIZE_MAX, PAGE_SIZE_MAX)?;
    let position = call
        .parameters
        .get("token")
        .map_or(Some(Position::default()), Position::parse);
    let position = position.ok_or_else(|| {
        invalid_request("Invalid pagination token: pass the `next` value from the previous page.")
    })?;
    let prefix = call.parameters.get("prefix").unwrap_or_default().to_owned();
    let sees_all = may_in_cluster(call, identity, config, GET_CLUSTER);
    let inputs = (config.clone(), call.signer()?.0.clone(), identity.clone());
    // Evaluating the policies of thousands of buckets would stall an async worker.
    let task = spawn_blocking(move || {
        let (config, requester, identity) = inputs;
        let probe = Probe::new(&config, &requester, identity);
        let start = position.last_visible.clone();
        let start = start.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let buckets = config
            .buckets
            .range::<BucketName, _>((start, Bound::Unbounded))
            .map(|(_, bucket)| bucket);
        let buckets = buckets.filter(|bucket| bucket.name.as_str().starts_with(&prefix));
        find_page(buckets, position, limit, |bucket| {
            sees_all || probe.may_use(bucket)
        })
    });
    let (page, next) = task
        .await
        .map_err(|error| ApiError::new("InternalError", 500, error.to_string()))?;
    let shows_usage = |bucket: &Bucket| sees_all || identity.owner.as_ref() == Some(&bucket.owner);
    let ids: Vec<BucketId> = page
        .iter()
        .filter(|bucket| shows_usage(bucket))
        .map(|bucket| bucket.id)
        .collect();
    // The list is still useful while usage cannot be counted.
    let usages = match api.backend.admin_handles().filter(|_| !ids.is_empty()) {
        Some(handles) => handles.metadata.usage(&ids).await.ok().flatten(),
        None => None,
    };
    let mut usages = usages.into_iter().flatten();
    let buckets = page.iter().map(|bucket| {
        let usage = shows_usage(bucket).then(|| usages.next()).flatten().map(|usage| {
            let quota = Quota::from_settings(&config.bucket_settings(bucket.id));
            json!({ "objects": usage.objects, "bytes": usage.bytes, "quota_objects": quota.objects, "quota_bytes": quota.bytes })
        });
        json!({ "name": bucket.name.as_str(), "created_ms": bucket.created_ms, "usage": usage })
    });
    Ok(
        json!({ "buckets": buckets.collect::<Vec<_>>(), "next": next.as_ref().map(Position::token) }),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::cluster::BucketState;

    #[test]
    fn pages_cover_sparse_visible_buckets_without_naming_hidden_ones() {
        let bucket = |number: u64| Bucket {
            id: BucketId(number),
            name: BucketName::new(&format!("b-{number:05}")).unwrap(),
            owner: String::new(),
            created_ms: 0,
            state: BucketState::Open,
        };
        let buckets: Vec<Bucket> = (0..9000).map(bucket).collect();
        let visible_ids = [2500, 2501, 2502, 8999];
        let is_visible = |bucket: &Bucket| visible_ids.contains(&bucket.id.0);
        let (mut found, mut next) = (Vec::new(), Some(Position::default()));
        while let Some(position) = next {
            let start = position.last_visible.clone();
            assert_eq!(Position::parse(&position.token()), Some(position.clone()));
            assert_eq!(
                start.as_ref(),
                found.last().map(|bucket: &Bucket| &bucket.name)
            );
            let rest = buckets
                .iter()
                .filter(|bucket| Some(&bucket.name) > start.as_ref());
            let page;
            (page, next) = find_page(rest, position, 2, is_visible);
            assert!(page.len() <= 2);
            found.extend(page);
        }
        assert_eq!(
            found.iter().map(|bucket| bucket.id.0).collect::<Vec<_>>(),
            visible_ids
        );
    }
}
