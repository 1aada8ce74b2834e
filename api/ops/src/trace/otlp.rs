//! The JSON encoding of traces in the OpenTelemetry Protocol (OTLP). Ids are hexadecimal, and
//! 64-bit numbers are strings.

use super::{ChildSpan, Trace};
use serde_json::{Value, json};
use std::time::Duration;

/// Values of a span's `kind` field.
const SPAN_KIND_INTERNAL: u8 = 1;
const SPAN_KIND_SERVER: u8 = 2;
const SPAN_KIND_CLIENT: u8 = 3;
/// OTLP status code of a failed span.
const STATUS_CODE_ERROR: u8 = 2;
/// Paths are truncated to this many bytes, to bound memory use. Clients can send long paths, and
/// many spans may be queued if the collector is slow.
const PATH_BYTES_MAX: usize = 1000;

/// The result of a traced request.
pub struct FinishedRequest {
    /// The S3 operation's name, used as the name of the root span.
    pub operation_name: String,
    /// The ID that the client received in `x-amz-request-id`.
    pub request_id: String,
    pub method: String,
    /// The URL path, without the query.
    pub path: String,
    /// The HTTP status, or `None` if the client disconnected.
    pub status: Option<u16>,
    /// Total duration of the request.
    pub duration: Duration,
}

fn string_attribute(name: &str, value: &str) -> Value {
    json!({"key": name, "value": {"stringValue": value}})
}

fn int_attribute(name: &str, value: u64) -> Value {
    json!({"key": name, "value": {"intValue": value.to_string()}})
}

/// Returns a request's root span, followed by its child spans.
pub(super) fn encode_spans(trace: &Trace, finished_request: &FinishedRequest) -> Vec<Value> {
    let trace_id = format!("{:032x}", trace.id);
    let encode_span = |(span_id, parent_span_id): (u64, Option<u64>),
                       name: &str,
                       span_kind: u8,
                       start_offset: Duration,
                       duration: Duration| {
        let start_nanos = u128::from(trace.start_unix_nanos) + start_offset.as_nanos();
        json!({
            "traceId": trace_id,
            "spanId": format!("{span_id:016x}"),
            "parentSpanId": parent_span_id.map_or_else(String::new, |parent| format!("{parent:016x}")),
            "name": name,
            "kind": span_kind,
            "startTimeUnixNano": start_nanos.to_string(),
            "endTimeUnixNano": (start_nanos + duration.as_nanos()).to_string(),
        })
    };
    let root_and_parent_ids = (trace.root_span_id, trace.parent_span_id);
    let mut root_span = encode_span(
        root_and_parent_ids,
        &finished_request.operation_name,
        SPAN_KIND_SERVER,
        Duration::ZERO,
        finished_request.duration,
    );
    let path = &finished_request.path[..finished_request.path.floor_char_boundary(PATH_BYTES_MAX)];
    let mut attributes = vec![
        string_attribute("http.request.method", &finished_request.method),
        string_attribute("url.path", path),
        string_attribute("tenfour.request_id", &finished_request.request_id),
    ];
    attributes.extend(
        finished_request
            .status
            .map(|status| int_attribute("http.response.status_code", status.into())),
    );
    root_span["attributes"] = attributes.into();
    if finished_request.status.is_none_or(|status| status >= 500) {
        let reason = if finished_request.status.is_none() {
            "the client disconnected"
        } else {
            ""
        };
        root_span["status"] = json!({"code": STATUS_CODE_ERROR, "message": reason});
    }
    let child_spans = trace.child_spans.lock();
    let encoded_child_spans = child_spans.iter().map(|child_span| {
        let ChildSpan {
            name,
            started_at,
            duration,
            shard_location,
            error,
        } = child_span;
        let span_kind = if shard_location.is_some() {
            SPAN_KIND_CLIENT
        } else {
            SPAN_KIND_INTERNAL
        };
        let start_offset = started_at.saturating_duration_since(trace.started_at);
        let mut child_json = encode_span(
            (rand::random(), Some(trace.root_span_id)),
            name,
            span_kind,
            start_offset,
            *duration,
        );
        if let Some(shard_location) = shard_location {
            let node_attribute = shard_location
                .node_id
                .map(|node_id| int_attribute("tenfour.node", node_id.0.into()));
            let disk_attributes = [
                int_attribute("tenfour.disk", shard_location.disk_id.0.into()),
                int_attribute("tenfour.shard", shard_location.shard_index.get() as u64),
            ];
            child_json["attributes"] = node_attribute.into_iter().chain(disk_attributes).collect();
        }
        if let Some(reason) = error {
            child_json["status"] = json!({"code": STATUS_CODE_ERROR, "message": reason});
        }
        child_json
    });
    std::iter::once(root_span)
        .chain(encoded_child_spans)
        .collect()
}

