//! Verifies the test's synthetic objects after a metadata group (a Raft group that stores object
//! metadata) has been split in two.
//!
//! Each object must be readable, and must be in exactly one of the two groups. That group must list
//! the object, and count it in the bucket's usage.
//!
//! `docs/TESTING.md` defines the invariants: no object is lost (I1), listings show what was
//! acknowledged (I2), and a read returns exactly one version (I3).

use super::objects::{BUCKET, SyntheticObjects, empty_object_etag, object_key};
use crate::checks::Violation;
use crate::cluster::{Cluster, ROOT_CREDENTIALS};
use anyhow::{Context, Result, bail};
use std::collections::BTreeMap;
use tenfour_client::S3;
use tenfour_client::native::parse_etag;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::api::{ListEntry, ListRequest};
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{MetaGroupId, key_slot};

/// Number of objects to check with HEAD. The objects are numbered, and the sample is spread evenly
/// over their numbers.
const HEAD_SAMPLE_COUNT: u64 = 1000;
/// Number of prefixes to check with LIST. Each prefix is a key without its last two digits, so it
/// covers 100 object numbers.
const LIST_SAMPLE_COUNT: u64 = 50;
const OBJECT_NUMBERS_PER_PREFIX: u64 = 100;

/// Returns the number of objects in each group, and any violations.
pub(super) async fn verify_objects_after_split(
    cluster: &Cluster,
    metadata_client: &Metadata,
    objects: &SyntheticObjects,
) -> Result<(BTreeMap<MetaGroupId, u64>, Vec<Violation>)> {
    metadata_client.refresh_config().await?;
    let group_ids = metadata_client.index_groups();
    let listings_future = futures::future::try_join_all(
        group_ids
            .iter()
            .map(|group_id| count_listed_objects(metadata_client, *group_id, objects)),
    );
    let mut total_listed_count = 0;
    let mut object_counts_by_group = BTreeMap::new();
    let mut violations = Vec::new();
    for (group_id, (listed_count, misplaced_key)) in group_ids.iter().zip(listings_future.await?) {
        let usage_object_count =
            query_usage_object_count(metadata_client, *group_id, objects).await?;
        if usage_object_count != listed_count {
            let text = format!(
                "{group_id} lists {listed_count} synthetic objects, but its usage counter reports {usage_object_count}"
            );
            violations.push(Violation::new("I2", text));
        }
        violations.extend(misplaced_key.map(|key| {
            Violation::new(
                "I2",
                format!("{group_id} lists {key}, which belongs to another metadata group"),
            )
        }));
        total_listed_count += listed_count;
        if listed_count > 0 {
            object_counts_by_group.insert(*group_id, listed_count);
        }
    }
    if total_listed_count != objects.object_count {
        let text = format!(
            "{} objects were stored, but the metadata groups list {total_listed_count}",
            objects.object_count
        );
        violations.push(Violation::new("I1", text));
    }
    violations.extend(verify_sampled_objects(cluster, objects).await?);
    Ok((object_counts_by_group, violations))
}

/// Returns the number of objects that a group lists, and the first misplaced key. A key is
/// misplaced if it belongs to another group.
///
/// This also detects duplicates: if two groups list a key, it is misplaced in one of them.
async fn count_listed_objects(
    metadata_client: &Metadata,
    group_id: MetaGroupId,
    objects: &SyntheticObjects,
) -> Result<(u64, Option<String>)> {
    let group_by_key_slot = metadata_client.config().key_slot_owners.clone();
    let mut last_listed_key = None;
    let mut listed_count = 0;
    let mut misplaced_key = None;
    loop {
        let request = ListRequest {
            bucket: objects.bucket_id,
            prefix: String::new(),
            delimiter: None,
            after: last_listed_key,
            limit: LIST_KEYS_MAX as u32,
        };
        let page = metadata_client
            .query(group_id, queries::List(request))
            .await?
            .response;
        let is_misplaced = |key: &&str| {
            group_by_key_slot.get(usize::from(key_slot(objects.bucket_id, key))) != Some(&group_id)
        };
        let misplaced_key_in_page = page
            .entries
            .iter()
            .map(ListEntry::sort_key)
            .find(is_misplaced)
            .map(str::to_owned);
        misplaced_key = misplaced_key.or(misplaced_key_in_page);
        listed_count += page.entries.len() as u64;
        last_listed_key = page
            .entries
            .last()
            .map(|last_entry| last_entry.sort_key().to_owned());
        if !page.has_more || last_listed_key.is_none() {
            return Ok((listed_count, misplaced_key));
        }
    }
}

