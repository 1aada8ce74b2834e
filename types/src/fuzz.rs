//! Fuzz targets for this crate's decoders. `cargo test` also runs each target on the inputs in
//! `fuzz/corpus`.
//!
//! Each function takes arbitrary bytes, panics if an invariant is violated, and returns whether the
//! input could be decoded. The fuzz target for shard records is in `node`, which has the checksum
//! implementation.

use crate::native::frame::{self, FrameSigner, FrameVerifier};
use crate::native::login::{format_date, parse_date_to_epoch_days};
use crate::native::{Greeting, HEADER_BYTES, Login, LoginResponse, ToClient, ToGateway};
use crate::rdma_token::Token;
use crate::rdma_token::control::{Connect, ConnectResponse, PrepareRequest, ReadyRequest};
use crate::shard_service::{FromNode, Hello, ToNode};
use crate::{BucketName, Manifest, ObjectKey, StripeId, StripeRow, UploadId, Wire};
use std::fmt::Debug;

/// Fuzzes the messages between a gateway and a node.
pub fn messages(bytes: &[u8]) -> bool {
    decodes_and_round_trips::<Hello>(bytes)
        | decodes_and_round_trips::<ToNode>(bytes)
        | decodes_and_round_trips::<FromNode>(bytes)
}

/// Fuzzes the native protocol between RDMA clients and gateways: greetings, logins, frames,
/// requests and responses. The input is tried both as a whole frame and as the payload of a frame
/// with a valid MAC.
pub fn native(bytes: &[u8]) -> bool {
    let is_greeting = Greeting::decode(bytes).is_ok_and(|greeting| greeting.encode() == bytes);
    let is_login = Login::from_bytes(bytes).is_ok_and(|login| {
        let epoch_day = parse_date_to_epoch_days(&login.date).filter(|_| login.is_well_formed());
        assert!(
            epoch_day.is_none_or(
                |epoch_day| parse_date_to_epoch_days(&format_date(epoch_day)) == Some(epoch_day)
            )
        );
        decodes_and_round_trips::<Login>(bytes)
    });
    let is_login_response = decodes_and_round_trips::<LoginResponse>(bytes);
    is_greeting
        | is_login
        | is_login_response
        | fuzz_frame(bytes)
        | decodes_and_round_trips::<ToGateway>(bytes)
        | decodes_and_round_trips::<ToClient>(bytes)
}

/// Checks that a frame is accepted only once, in sequence, and with the right key.
fn fuzz_frame(bytes: &[u8]) -> bool {
    const KEYS: [[u8; 32]; 2] = [[3; 32], [4; 32]];
    let [key, other_key] = KEYS;
    let mut signer = FrameSigner::new(key);
    let mut verifier = FrameVerifier::new(key);
    signer.advance_sequence();
    assert!(
        verifier.open(&sign_frame(&signer, bytes)).is_err(),
        "an out-of-order frame was accepted"
    );
    let signed_frame = sign_frame(&FrameSigner::new(key), bytes);
    assert_eq!(verifier.open(&signed_frame), Ok((bytes, &[][..])));
    assert!(
        verifier.open(&signed_frame).is_err() && frame::open(&other_key, 0, &signed_frame).is_err()
    );
    frame::open(&key, 0, bytes).is_ok_and(|(message, trailing_bytes)| {
        assert_eq!(
            bytes.len(),
            HEADER_BYTES + message.len() + trailing_bytes.len()
        );
        true
    })
}

fn sign_frame(signer: &FrameSigner, message: &[u8]) -> Vec<u8> {
    signer
        .header(message)
        .map(|header| [&header[..], message].concat())
        .unwrap_or_default()
}

