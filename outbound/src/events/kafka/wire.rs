//! Encodes the three Kafka requests that a producer needs, and decodes their responses:
//! <https://kafka.apache.org/protocol>.

use bytes::{Buf as _, BufMut as _, Bytes};
use crc_fast::CrcAlgorithm;
use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::time::Duration;

pub(super) const PRODUCE_API_KEY: i16 = 0;
pub(super) const METADATA_API_KEY: i16 = 3;
pub(super) const API_VERSIONS_API_KEY: i16 = 18;

/// Supported versions of the `Produce` request. From version 6 on, a broker that throttles a client
/// responds immediately, and delays the client's next request. In earlier versions, the broker
/// delays the response instead.
const PRODUCE_VERSIONS: RangeInclusive<i16> = 3..=7;
/// Supported versions of the `Metadata` request. From version 4 on, the request can ask the broker
/// not to create the topic automatically.
const METADATA_VERSIONS: RangeInclusive<i16> = 1..=4;

/// The request versions to use with a broker.
#[derive(Clone, Copy)]
pub(super) struct ApiVersions {
    pub(super) produce_version: i16,
    pub(super) metadata_version: i16,
}

pub(super) struct TopicMetadata {
    /// `HOST:PORT` by broker id.
    pub(super) broker_addresses: BTreeMap<i32, String>,
    /// The broker id of each partition's leader, or -1 if the partition has no leader.
    pub(super) leaders_by_partition: BTreeMap<i32, i32>,
}

pub(super) struct ProduceResponse {
    pub(super) error_code: i16,
    /// How long the broker asks the client to wait before its next request. Throttling does not
    /// mean that the record was rejected. Only `error_code` tells whether it was stored.
    pub(super) throttle_time: Duration,
}

/// Builds a request frame by prepending the length and the request header to `body`.
pub(super) fn encode_request_frame(
    api_key: i16,
    api_version: i16,
    correlation_id: i32,
    body: &[u8],
) -> Vec<u8> {
    let mut request = Vec::new();
    request.put_i16(api_key);
    request.put_i16(api_version);
    request.put_i32(correlation_id);
    put_string(&mut request, "tenfour");
    request.put_slice(body);
    [&(request.len() as i32).to_be_bytes(), &request[..]].concat()
}

/// Decodes a version 0 `ApiVersions` response, and picks the newest versions that both sides
/// support.
pub(super) fn decode_api_versions_response(mut body: Bytes) -> io::Result<ApiVersions> {
    check_error_code(body.try_get_i16()?)?;
    let mut broker_versions_by_api = BTreeMap::new();
    for _ in 0..body.try_get_i32()? {
        broker_versions_by_api.insert(
            body.try_get_i16()?,
            body.try_get_i16()?..=body.try_get_i16()?,
        );
    }
    let newest_common_version = |api_key: i16, mut client_versions: RangeInclusive<i16>| {
        let common_version = broker_versions_by_api
            .get(&api_key)
            .and_then(|broker_versions| {
                client_versions.rfind(|version| broker_versions.contains(version))
            });
        common_version.ok_or_else(|| {
            io::Error::other("the Kafka broker supports no compatible protocol version")
        })
    };
    Ok(ApiVersions {
        produce_version: newest_common_version(PRODUCE_API_KEY, PRODUCE_VERSIONS)?,
        metadata_version: newest_common_version(METADATA_API_KEY, METADATA_VERSIONS)?,
    })
}

pub(super) fn encode_metadata_request(api_version: i16, topic: &str) -> Vec<u8> {
    let mut body = Vec::new();
    body.put_i32(1); // topic count
    put_string(&mut body, topic);
    if api_version >= 4 {
        body.put_u8(0); // allow_auto_topic_creation
    }
    body
}

pub(super) fn decode_metadata_response(
    api_version: i16,
    topic: &str,
    mut body: Bytes,
) -> io::Result<TopicMetadata> {
    if api_version >= 3 {
        body.try_get_i32()?; // throttle_time_ms
    }
    let mut broker_addresses = BTreeMap::new();
    for _ in 0..body.try_get_i32()? {
        let broker_id = body.try_get_i32()?;
        let host = read_string(&mut body)?;
        let port = body.try_get_i32()?;
        read_string(&mut body)?; // rack
        broker_addresses.insert(
            broker_id,
            if host.contains(':') {
                format!("[{host}]:{port}")
            } else {
                format!("{host}:{port}")
            },
        );
    }
    if api_version >= 2 {
        read_string(&mut body)?; // cluster_id
    }
    body.try_get_i32()?; // controller_id
    for _ in 0..body.try_get_i32()? {
        let error_code = body.try_get_i16()?;
        let topic_name = read_string(&mut body)?;
        body.try_get_u8()?; // is_internal
        let mut leaders_by_partition = BTreeMap::new();
        for _ in 0..body.try_get_i32()? {
            // Ignore the partition's error code. If the error prevents writes, the partition also
            // has no leader.
            body.try_get_i16()?;
            leaders_by_partition.insert(body.try_get_i32()?, body.try_get_i32()?);
            for _list in ["replica_nodes", "isr_nodes"] {
                for _ in 0..body.try_get_i32()? {
                    body.try_get_i32()?;
                }
            }
        }
        if topic_name == topic {
            check_error_code(error_code).map_err(|error| {
                io::Error::other(format!(
                    "cannot get the metadata of the Kafka topic {topic:?}: {error}"
                ))
            })?;
            return Ok(TopicMetadata {
                broker_addresses,
                leaders_by_partition,
            });
        }
    }
    Err(io::Error::other(format!(
        "the Kafka topic {topic:?} does not exist"
    )))
}

