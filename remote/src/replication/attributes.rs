//! Sends an object version's tags, retention and legal hold to its existing replica in the
//! destination bucket.

use super::destination::DestinationBucket;
use crate::client::{Method, ObjectHead, RemoteError, Request};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use md5::{Digest as _, Md5};
use tenfour_metadata_client::api::index::replication::{
    LEGAL_HOLD_UNCHANGED, RETENTION_UNCHANGED, TAGS_UNCHANGED,
};
use tenfour_ops::attributes::{legal_hold_status, retention_mode_name};
use tenfour_ops::dates::iso_date;
use tenfour_ops::now_ms;
use tenfour_types::{Attributes, Retention, RetentionMode};

/// A retention period that ends within this margin is not sent. It might end before the request
/// arrives, and S3 rejects dates in the past.
const RETENTION_MARGIN_MS: u64 = 5_000;

/// Returns the version's retention, unless it has ended or ends within `RETENTION_MARGIN_MS`.
pub(super) fn active_retention(attributes: &Attributes) -> Option<Retention> {
    let retention = attributes.retention;
    retention.filter(|retention| retention.until_ms > now_ms() + RETENTION_MARGIN_MS)
}

/// Updates the replica's tags, legal hold and retention to match `desired_attributes`.
/// `replica_head` holds the replica's current metadata. What it lacks may exist nevertheless: S3
/// omits attributes that the user may not read, and some stores count tags only for a GET.
///
/// An attribute whose flag is in `unchanged_flags` is left alone, because any difference in it is a
/// client's change at the destination.
pub(super) async fn update_replica_attributes(
    destination_bucket: &DestinationBucket,
    (key, version_id): (&str, &str),
    replica_head: &ObjectHead,
    desired_attributes: &Attributes,
    unchanged_flags: u64,
) -> Result<(), RemoteError> {
    let has_changed = |flag: u64| unchanged_flags & flag == 0;
    let subresource_request = |method, subresource| {
        let request = destination_bucket
            .request(method, key)
            .query(subresource, "");
        request.query("versionId", version_id)
    };
    if has_changed(TAGS_UNCHANGED) && !desired_attributes.tags.is_empty() {
        // Valid tags have no characters that XML would need to escape.
        let tag_to_xml = |(name, value): &(String, String)| {
            format!("<Tag><Key>{name}</Key><Value>{value}</Value></Tag>")
        };
        let tag_elements: String = desired_attributes.tags.iter().map(tag_to_xml).collect();
        let tagging_xml = format!("<Tagging><TagSet>{tag_elements}</TagSet></Tagging>");
        send_xml(subresource_request(Method::PUT, "tagging"), tagging_xml).await?;
    } else if has_changed(TAGS_UNCHANGED)
        && (replica_head.has_tags || may_have_tags(destination_bucket, key, version_id).await?)
    {
        let request = subresource_request(Method::DELETE, "tagging").idempotent();
        match request.send().await {
            // The store does not support tags.
            Err(error) if matches!(error.status(), Some(405 | 501)) => {}
            result => drop(result?),
        }
    }
    let replica_attributes = &replica_head.attributes;
    let shown_hold = replica_attributes
        .hold_was_set
        .then_some(replica_attributes.legal_hold);
    if has_changed(LEGAL_HOLD_UNCHANGED)
        && desired_attributes.hold_was_set
        && shown_hold != Some(desired_attributes.legal_hold)
    {
        let status = legal_hold_status(desired_attributes.legal_hold);
        let legal_hold_xml = format!("<LegalHold><Status>{status}</Status></LegalHold>");
        let is_probably_off = !desired_attributes.legal_hold && shown_hold.is_none();
        match send_xml(
            subresource_request(Method::PUT, "legal-hold"),
            legal_hold_xml,
        )
        .await
        {
            // The bucket has no Object Lock, and so no hold to release.
            Err(error) if is_probably_off && matches!(error.status(), Some(400 | 405 | 501)) => {}
            result => result?,
        }
    }
    // A replica's retention is never removed, because the destination may have set it: by its
    // default retention, or for a client during a failover.
    let Some(Retention { mode, until_ms }) =
        active_retention(desired_attributes).filter(|_| has_changed(RETENTION_UNCHANGED))
    else {
        return Ok(());
    };
    let mut request = subresource_request(Method::PUT, "retention");
    if let Some(old) = active_retention(&replica_head.attributes) {
        // Compare in whole seconds, because some stores do not keep milliseconds.
        let length = (until_ms / 1000).cmp(&(old.until_ms / 1000));
        match old.mode {
            _ if old.mode == mode && length.is_eq() => return Ok(()),
            RetentionMode::Compliance if mode != old.mode || length.is_lt() => return Ok(()),
            RetentionMode::Governance if mode != old.mode || length.is_lt() => {
                request = request.header("x-amz-bypass-governance-retention", "true");
            }
            _ => {}
        }
    }
    let mode = retention_mode_name(mode);
    let date = iso_date(until_ms);
    let xml = format!(
        "<Retention><Mode>{mode}</Mode><RetainUntilDate>{date}</RetainUntilDate></Retention>"
    );
    send_xml(request, xml).await
}

async fn may_have_tags(
    destination_bucket: &DestinationBucket,
    key: &str,
    version_id: &str,
) -> Result<bool, RemoteError> {
    match destination_bucket.get_tags(key, version_id).await {
        Ok(tags) => Ok(!tags.is_empty()),
        // The store does not support tags.
        Err(error) if error.status() == Some(400) => Ok(false),
        Err(error) if error.status() == Some(403) => Ok(true),
        Err(error) => Err(error),
    }
}

async fn send_xml(request: Request<'_>, xml: String) -> Result<(), RemoteError> {
    let request = request.header("content-md5", &BASE64.encode(Md5::digest(&xml)));
    request.body(xml).idempotent().send().await.map(drop)
}