/// Fuzzes the parsers of RDMA tokens (descriptors of client memory) and of the headers of RDMA
/// control requests. For the headers, the input is read as lines of `name: value`.
pub fn rdma_token(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return false;
    };
    let is_token = text.parse::<Token>().is_ok_and(|token| {
        assert_eq!(
            token.to_string().parse(),
            Ok(token),
            "an RDMA token must survive formatting and parsing"
        );
        true
    });
    let header_pairs = text.lines().filter_map(|line| line.split_once(": "));
    let headers: Vec<(&str, String)> = header_pairs
        .map(|(name, value)| (name, value.to_owned()))
        .collect();
    let is_connect_request = Connect::from_headers(&headers[..]).is_ok_and(|request| {
        assert_eq!(
            Connect::from_headers(&request.to_headers()[..]),
            Ok(request)
        );
        true
    });
    let is_connect_response = ConnectResponse::from_headers(&headers[..]).is_ok_and(|response| {
        assert_eq!(
            ConnectResponse::from_headers(&response.to_prepare_headers()[..]),
            Ok(response)
        );
        true
    });
    let is_prepare_request = PrepareRequest::from_headers(&headers[..]).is_ok_and(|request| {
        assert_eq!(
            PrepareRequest::from_headers(&request.to_headers()[..]),
            Ok(request)
        );
        true
    });
    let is_ready_request = ReadyRequest::from_headers(&headers[..]).is_ok_and(|request| {
        assert_eq!(
            ReadyRequest::from_headers(&request.to_headers()[..]),
            Ok(request)
        );
        true
    });
    is_token | is_connect_request | is_connect_response | is_prepare_request | is_ready_request
}

/// Fuzzes the decoders of object manifests and stripe metadata ([`StripeRow`]).
pub fn manifests_and_stripe_rows(bytes: &[u8]) -> bool {
    decodes_and_round_trips::<Manifest>(bytes) | decodes_and_round_trips::<StripeRow>(bytes)
}

/// Fuzzes the parsers of bucket names, object keys and upload ids, and the binary encoding of
/// stripe ids.
pub fn names(bytes: &[u8]) -> bool {
    if let Some(stripe_id_bytes) = bytes.first_chunk() {
        assert_eq!(
            StripeId::from_bytes(*stripe_id_bytes).to_bytes(),
            *stripe_id_bytes
        );
    }
    let Ok(text) = std::str::from_utf8(bytes) else {
        return false;
    };
    let is_upload_id = text.parse::<UploadId>().is_ok_and(|upload_id| {
        assert_eq!(upload_id.to_string(), text, "upload id must be canonical");
        true
    });
    let is_bucket_name = BucketName::new(text).is_ok_and(|name| name.as_str() == text);
    let is_object_key = ObjectKey::new(text).is_ok_and(|key| key.as_str() == text);
    is_upload_id | is_bucket_name | is_object_key
}

/// Returns whether `bytes` decode as `T`. If they do, asserts that the value survives a round trip
/// and that its encoding is no longer than `bytes`. The encoding may differ from `bytes`, because
/// postcard accepts overlong varints.
fn decodes_and_round_trips<T: Wire + PartialEq + Debug>(bytes: &[u8]) -> bool {
    let Ok(value) = T::from_bytes(bytes) else {
        return false;
    };
    let encoded = value.to_bytes();
    assert!(
        encoded.len() <= bytes.len(),
        "{} grew when re-encoded: {value:?}",
        T::NAME
    );
    assert_eq!(T::from_bytes(&encoded).as_ref(), Ok(&value));
    true
}

#[cfg(test)]
#[path = "../../fuzz/replay.rs"]
mod replay;

#[cfg(test)]
mod tests {
    use super::replay::replay;
    use super::*;
    use crate::shard_service::{
        DiskStatus, ShardChecksums, ShardCopyPage, ShardError, ShardKey, ShardRef,
    };
    use crate::{
        Body, Checksum, ChecksumKind, ClusterId, CommandId, Digest, DiskId, ETag, Epoch, Extent,
        Headers, LeaseId, MetaGroupId, NodeId, PartRef, PlacementGroupId, PlacementOverride,
        Remote, ShardIndex,
    };

    fn sample_stripe_id() -> StripeId {
        StripeId {
            meta_group: MetaGroupId(3),
            lease: LeaseId(70_000),
            counter: 9,
        }
    }

    fn sample_shard(index: usize) -> ShardRef {
        let index = ShardIndex::new(index).unwrap();
        ShardRef {
            stripe: sample_stripe_id(),
            index,
            disk: DiskId(7),
            digest: Digest([5; 16]),
        }
    }