/// Builds the body of an export request.
pub(super) fn encode_export_request(gateway_name: &str, spans: &[Value]) -> Vec<u8> {
    let resource_attributes = [
        string_attribute("service.name", "tenfour-gateway"),
        string_attribute("service.instance.id", gateway_name),
    ];
    let instrumentation_scope = json!({"name": "tenfour", "version": env!("CARGO_PKG_VERSION")});
    let message = json!({"resourceSpans": [{
        "resource": {"attributes": resource_attributes},
        "scopeSpans": [{"scope": instrumentation_scope, "spans": spans}],
    }]});
    message.to_string().into_bytes()
}

#[cfg(test)]
mod tests {
    use super::super::{ShardLocation, TraceParent};
    use super::*;
    use std::time::Instant;
    use tenfour_types::{DiskId, NodeId, ShardIndex};

    #[test]
    fn shard_span_is_a_child_of_the_root_span() {
        let trace = Trace::new(Some(TraceParent {
            trace_id: 0xab,
            span_id: 0xcd,
            is_sampled: true,
        }));
        let shard_location = ShardLocation {
            node_id: Some(NodeId(7)),
            disk_id: DiskId(70),
            shard_index: ShardIndex::all().last().unwrap(),
        };
        trace.add_child_span(ChildSpan {
            name: "store shard",
            started_at: Instant::now(),
            duration: Duration::from_millis(200),
            shard_location: Some(shard_location),
            error: Some("the write was abandoned".to_owned()),
        });
        let finished_request = FinishedRequest {
            operation_name: "PutObject".to_owned(),
            request_id: "00AB".to_owned(),
            method: "PUT".to_owned(),
            path: "/b/k\"".to_owned(),
            status: Some(200),
            duration: Duration::from_millis(210),
        };
        let encoded_spans = encode_spans(&trace, &finished_request);
        let message: Value =
            serde_json::from_slice(&encode_export_request("gateway-1", &encoded_spans)).unwrap();
        let spans = &message["resourceSpans"][0]["scopeSpans"][0]["spans"];
        let root_span = &spans[0];
        let shard_span = &spans[1];
        assert_eq!(root_span["traceId"], "000000000000000000000000000000ab");
        assert_eq!(
            (&root_span["parentSpanId"], &root_span["kind"]),
            (&json!("00000000000000cd"), &json!(SPAN_KIND_SERVER))
        );
        assert_eq!(shard_span["parentSpanId"], root_span["spanId"]);
        let timestamp_nanos =
            |name: &str| shard_span[name].as_str().unwrap().parse::<u64>().unwrap();
        assert_eq!(
            timestamp_nanos("endTimeUnixNano") - timestamp_nanos("startTimeUnixNano"),
            200_000_000
        );
        let attributes = shard_span["attributes"].as_array().unwrap();
        assert!(
            attributes.contains(&int_attribute("tenfour.node", 7))
                && attributes.contains(&int_attribute("tenfour.disk", 70))
        );
        assert!(
            root_span.get("status").is_none()
                && shard_span["status"]["code"] == json!(STATUS_CODE_ERROR)
        );
    }
}
