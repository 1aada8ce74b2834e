//! The OTLP JSON encoding of traces, in which ids are hexadecimal and 64-bit numbers are strings.

use super::{ChildSpan, Trace};
use serde_json::{Value, json};
use std::time::Duration;

/// OTLP span kinds.
const INTERNAL: u8 = 1;
const SERVER: u8 = 2;
const CLIENT: u8 = 3;
/// OTLP status code of a failed span.
const ERROR: u8 = 2;
/// Paths are truncated to this many bytes, since clients can send long ones, and many spans may
/// queue for a slow collector.
const PATH_BYTES_MAX: usize = 1000;

/// The result of a traced request.
pub struct FinishedRequest {
    /// The S3 operation, which names the root span.
    pub operation: String,
    /// The ID that the client received in `x-amz-request-id`.
    pub request_id: String,
    pub method: String,
    /// The URL path, without the query.
    pub path: String,
    /// `None` if the client disconnected.
    pub status: Option<u16>,
    /// Total duration of the request.
    pub duration: Duration,
}

/// Builds a string attribute.
fn string_attribute(name: &str, value: &str) -> Value {
    json!({"key": name, "value": {"stringValue": value}})
}

fn int_attribute(name: &str, value: u64) -> Value {
    json!({"key": name, "value": {"intValue": value.to_string()}})
}

/// Returns a request's root span, followed by its child spans.
pub(super) fn spans(trace: &Trace, finished: &FinishedRequest) -> Vec<Value> {
    let trace_id = format!("{:032x}", trace.id);
    let span = |(span, parent): (u64, Option<u64>),
                name: &str,
                kind: u8,
                offset: Duration,
                duration: Duration| {
        let start_nanos = u128::from(trace.started_nanos) + offset.as_nanos();
        json!({
            "traceId": trace_id,
            "spanId": format!("{span:016x}"),
            "parentSpanId": parent.map_or_else(String::new, |parent| format!("{parent:016x}")),
            "name": name,
            "kind": kind,
            "startTimeUnixNano": start_nanos.to_string(),
            "endTimeUnixNano": (start_nanos + duration.as_nanos()).to_string(),
        })
    };
    let root_ids = (trace.root_span_id, trace.parent_span_id);
    let mut request = span(
        root_ids,
        &finished.operation,
        SERVER,
        Duration::ZERO,
        finished.duration,
    );
    let path = &finished.path[..finished.path.floor_char_boundary(PATH_BYTES_MAX)];
    let mut attributes = vec![
        string_attribute("http.request.method", &finished.method),
        string_attribute("url.path", path),
        string_attribute("tenfour.request_id", &finished.request_id),
    ];
    attributes.extend(
        finished
            .status
            .map(|status| int_attribute("http.response.status_code", status.into())),
    );
    request["attributes"] = attributes.into();
    if finished.status.is_none_or(|status| status >= 500) {
        let reason = if finished.status.is_none() {
            "the client disconnected"
        } else {
            ""
        };
        request["status"] = json!({"code": ERROR, "message": reason});
    }
    let children = trace.children.lock();
    let child_spans = children.iter().map(|child_span| {
        let ChildSpan {
            name,
            started,
            duration,
            shard,
            error,
        } = child_span;
        let kind = if shard.is_some() { CLIENT } else { INTERNAL };
        let offset = started.saturating_duration_since(trace.started);
        let mut child = span(
            (rand::random(), Some(trace.root_span_id)),
            name,
            kind,
            offset,
            *duration,
        );
        if let Some(shard) = shard {
            let node = shard
                .node
                .map(|node| int_attribute("tenfour.node", node.0.into()));
            let disk = [
                int_attribute("tenfour.disk", shard.target.0.into()),
                int_attribute("tenfour.shard", shard.index.get() as u64),
            ];
            child["attributes"] = node.into_iter().chain(disk).collect();
        }
        if let Some(reason) = error {
            child["status"] = json!({"code": ERROR, "message": reason});
        }
        child
    });
    std::iter::once(request).chain(child_spans).collect()
}

/// Builds the body of an export request.
pub(super) fn message(gateway: &str, spans: &[Value]) -> Vec<u8> {
    let resource = [
        string_attribute("service.name", "tenfour-gateway"),
        string_attribute("service.instance.id", gateway),
    ];
    let scope = json!({"name": "tenfour", "version": env!("CARGO_PKG_VERSION")});
    let message = json!({"resourceSpans": [{
        "resource": {"attributes": resource},
        "scopeSpans": [{"scope": scope, "spans": spans}],
    }]});
    message.to_string().into_bytes()
}

#[cfg(test)]
mod tests {
    use super::super::{ShardLocation, TraceParent};
    use super::*;
    use std::time::Instant;
    use tenfour_types::{NodeId, ShardIndex, TargetId};

    #[test]
    fn disk_span_is_a_child_of_its_request() {
        let trace = Trace::new(Some(TraceParent {
            trace_id: 0xab,
            span_id: 0xcd,
            is_sampled: true,
        }));
        let shard = ShardLocation {
            node: Some(NodeId(7)),
            target: TargetId(70),
            index: ShardIndex::all().last().unwrap(),
        };
        trace.record(ChildSpan {
            name: "store shard",
            started: Instant::now(),
            duration: Duration::from_millis(200),
            shard: Some(shard),
            error: Some("nobody waited for it any longer".to_owned()),
        });
        let finished = FinishedRequest {
            operation: "PutObject".to_owned(),
            request_id: "00AB".to_owned(),
            method: "PUT".to_owned(),
            path: "/b/k\"".to_owned(),
            status: Some(200),
            duration: Duration::from_millis(210),
        };
        let encoded = spans(&trace, &finished);
        let message: Value = serde_json::from_slice(&message("gateway-1", &encoded)).unwrap();
        let spans = &message["resourceSpans"][0]["scopeSpans"][0]["spans"];
        let (request, disk) = (&spans[0], &spans[1]);
        assert_eq!(request["traceId"], "000000000000000000000000000000ab");
        assert_eq!(
            (&request["parentSpanId"], &request["kind"]),
            (&json!("00000000000000cd"), &json!(SERVER))
        );
        assert_eq!(disk["parentSpanId"], request["spanId"]);
        let time = |name: &str| disk[name].as_str().unwrap().parse::<u64>().unwrap();
        assert_eq!(
            time("endTimeUnixNano") - time("startTimeUnixNano"),
            200_000_000
        );
        let attributes = disk["attributes"].as_array().unwrap();
        assert!(
            attributes.contains(&int_attribute("tenfour.node", 7))
                && attributes.contains(&int_attribute("tenfour.disk", 70))
        );
        assert!(request.get("status").is_none() && disk["status"]["code"] == json!(ERROR));
    }
}