    #[test]
    fn messages_round_trip() {
        let remote_buffer = Remote {
            address: 0x7f00_0000_1000,
            bytes: 1 << 20,
            key: u64::MAX,
        };
        let disk_status = DiskStatus {
            disk: DiskId(7),
            healthy: true,
            shards: 300,
            used_bytes: 1 << 33,
            capacity_bytes: 1 << 40,
            flushes: 12,
        };
        let shard_checksums = ShardChecksums {
            payload_bytes: 32 << 10,
            block_sums: vec![1, u64::MAX],
        };
        let hello = Hello {
            cluster: ClusterId([9; 16]),
            node: NodeId(3),
            will_store: true,
        };
        let read_only_hello = Hello {
            will_store: false,
            ..hello.clone()
        };
        let request_id = 4;
        let shards = vec![sample_shard(0), sample_shard(13)];
        let fetch = ToNode::Fetch {
            request_id,
            shard: sample_shard(2),
            offset: 16 << 10,
            bytes: 5000,
            destination: remote_buffer,
        };
        let fetch_at_epoch = ToNode::FetchAtEpoch {
            epoch: Epoch(9),
            request_id,
            shard: sample_shard(2),
            offset: 0,
            bytes: 64,
            destination: remote_buffer,
        };
        let epoch = Epoch(9);
        let offset = 0;
        let bytes = 64;
        let fetch_unverified = ToNode::FetchUnverified {
            epoch,
            request_id,
            shard: sample_shard(2),
            offset,
            bytes,
            destination: remote_buffer,
        };
        let row = StripeRow {
            id: sample_stripe_id(),
            group: PlacementGroupId(300),
            epoch,
            data_bytes: 640,
            live_bytes: 640,
            digests: [Digest([5; 16]); 14],
            overrides: vec![PlacementOverride {
                index: ShardIndex::new(3).unwrap(),
                disk: DiskId(7),
            }],
        };
        let row = Box::new(row);
        let index = ShardIndex::new(2).unwrap();
        let reconstruct_request = ToNode::Reconstruct {
            request_id,
            stripe_row: row,
            index,
            destination: remote_buffer,
        };
        let stale_epoch_error = Err(ShardError::StaleEpoch);
        let ShardRef {
            stripe,
            index,
            digest,
            ..
        } = sample_shard(13);
        let copy_key = ShardKey {
            stripe,
            index,
            digest,
        };
        let copy_page = ShardCopyPage {
            entries: vec![(copy_key, 4096); 2],
            next: Some(copy_key),
        };
        let seeds = [
            ("hello", hello.to_bytes()),
            ("read-only-hello", read_only_hello.to_bytes()),
            ("fetch", fetch.to_bytes()),
            ("fetch-at-epoch", fetch_at_epoch.to_bytes()),
            ("fetch-unverified", fetch_unverified.to_bytes()),
            ("reconstruct", reconstruct_request.to_bytes()),
            ("verify", ToNode::Verify { request_id, shards }.to_bytes()),
            ("ask-status", ToNode::Status { request_id }.to_bytes()),
            (
                "ask-copies",
                ToNode::ListCopies {
                    request_id,
                    disk: DiskId(7),
                    after: Some(copy_key),
                    limit: 9,
                }
                .to_bytes(),
            ),
            (
                "copies",
                FromNode::Copies {
                    request_id,
                    result: Ok(copy_page),
                }
                .to_bytes(),
            ),
            (
                "slots",
                FromNode::Slots {
                    slots: vec![remote_buffer; 3],
                    epoch: Epoch(8),
                }
                .to_bytes(),
            ),
            (
                "stored",
                FromNode::Stored {
                    slot_index: 2,
                    result: Ok(()),
                    next_grant: remote_buffer,
                }
                .to_bytes(),
            ),
            (
                "refused",
                FromNode::Stored {
                    slot_index: 300,
                    result: stale_epoch_error,
                    next_grant: remote_buffer,
                }
                .to_bytes(),
            ),
            (
                "fetched",
                FromNode::Fetched {
                    request_id,
                    result: Ok(shard_checksums),
                }
                .to_bytes(),
            ),
            (
                "not-fetched",
                FromNode::Fetched {
                    request_id,
                    result: Err(ShardError::NotFound),
                }
                .to_bytes(),
            ),
            (
                "verified",
                FromNode::Verified {
                    request_id,
                    results: vec![Ok(()), stale_epoch_error],
                }
                .to_bytes(),
            ),
            (
                "status",
                FromNode::Status {
                    request_id,
                    disks: vec![disk_status],
                }
                .to_bytes(),
            ),
        ];
        replay("types_messages", messages, &seeds);
    }

