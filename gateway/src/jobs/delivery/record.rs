//! Formats an event as an S3 notification:
//! <https://docs.aws.amazon.com/AmazonS3/latest/userguide/notification-content-structure.html>.

use bytes::Bytes;
use serde_json::{Map, Value, json};
use tenfour_metadata_client::api::index::{Event, EventKind};
use tenfour_ops::dates::iso_date;
use tenfour_ops::notification;

/// Builds the message for one event. For events on the same key, the message's `sequencer` field
/// increases lexicographically over time.
pub(super) fn format_message(event: &Event, region: &str) -> Bytes {
    let details = &event.notification;
    let event_name = notification::event_name(details.kind).trim_start_matches("s3:");
    let mut object_json = Map::new();
    object_json.insert("key".into(), encode_key(event.key.as_str()).into());
    if let Some(etag) = event
        .etag
        .filter(|_| version_exists_after_event(details.kind))
    {
        object_json.insert("size".into(), event.size.into());
        object_json.insert("eTag".into(), etag.to_string().into());
    }
    if !event.version.is_null() {
        object_json.insert("versionId".into(), event.version.to_string().into());
    }
    object_json.insert("sequencer".into(), format!("{:016X}", event.number).into());
    // The AWS SDKs' event parsers require `sourceIPAddress` to be either an IP address or
    // `s3.amazonaws.com`, which S3 uses for its own actions.
    let source_address = match details.kind {
        EventKind::Expired | EventKind::ExpiredMarkerCreated => "s3.amazonaws.com",
        _ if details.client_address.is_empty() => "0.0.0.0",
        _ => details.client_address.as_str(),
    };
    let record = json!({
        "eventVersion": event_version(details.kind),
        "eventSource": "aws:s3",
        "awsRegion": region,
        "eventTime": iso_date(details.timestamp_ms),
        "eventName": event_name,
        "userIdentity": { "principalId": details.user },
        "requestParameters": { "sourceIPAddress": source_address },
        "responseElements": { "x-amz-request-id": details.request_id, "x-amz-id-2": details.request_id },
        "s3": {
            "s3SchemaVersion": "1.0",
            "configurationId": details.rule_id,
            "bucket": {
                "name": details.bucket_name,
                "ownerIdentity": { "principalId": details.bucket_owner },
                "arn": format!("arn:aws:s3:::{}", details.bucket_name),
            },
            "object": Value::Object(object_json),
        },
    });
    json!({ "Records": [record] }).to_string().into()
}

/// Whether the object version still exists after the event.
const fn version_exists_after_event(kind: EventKind) -> bool {
    matches!(
        kind,
        EventKind::Put
            | EventKind::Post
            | EventKind::Copy
            | EventKind::Complete
            | EventKind::TagsPut
            | EventKind::TagsDeleted
            | EventKind::AclPut
    )
}

/// Returns the `eventVersion`, which is higher for event kinds that S3 added later.
const fn event_version(kind: EventKind) -> &'static str {
    match kind {
        EventKind::Expired
        | EventKind::ExpiredMarkerCreated
        | EventKind::TagsPut
        | EventKind::TagsDeleted
        | EventKind::AclPut => "2.3",
        _ => "2.1",
    }
}

/// URL-encodes an object key as in an HTML form, but leaves slashes unescaped.
fn encode_key(key: &str) -> String {
    form_urlencoded::byte_serialize(key.as_bytes())
        .collect::<String>()
        .replace("%2F", "/")
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::index::EventNotification;
    use tenfour_types::{BucketId, ETag, ObjectKey, VersionId};

    fn event_json(kind: EventKind) -> Value {
        let notification = EventNotification {
            kind,
            user: "AKIA".into(),
            client_address: "10.0.0.9".into(),
            request_id: "00FF".into(),
            timestamp_ms: 1_700_000_000_123,
            bucket_name: "photos".into(),
            bucket_owner: "alice".into(),
            rule_id: "all".into(),
            target_name: "audit".into(),
        };
        let event = Event {
            number: 258,
            bucket: BucketId(3),
            key: ObjectKey::new("in/red flöwer+1.jpg").unwrap(),
            version: VersionId::new(7, 1),
            size: 12,
            etag: Some(ETag {
                md5: [0xab; 16],
                parts: Some(2),
            }),
            notification,
        };
        serde_json::from_slice(&format_message(&event, "eu-north-1")).unwrap()
    }

    #[test]
    fn event_matches_s3_format() {
        let record = &event_json(EventKind::Complete)["Records"][0];
        assert_eq!(record["eventName"], "ObjectCreated:CompleteMultipartUpload");
        assert_eq!(record["eventVersion"], "2.1");
        assert_eq!(record["eventTime"], "2023-11-14T22:13:20.123Z");
        assert_eq!(record["awsRegion"], "eu-north-1");
        assert_eq!(record["userIdentity"]["principalId"], "AKIA");
        assert_eq!(record["requestParameters"]["sourceIPAddress"], "10.0.0.9");
        assert_eq!(record["responseElements"]["x-amz-request-id"], "00FF");
        assert_eq!(record["s3"]["bucket"]["arn"], "arn:aws:s3:::photos");
        let expected = json!({
            "key": "in/red+fl%C3%B6wer%2B1.jpg", "size": 12, "eTag": format!("{}-2", "ab".repeat(16)),
            "versionId": "00000000000000070000000000000001", "sequencer": "0000000000000102",
        });
        assert_eq!(record["s3"]["object"], expected);
    }

    #[test]
    fn removal_event_has_no_size() {
        let record = &event_json(EventKind::Deleted)["Records"][0];
        assert_eq!(record["eventName"], "ObjectRemoved:Delete");
        assert!(
            record["s3"]["object"].get("size").is_none()
                && record["s3"]["object"].get("eTag").is_none()
        );
        let expiry_record = &event_json(EventKind::Expired)["Records"][0];
        assert_eq!(expiry_record["eventVersion"], "2.3");
        assert_eq!(
            expiry_record["requestParameters"]["sourceIPAddress"],
            "s3.amazonaws.com"
        );
    }
}
