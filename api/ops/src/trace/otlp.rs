//! Traces as OTLP has them in JSON. Ids are hexadecimal there, and numbers of 64 bits are texts.

use super::{Trace, Wait};
use serde_json::{Value, json};
use std::time::Duration;

/// Kinds of spans, by their numbers.
const INTERNAL: u8 = 1;
const SERVER: u8 = 2;
const CLIENT: u8 = 3;
/// The status of a span that failed.
const ERROR: u8 = 2;
/// So much of a path is told, bytes: clients may send long ones, and many spans wait for a collector that is slow.
const PATH_MAX: usize = 1000;

/// What became of a request that was traced.
pub struct Finished {
    /// The S3 operation, which names the root span.
    pub operation: String,
    /// The ID that the client received in `x-amz-request-id`.
    pub request_id: String,
    /// The HTTP method.
    pub method: String,
    /// The URL path, without the query.
    pub path: String,
    /// `None` when the client had gone.
    pub status: Option<u16>,
    /// Total duration of the request.
    pub took: Duration,
}

/// An attribute.
fn text(name: &str, value: &str) -> Value {
    json!({"key": name, "value": {"stringValue": value}})
}

fn number(name: &str, value: u64) -> Value {
    json!({"key": name, "value": {"intValue": value.to_string()}})
}

/// The spans of a request: its own, and one for each thing that it waited for.
pub(super) fn spans(trace: &Trace, finished: &Finished) -> Vec<Value> {
    let id = format!("{:032x}", trace.id);
    let span = |(span, parent): (u64, Option<u64>), name: &str, kind: u8, from: Duration, took: Duration| {
        let begin = u128::from(trace.begun_nanos) + from.as_nanos();
        json!({
            "traceId": id,
            "spanId": format!("{span:016x}"),
            "parentSpanId": parent.map_or_else(String::new, |parent| format!("{parent:016x}")),
            "name": name,
            "kind": kind,
            "startTimeUnixNano": begin.to_string(),
            "endTimeUnixNano": (begin + took.as_nanos()).to_string(),
        })
    };
    let own = (trace.span, trace.parent);
    let mut request = span(own, &finished.operation, SERVER, Duration::ZERO, finished.took);
    let path = &finished.path[..finished.path.floor_char_boundary(PATH_MAX)];
    let mut attributes = vec![
        text("http.request.method", &finished.method),
        text("url.path", path),
        text("tenfour.request_id", &finished.request_id),
    ];
    attributes.extend(finished.status.map(|status| number("http.response.status_code", status.into())));
    request["attributes"] = attributes.into();
    if finished.status.is_none_or(|status| status >= 500) {
        let why = if finished.status.is_none() { "the client had gone" } else { "" };
        request["status"] = json!({"code": ERROR, "message": why});
    }
    let waits = trace.waits.lock();
    let waited = waits.iter().map(|wait| {
        let Wait { name, begun, took, shard, error } = wait;
        let kind = if shard.is_some() { CLIENT } else { INTERNAL };
        let from = begun.saturating_duration_since(trace.begun);
        let mut told = span((rand::random(), Some(trace.span)), name, kind, from, *took);
        if let Some(shard) = shard {
            let node = shard.node.map(|node| number("tenfour.node", node.0.into()));
            let disk = [
                number("tenfour.disk", shard.target.0.into()),
                number("tenfour.shard", shard.index.get() as u64),
            ];
            told["attributes"] = node.into_iter().chain(disk).collect();
        }
        if let Some(why) = error {
            told["status"] = json!({"code": ERROR, "message": why});
        }
        told
    });
    std::iter::once(request).chain(waited).collect()
}

/// What is posted.
pub(super) fn message(gateway: &str, spans: &[Value]) -> Vec<u8> {
    let resource = [text("service.name", "tenfour-gateway"), text("service.instance.id", gateway)];
    let scope = json!({"name": "tenfour", "version": env!("CARGO_PKG_VERSION")});
    let message = json!({"resourceSpans": [{
        "resource": {"attributes": resource},
        "scopeSpans": [{"scope": scope, "spans": spans}],
    }]});
    message.to_string().into_bytes()
}

#[cfg(test)]
mod tests {
    use super::super::{Parent, Shard};
    use super::*;
    use std::time::Instant;
    use tenfour_types::{NodeId, ShardIndex, TargetId};

    #[test]
    fn a_disk_that_was_waited_for_is_named_below_its_request() {
        let trace = Trace::new(Some(Parent { trace: 0xab, span: 0xcd, is_sampled: true }));
        let shard =
            Shard { node: Some(NodeId(7)), target: TargetId(70), index: ShardIndex::all().last().unwrap() };
        trace.note(Wait {
            name: "store shard",
            begun: Instant::now(),
            took: Duration::from_millis(200),
            shard: Some(shard),
            error: Some("nobody waited for it any longer".to_owned()),
        });
        let finished = Finished {
            operation: "PutObject".to_owned(),
            request_id: "00AB".to_owned(),
            method: "PUT".to_owned(),
            path: "/b/k\"".to_owned(),
            status: Some(200),
            took: Duration::from_millis(210),
        };
        let told = spans(&trace, &finished);
        let message: Value = serde_json::from_slice(&message("gateway-1", &told)).unwrap();
        let spans = &message["resourceSpans"][0]["scopeSpans"][0]["spans"];
        let (request, disk) = (&spans[0], &spans[1]);
        assert_eq!(request["traceId"], "000000000000000000000000000000ab");
        assert_eq!(
            (&request["parentSpanId"], &request["kind"]),
            (&json!("00000000000000cd"), &json!(SERVER))
        );
        assert_eq!(disk["parentSpanId"], request["spanId"]);
        let time = |name: &str| disk[name].as_str().unwrap().parse::<u64>().unwrap();
        assert_eq!(time("endTimeUnixNano") - time("startTimeUnixNano"), 200_000_000);
        let attributes = disk["attributes"].as_array().unwrap();
        assert!(
            attributes.contains(&number("tenfour.node", 7))
                && attributes.contains(&number("tenfour.disk", 70))
        );
        assert!(request.get("status").is_none() && disk["status"]["code"] == json!(ERROR));
    }
}