    #[test]
    fn native_protocol_round_trips() {
        use crate::native::{
            Content, Entry, Operation, Precondition, Read, Refusal, Request, RequestSlot, Response,
            Retry, TransferMode, Welcome,
        };
        let remote = Remote {
            address: 0x7f00_0000_1000,
            bytes: 1 << 20,
            key: u64::MAX,
        };
        let checksum = Checksum {
            kind: ChecksumKind::Crc32c,
            value: vec![1; 4],
            parts: None,
        };
        let encode_request = |operation| {
            let request = Request {
                bucket: "b".into(),
                key: "photos/ä".into(),
                expected_owner: None,
                operation,
            };
            ToGateway::Request {
                request_id: 7,
                request,
            }
            .to_bytes()
        };
        let content = Content {
            size: 5,
            digest: [9; 32],
            md5: Some([1; 16]),
            checksum: Some(checksum),
            checksum_kind: Some(ChecksumKind::Sha256),
            mode: TransferMode::Pull(vec![remote; 2]),
        };
        let headers = Headers(vec![("content-type".into(), "text/plain".into())]);
        let put_operation = Operation::Put {
            headers,
            precondition: Precondition::Absent,
            content,
        };
        let access_key = "AK".to_owned();
        let region = "us-east-1".to_owned();
        let login_proof = [5; 32];
        let login = Login {
            access_key,
            date: "20261123".into(),
            region,
            proof: login_proof,
        };
        let slow_down_rejection = || Refusal {
            code: "SlowDown".into(),
            message: "later".into(),
            retry: Retry::Later,
        };
        let request_slots = vec![RequestSlot { index: 1, remote }];
        let entries = vec![Entry::CommonPrefix("photos/".into())];
        let signer = FrameSigner::new([3; 32]);
        let reply = ToClient::Reply {
            request_id: 7,
            slot: None,
            fabric: "shm".into(),
            result: Err::<Response, _>(slow_down_rejection()),
        };
        let seeds = [
            ("greeting", Greeting::new([7; 32]).encode().to_vec()),
            ("login", login.to_bytes()),
            (
                "login-accepted",
                LoginResponse::Accepted([5; 32]).to_bytes(),
            ),
            (
                "login-rejected",
                LoginResponse::Rejected(slow_down_rejection()).to_bytes(),
            ),
            (
                "frame",
                sign_frame(&signer, &encode_request(Operation::Head(Read::default()))),
            ),
            (
                "get",
                encode_request(Operation::Get {
                    read: Read::default(),
                    destination: Some(remote),
                }),
            ),
            ("put", encode_request(put_operation)),
            (
                "written",
                ToGateway::Written {
                    request_id: 7,
                    chunk_number: 300,
                }
                .to_bytes(),
            ),
            (
                "welcome",
                ToClient::Welcome(Welcome {
                    slots: request_slots,
                    requests_max: 64,
                    transport: "tcp".into(),
                })
                .to_bytes(),
            ),
            (
                "write-here",
                ToClient::WriteHere {
                    request_id: 7,
                    chunk_number: 1,
                    remote,
                }
                .to_bytes(),
            ),
            (
                "entries",
                ToClient::Entries {
                    request_id: 7,
                    entries,
                }
                .to_bytes(),
            ),
            ("reply", reply.to_bytes()),
            (
                "closing",
                ToClient::Closing(slow_down_rejection()).to_bytes(),
            ),
        ];
        replay("types_native", native, &seeds);
    }