async fn query_usage_object_count(
    metadata_client: &Metadata,
    group_id: MetaGroupId,
    objects: &SyntheticObjects,
) -> Result<u64> {
    let query = queries::Usage {
        buckets: vec![objects.bucket_id],
    };
    let Some(usages) = metadata_client.query(group_id, query).await?.response else {
        bail!("{group_id} did not report the bucket's usage")
    };
    Ok(usages.iter().map(|usage| usage.used.objects).sum())
}

/// Checks a sample of the objects with HEAD and LIST requests, rotating through the gateways.
async fn verify_sampled_objects(
    cluster: &Cluster,
    objects: &SyntheticObjects,
) -> Result<Vec<Violation>> {
    let s3_clients: Vec<S3> = cluster
        .http_endpoints
        .iter()
        .map(|address| {
            S3::new(
                address,
                "us-east-1",
                BUCKET,
                ROOT_CREDENTIALS.0,
                ROOT_CREDENTIALS.1,
            )
        })
        .collect::<Result<_, _>>()?;
    let mut client_cycle = s3_clients.iter().cycle();
    let mut next_client = || client_cycle.next().context("no gateway serves HTTP");
    let mut violations = Vec::new();
    for number in evenly_spaced_numbers(objects, HEAD_SAMPLE_COUNT) {
        let Some(number) = (number..objects.end_number).find(|number| objects.contains(*number))
        else {
            continue;
        };
        let key = object_key(number);
        match next_client()?
            .ask("HEAD", Some(key.as_str()), &[], &[], String::new())
            .await
        {
            Ok(response)
                if response.header("etag").and_then(parse_etag) == Some(empty_object_etag()) => {}
            Ok(response) => {
                let text = format!(
                    "HEAD {key} returned the unexpected ETag {:?}",
                    response.header("etag")
                );
                violations.push(Violation::new("I3", text));
            }
            Err(error) => {
                violations.push(Violation::new("I1", format!("HEAD {key} failed: {error}")));
            }
        }
    }
    for number in evenly_spaced_numbers(objects, LIST_SAMPLE_COUNT) {
        let first_number = number - number % OBJECT_NUMBERS_PER_PREFIX;
        let existing_numbers = (first_number..first_number + OBJECT_NUMBERS_PER_PREFIX)
            .filter(|number| objects.contains(*number));
        let expected_keys = existing_numbers.map(object_key).collect::<Vec<_>>();
        let mut prefix = object_key(first_number);
        prefix.truncate(prefix.len() - 2);
        let listing = next_client()?.list(&prefix, None, None).await?;
        let listed_keys: Vec<String> = listing.objects.into_iter().map(|(key, _)| key).collect();
        if listed_keys != expected_keys {
            let text = format!(
                "LIST {prefix}: got {} keys, expected {}",
                listed_keys.len(),
                expected_keys.len()
            );
            violations.push(Violation::new("I2", text));
        }
    }
    Ok(violations)
}

/// Returns up to `sample_count` evenly spaced object numbers.
fn evenly_spaced_numbers(
    objects: &SyntheticObjects,
    sample_count: u64,
) -> impl Iterator<Item = u64> {
    let end_number = objects.end_number;
    (0..sample_count.min(end_number))
        .map(move |index| index * end_number / sample_count.min(end_number))
}