/// Encodes a `Produce` request with `acks=all`: all in-sync replicas must acknowledge the batch
/// within `timeout`.
pub(super) fn encode_produce_request(
    topic: &str,
    partition_id: i32,
    record_batch: &[u8],
    timeout: Duration,
) -> Vec<u8> {
    let mut body = Vec::new();
    body.put_i16(-1); // transactional_id
    body.put_i16(-1); // acks
    body.put_i32(i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX));
    body.put_i32(1); // topic count
    put_string(&mut body, topic);
    body.put_i32(1); // partition count
    body.put_i32(partition_id);
    body.put_i32(record_batch.len() as i32);
    body.put_slice(record_batch);
    body
}

pub(super) fn decode_produce_response(
    api_version: i16,
    mut body: Bytes,
) -> io::Result<ProduceResponse> {
    let topic_count = body.try_get_i32()?;
    let _name = read_string(&mut body)?;
    let partition_count = body.try_get_i32()?;
    if (topic_count, partition_count) != (1, 1) {
        return Err(io::Error::other(
            "invalid response from the Kafka broker: expected a result for exactly one partition",
        ));
    }
    let _partition = body.try_get_i32()?;
    let error_code = body.try_get_i16()?;
    let _base_offset = body.try_get_i64()?;
    let _log_append_time = body.try_get_i64()?;
    if api_version >= 5 {
        body.try_get_i64()?; // log_start_offset
    }
    let throttle_time = Duration::from_millis(u64::try_from(body.try_get_i32()?).unwrap_or(0));
    Ok(ProduceResponse {
        error_code,
        throttle_time,
    })
}

/// Encodes an uncompressed batch of one record, in version 2 of Kafka's record batch format.
pub(super) fn encode_record_batch(key: &[u8], value: &[u8], timestamp_ms: i64) -> Vec<u8> {
    let mut record = vec![0; 3]; // attributes, timestamp delta, offset delta
    put_varint_bytes(&mut record, key);
    put_varint_bytes(&mut record, value);
    record.put_u8(0); // header count

    let mut batch_body = Vec::new();
    batch_body.put_i16(0); // attributes
    batch_body.put_i32(0); // last offset delta
    batch_body.put_i64(timestamp_ms); // base timestamp
    batch_body.put_i64(timestamp_ms); // max timestamp
    batch_body.put_i64(-1); // producer id
    batch_body.put_i16(-1); // producer epoch
    batch_body.put_i32(-1); // base sequence
    batch_body.put_i32(1); // record count
    put_varint_bytes(&mut batch_body, &record);

    let mut batch = Vec::new();
    batch.put_i64(0); // base offset
    batch.put_i32(4 + 1 + 4 + batch_body.len() as i32); // length of all that follows
    batch.put_i32(-1); // partition leader epoch
    batch.put_u8(2); // magic
    batch.put_u32(crc_fast::checksum(CrcAlgorithm::Crc32Iscsi, &batch_body) as u32);
    batch.put_slice(&batch_body);
    batch
}

/// Returns an error for any nonzero Kafka error code.
pub(super) fn check_error_code(code: i16) -> io::Result<()> {
    let error_name = match code {
        0 => return Ok(()),
        3 => "UNKNOWN_TOPIC_OR_PARTITION",
        5 => "LEADER_NOT_AVAILABLE",
        6 => "NOT_LEADER_OR_FOLLOWER",
        7 => "REQUEST_TIMED_OUT",
        10 => "MESSAGE_TOO_LARGE",
        17 => "INVALID_TOPIC_EXCEPTION",
        19 => "NOT_ENOUGH_REPLICAS",
        20 => "NOT_ENOUGH_REPLICAS_AFTER_APPEND",
        29 => "TOPIC_AUTHORIZATION_FAILED",
        _ => return Err(io::Error::other(format!("Kafka error {code}"))),
    };
    Err(io::Error::other(format!(
        "Kafka error {code} ({error_name})"
    )))
}

fn put_string(out: &mut Vec<u8>, text: &str) {
    out.put_i16(text.len() as i16);
    out.put_slice(text.as_bytes());
}

/// Reads a length-prefixed string. A null string is read as empty.
fn read_string(body: &mut Bytes) -> io::Result<String> {
    let length = usize::try_from(body.try_get_i16()?).unwrap_or(0);
    if length > body.len() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(String::from_utf8_lossy(&body.split_to(length)).into_owned())
}

/// Writes `bytes`, prefixed with their length as a zigzag varint.
fn put_varint_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    let mut zigzag_len = bytes.len() << 1;
    while zigzag_len >= 0x80 {
        out.put_u8(zigzag_len as u8 | 0x80);
        zigzag_len >>= 7;
    }
    out.put_u8(zigzag_len as u8);
    out.put_slice(bytes);
}
