//! `tenfour admin kms usage`: scans all object versions, and counts them by encryption key.
//! Unencrypted objects are counted too.

use crate::commands::session::{Session, outln};
use anyhow::{Context, Result, bail};
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeMap;

use tenfour_kms::key_id_from_name;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::Bucket;
use tenfour_metadata_client::api::index::{ListVersionsRequest, VersionEntry, VersionListEntry};
use tenfour_report::units::ByteSize;
use tenfour_types::level::OBJECT_VERSIONING_LEVEL;
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{BucketName, EncryptionKind, VersionRef};

/// Options of `tenfour admin kms usage`.
#[derive(clap::Args, Clone, Debug)]
pub struct KeyUsageArguments {
    /// Count only objects encrypted with this key, given by id or ARN.
    id: Option<String>,
    /// Count only objects in this bucket.
    #[arg(long, value_name = "BUCKET")]
    bucket: Option<String>,
}

/// Totals for one combination of bucket, encryption mode and encryption key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
struct KeyUsage {
    bucket: String,
    /// `SSE-S3`, `SSE-KMS`, `SSE-C` or `none`.
    encryption: &'static str,
    /// Set for SSE-S3 and SSE-KMS. `None` for SSE-C and unencrypted objects.
    key: Option<String>,
    objects: u64,
    noncurrent_versions: u64,
    /// Total size of current and noncurrent versions.
    bytes: u64,
}

/// One bucket's usage, by encryption mode and key.
type UsageByKey = BTreeMap<(&'static str, Option<String>), KeyUsage>;

pub(super) async fn run(session: &Session, arguments: KeyUsageArguments) -> Result<()> {
    let metadata = session.metadata().await?;
    if metadata.refresh_level().await?.level < OBJECT_VERSIONING_LEVEL {
        bail!(
            "cannot count objects by encryption key until the cluster has finished its upgrade (see `tenfour admin \
             level`)"
        );
    }
    let config = metadata.refresh_config().await?;
    let buckets: Vec<&Bucket> = match &arguments.bucket {
        Some(name) => {
            let bucket = config.buckets.get(&BucketName::new(name)?);
            vec![bucket.with_context(|| format!("no such bucket: {name}"))?]
        }
        None => config.buckets.values().collect(),
    };
    let mut usages = Vec::new();
    for bucket in buckets {
        let usage_by_key = scan_bucket_key_usage(&metadata, bucket, session).await;
        usages.extend(
            usage_by_key
                .with_context(|| format!("failed to count the objects in bucket {}", bucket.name))?
                .into_values(),
        );
    }

    if let Some(key_id_or_arn) = &arguments.id {
        usages.retain(|usage| {
            usage.key.as_deref().map(key_id_from_name) == Some(key_id_from_name(key_id_or_arn))
        });
    }
    session.set_result(json!(usages));
    print_key_usage_table(session, &usages, arguments.id.as_deref());
    Ok(())
}

async fn scan_bucket_key_usage(
    metadata: &Metadata,
    bucket: &Bucket,
    session: &Session,
) -> Result<UsageByKey> {
    let mut usage_by_key = UsageByKey::new();
    let mut list_marker = None;
    let mut version_count = 0;
    loop {
        let request = ListVersionsRequest {
            bucket: bucket.id,
            prefix: String::new(),
            delimiter: None,
            after: list_marker.take(),
            limit: LIST_KEYS_MAX as u32,
            with_tags: false,
        };
        let (_, page) = metadata.list_versions(request).await?;
        version_count += page.entries.len();
        session.report_progress(|| {
            format!(
                "counted {version_count} object versions in bucket {}",
                bucket.name
            )
        });
        for entry in page.entries {
            let VersionListEntry::Version(version) = entry else {
                continue;
            };
            add_version_to_usage(&mut usage_by_key, &bucket.name, &version);
            list_marker = Some((version.key, Some(VersionRef::Id(version.attributes.id))));
        }
        if !page.has_more || list_marker.is_none() {
            return Ok(usage_by_key);
        }
    }
}

fn add_version_to_usage(
    usage_by_key: &mut UsageByKey,
    bucket_name: &BucketName,
    version: &VersionEntry,
) {
    if version.attributes.is_marker {
        return;
    }
    let (encryption_mode, key_id) = match version.attributes.encryption.as_deref() {
        None => ("none", None),
        Some(params) => match params.kind {
            EncryptionKind::S3 => ("SSE-S3", Some(params.key_id.clone())),
            EncryptionKind::Kms => ("SSE-KMS", Some(params.key_id.clone())),
            EncryptionKind::Customer => ("SSE-C", None),
        },
    };
    let empty_usage = || KeyUsage {
        bucket: bucket_name.to_string(),
        encryption: encryption_mode,
        key: key_id.clone(),
        ..KeyUsage::default()
    };
    let usage = usage_by_key
        .entry((encryption_mode, key_id.clone()))
        .or_insert_with(empty_usage);
    usage.objects += u64::from(version.is_latest);
    usage.noncurrent_versions += u64::from(!version.is_latest);
    usage.bytes += version.size;
}

fn print_key_usage_table(session: &Session, usages: &[KeyUsage], requested_key_id: Option<&str>) {
    let format_row = |usage: &KeyUsage| {
        vec![
            usage.bucket.clone(),
            usage.encryption.to_owned(),
            usage.key.clone().unwrap_or_else(|| "-".to_owned()),
            usage.objects.to_string(),
            usage.noncurrent_versions.to_string(),
            ByteSize(usage.bytes).to_string(),
        ]
    };
    match requested_key_id {
        Some(id) if usages.is_empty() => {
            outln!(session, "no object is encrypted with the key {id}");
        }
        None if usages.is_empty() => outln!(session, "there are no objects"),
        _ => {
            let header = [
                "bucket",
                "encryption",
                "key",
                "objects",
                "noncurrent versions",
                "size",
            ];
            session.print_table(&header, &usages.iter().map(format_row).collect::<Vec<_>>());
        }
    }
}