    #[test]
    fn batch_messages_round_trip() {
        use crate::native::batch::{ItemResult, ReadItem, WriteItem};
        use crate::native::{
            Content, Operation, Precondition, Range, Refusal, Request, Response, Retry,
            TransferMode,
        };
        use crate::shard_service::BlockRange;
        let destination = Remote {
            address: 0x7f00_0000_1000,
            bytes: 1 << 20,
            key: u64::MAX,
        };
        let encode_request = |operation| {
            let request = Request {
                bucket: "b".into(),
                key: String::new(),
                expected_owner: None,
                operation,
            };
            ToGateway::Request {
                request_id: 7,
                request,
            }
            .to_bytes()
        };
        let get_many = Operation::GetMany {
            count: 2,
            destination: Some(destination),
        };
        let read_item = |range| ReadItem {
            key: "k".into(),
            range,
        };
        let read_items = ToGateway::ReadItems {
            request_id: 7,
            items: vec![read_item(Range::All), read_item(Range::From(1, Some(9)))],
        };
        let write_items = ToGateway::WriteItems {
            request_id: 7,
            items: vec![WriteItem {
                key: "k".into(),
                headers: Headers::default(),
                precondition: Precondition::Absent,
                content: Content {
                    size: 5,
                    digest: [9; 32],
                    md5: None,
                    checksum: None,
                    checksum_kind: None,
                    mode: TransferMode::Inline,
                },
            }],
        };
        let stored_response = Response::Stored {
            etag: ETag {
                md5: [1; 16],
                parts: None,
            },
            checksums: Vec::new(),
        };
        let rejection = Refusal {
            code: "SlowDown".into(),
            message: "later".into(),
            retry: Retry::Later,
        };
        let to_item_result = |result| ItemResult {
            offset_or_size: 300,
            result,
        };
        let item_results = ToClient::ItemResults {
            request_id: 7,
            results: [Ok(stored_response), Err(rejection)]
                .map(to_item_result)
                .into(),
        };
        let seeds = [
            ("get-many", encode_request(get_many)),
            ("put-many", encode_request(Operation::PutMany { count: 1 })),
            ("read-items", read_items.to_bytes()),
            ("write-items", write_items.to_bytes()),
            ("item-results", item_results.to_bytes()),
        ];
        replay("types_native", native, &seeds);

        let range = BlockRange {
            shard: sample_shard(2),
            offset: 16 << 10,
            bytes: 5000,
        };
        let fetch_many = ToNode::FetchMany {
            request_id: 4,
            ranges: vec![range; 2],
            destination,
        };
        let shard_checksums = ShardChecksums {
            payload_bytes: 32 << 10,
            block_sums: vec![1, u64::MAX],
        };
        let fetched_many = FromNode::FetchedMany {
            request_id: 4,
            results: vec![Ok(shard_checksums), Err(ShardError::NotFound)],
        };
        let seeds = [
            ("fetch-many", fetch_many.to_bytes()),
            ("fetched-many", fetched_many.to_bytes()),
        ];
        replay("types_messages", messages, &seeds);
    }

