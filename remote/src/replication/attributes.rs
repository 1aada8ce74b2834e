//! Sends an object version's tags, retention and legal hold to its existing replica in the
//! destination bucket.

use super::destination::DestinationBucket;
use crate::client::{Method, ObjectHead, RemoteError, Request};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use md5::{Digest as _, Md5};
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
/// `replica_head` holds the replica's current metadata.
pub(super) async fn update_replica_attributes(
    destination_bucket: &DestinationBucket,
    (key, version_id): (&str, &str),
    replica_head: &ObjectHead,
    desired_attributes: &Attributes,
) -> Result<(), RemoteError> {
    let subresource_request = |method, subresource| {
        let request = destination_bucket
            .request(method, key)
            .query(subresource, "");
        request.query("versionId", version_id)
    };
    if !desired_attributes.tags.is_empty() {
        // Valid tags have no characters that XML would need to escape.
        let tag_to_xml = |(name, value): &(String, String)| {
            format!("<Tag><Key>{name}</Key><Value>{value}</Value></Tag>")
        };
        let tag_elements: String = desired_attributes.tags.iter().map(tag_to_xml).collect();
        let tagging_xml = format!("<Tagging><TagSet>{tag_elements}</TagSet></Tagging>");
        send_xml(subresource_request(Method::PUT, "tagging"), tagging_xml).await?;
    } else if replica_head.has_tags {
        subresource_request(Method::DELETE, "tagging")
            .send()
            .await?;
    }
    if desired_attributes.hold_was_set
        && desired_attributes.legal_hold != replica_head.attributes.legal_hold
    {
        let status = legal_hold_status(desired_attributes.legal_hold);
        let legal_hold_xml = format!("<LegalHold><Status>{status}</Status></LegalHold>");
        send_xml(
            subresource_request(Method::PUT, "legal-hold"),
            legal_hold_xml,
        )
        .await?;
    }
    let (old_retention, new_retention) = (
        active_retention(&replica_head.attributes),
        active_retention(desired_attributes),
    );
    // Compare retention dates in whole seconds, because some stores do not keep milliseconds.
    let truncate_to_seconds = |retention: Retention| (retention.mode, retention.until_ms / 1000);
    // A store other than tenfour applies its bucket's default retention to replicas. Keep that
    // retention if the local version has none.
    let should_keep_default_retention =
        new_retention.is_none() && !destination_bucket.keeps_version_identity();
    if old_retention.map(truncate_to_seconds) == new_retention.map(truncate_to_seconds)
        || should_keep_default_retention
    {
        return Ok(());
    }
    let mut retention_request = subresource_request(Method::PUT, "retention");
    if let Some(old_retention) =
        old_retention.filter(|retention| retention.mode == RetentionMode::Governance)
        && new_retention.is_none_or(|new_retention| {
            new_retention.mode != old_retention.mode
                || new_retention.until_ms < old_retention.until_ms
        })
    {
        retention_request = retention_request.header("x-amz-bypass-governance-retention", "true");
    }
    let retention_elements =
        new_retention.map_or_else(String::new, |Retention { mode, until_ms }| {
            let (mode, date) = (retention_mode_name(mode), iso_date(until_ms));
            format!("<Mode>{mode}</Mode><RetainUntilDate>{date}</RetainUntilDate>")
        });
    send_xml(
        retention_request,
        format!("<Retention>{retention_elements}</Retention>"),
    )
    .await
}

async fn send_xml(request: Request<'_>, xml: String) -> Result<(), RemoteError> {
    let request = request.header("content-md5", &BASE64.encode(Md5::digest(&xml)));
    request.body(xml).send().await.map(drop)
}