    #[test]
    fn rdma_tokens_round_trip() {
        use crate::rdma_token::control::{HeaderList, TransferDirection};
        use crate::rdma_token::{DcDescriptor, Psn, QueuePairToken, RcToken, SessionId};
        let session = SessionId([0xab; 16]);
        let psn = Psn::new(0xa1_b2c3);
        let mut gid = [0; 16];
        gid[10..].copy_from_slice(&[0xff, 0xff, 10, 0, 0, 7]);
        let queue_pair_token = QueuePairToken::new(0x3344, gid, 1, 0);
        let staging_buffer_token = QueuePairToken {
            key: 77,
            address: 1 << 40,
            bytes: 4096,
            ..queue_pair_token
        };
        let address = 0x7f12_a400_0000;
        let bytes = 1 << 20;
        let key = 77;
        let dc_descriptor = DcDescriptor {
            address,
            bytes,
            key,
            lid: 0,
            dc_target_number: 0x12ab,
            gid: Some(gid),
            appended_buffer: None,
        };
        let descriptor_with_buffer = DcDescriptor {
            appended_buffer: Some((address, 1 << 20)),
            ..dc_descriptor
        };
        let rc_token = RcToken {
            session,
            address,
            bytes: 1 << 20,
            key,
        };
        let format_headers = |headers: HeaderList| {
            let lines = headers
                .iter()
                .map(|(name, value)| format!("{name}: {value}\n"));
            lines.collect::<String>().into_bytes()
        };
        let cookie = 0xdead_beef;
        let direction = TransferDirection::Put;
        let object_path = "/bucket/a%20key".to_owned();
        let prepare_request = PrepareRequest {
            queue_pair: queue_pair_token,
            psn,
            cookie,
            op: direction,
            object_path,
            bytes: 4096,
            offset: 0,
        };
        let seeds = [
            ("dc", dc_descriptor.to_string().into_bytes()),
            (
                "dc-with-buffer",
                format!("{descriptor_with_buffer};").into_bytes(),
            ),
            ("rc", rc_token.to_string().into_bytes()),
            ("queue-pair", queue_pair_token.to_string().into_bytes()),
            (
                "queue-pair-with-buffer",
                format!("{queue_pair_token}:7f12a4000000:100000").into_bytes(),
            ),
            (
                "connect",
                format_headers(
                    Connect {
                        queue_pair: queue_pair_token,
                        psn,
                    }
                    .to_headers(),
                ),
            ),
            (
                "connected",
                format_headers(
                    ConnectResponse {
                        session,
                        queue_pair: queue_pair_token,
                        psn,
                    }
                    .to_headers(),
                ),
            ),
            ("prepare", format_headers(prepare_request.to_headers())),
            (
                "prepared",
                format_headers(
                    ConnectResponse {
                        session,
                        queue_pair: staging_buffer_token,
                        psn,
                    }
                    .to_prepare_headers(),
                ),
            ),
            (
                "ready",
                format_headers(
                    ReadyRequest {
                        session,
                        cookie,
                        queue_pair_number: Some(0x3344),
                        address,
                        key,
                    }
                    .to_headers(),
                ),
            ),
        ];
        replay("types_rdma_token", rdma_token, &seeds);
    }

    #[test]
    fn rows_round_trip() {
        let version = CommandId {
            lease: LeaseId(70_000),
            sequence: 12,
        };
        let build_manifest = |body| Manifest {
            version,
            size: 20 << 20,
            etag: ETag {
                md5: [0xab; 16],
                parts: Some(2),
            },
            modified_ms: 1_900_000_000_000,
            checksums: vec![Checksum {
                kind: ChecksumKind::Crc64Nvme,
                value: vec![1; 8],
                parts: None,
            }],
            headers: Headers(vec![
                ("content-type".into(), "text/plain".into()),
                ("x-amz-meta-a".into(), "ä".into()),
            ]),
            body,
        };
        let extents = vec![
            Extent {
                stripe: sample_stripe_id(),
                offset: 64,
                bytes: 10 << 20
            };
            2
        ];
        let parts = vec![PartRef {
            number: 1,
            version,
            bytes: 20 << 20,
        }];
        let row = StripeRow {
            id: sample_stripe_id(),
            group: PlacementGroupId(77),
            epoch: Epoch(8),
            data_bytes: 10 << 20,
            live_bytes: 5000,
            digests: std::array::from_fn(|index| Digest([index as u8; 16])),
            overrides: vec![PlacementOverride {
                index: ShardIndex::new(13).unwrap(),
                disk: DiskId(1 << 30),
            }],
        };
        let seeds = [
            (
                "manifest",
                build_manifest(Body::Extents(extents)).to_bytes(),
            ),
            (
                "empty-object",
                build_manifest(Body::Extents(Vec::new())).to_bytes(),
            ),
            (
                "manifest-of-parts",
                build_manifest(Body::Parts {
                    upload: UploadId(version),
                    parts,
                })
                .to_bytes(),
            ),
            ("stripe-row", row.to_bytes()),
        ];
        replay("types_rows", manifests_and_stripe_rows, &seeds);
    }

    #[test]
    fn names_are_canonical() {
        let upload_id = UploadId(CommandId {
            lease: LeaseId(70_000),
            sequence: 0xfeed,
        });
        let seeds = [
            ("upload", upload_id.to_string().into_bytes()),
            ("bucket", b"my-bucket.v2".to_vec()),
            ("key", "photos/2026/ä ö.jpg".into()),
            ("address", b"192.168.0.1".to_vec()),
        ];
        replay("types_names", names, &seeds);
    }
}
