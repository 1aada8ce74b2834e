//! Tests that the native protocol's codecs round-trip valid messages and reject everything else.
#![cfg(test)]

use super::login::{
    LoginSecrets, SigningKey, TransportBinding, format_date, parse_date_to_epoch_days,
    transport_code,
};
use super::*;
use crate::{Checksum, ChecksumKind, ETag, Headers, Remote, Wire};
use proptest::collection::vec;
use proptest::prelude::*;

fn any_remote_buffer() -> impl Strategy<Value = Remote> {
    (any::<u64>(), any::<u32>(), any::<u64>()).prop_map(|(address, bytes, key)| Remote {
        address,
        bytes,
        key,
    })
}

fn etags() -> impl Strategy<Value = ETag> {
    (any::<[u8; 16]>(), any::<Option<u32>>()).prop_map(|(md5, parts)| ETag { md5, parts })
}

fn checksums() -> impl Strategy<Value = Checksum> {
    (vec(any::<u8>(), 0..40), any::<Option<u32>>()).prop_map(|(value, parts)| Checksum {
        kind: ChecksumKind::Crc32c,
        value,
        parts,
    })
}

fn any_headers() -> impl Strategy<Value = Headers> {
    vec((".{0,20}", ".{0,20}"), 0..4).prop_map(Headers)
}

fn any_read_options() -> impl Strategy<Value = Read> {
    let range = prop_oneof![
        Just(Range::All),
        (any::<u64>(), any::<Option<u64>>()).prop_map(|(first, end)| Range::From(first, end)),
        any::<u64>().prop_map(Range::Last),
        any::<u32>().prop_map(Range::Part),
    ];
    let etag_match = || {
        proptest::option::of(prop_oneof![
            Just(Tag::Any),
            vec(etags(), 0..3).prop_map(Tag::OneOf)
        ])
    };
    let if_range = proptest::option::of(prop_oneof![
        etags().prop_map(IfRange::Is),
        any::<i64>().prop_map(IfRange::Date)
    ]);
    (
        range,
        etag_match(),
        etag_match(),
        any::<Option<i64>>(),
        any::<Option<i64>>(),
        if_range,
    )
        .prop_map(
            |(range, matches, none_matches, modified_since, unmodified_since, if_range)| Read {
                range,
                conditions: Conditions {
                    matches,
                    none_matches,
                    modified_since,
                    unmodified_since,
                },
                if_range,
            },
        )
}

fn any_content() -> impl Strategy<Value = Content> {
    let mode = prop_oneof![
        Just(TransferMode::Inline),
        Just(TransferMode::Push),
        vec(any_remote_buffer(), 0..4).prop_map(TransferMode::Pull)
    ];
    (
        any::<u64>(),
        any::<[u8; 32]>(),
        any::<Option<[u8; 16]>>(),
        proptest::option::of(checksums()),
        mode,
    )
        .prop_map(|(size, digest, md5, checksum, mode)| Content {
            size,
            digest,
            md5,
            checksum,
            checksum_kind: Some(ChecksumKind::Sha1),
            mode,
        })
}

fn any_precondition() -> impl Strategy<Value = Precondition> {
    prop_oneof![
        Just(Precondition::None),
        Just(Precondition::Absent),
        Just(Precondition::Present),
        vec(etags(), 0..3).prop_map(Precondition::Match),
    ]
}

fn any_part_list() -> impl Strategy<Value = Vec<NamedPart>> {
    let part = (any::<u32>(), etags(), proptest::option::of(checksums())).prop_map(
        |(number, etag, checksum)| NamedPart {
            number,
            etag,
            checksum,
        },
    );
    vec(part, 0..5)
}

fn any_operation() -> impl Strategy<Value = Operation> {
    let start = prop_oneof![
        Just(From::Start),
        ".{0,20}".prop_map(From::After),
        ".{0,20}".prop_map(From::Token)
    ];
    prop_oneof![
        any_read_options().prop_map(Operation::Head),
        (
            any_read_options(),
            proptest::option::of(any_remote_buffer())
        )
            .prop_map(|(read, destination)| Operation::Get { read, destination }),
        (any_headers(), any_precondition(), any_content()).prop_map(
            |(headers, precondition, content)| {
                Operation::Put {
                    headers,
                    precondition,
                    content,
                }
            }
        ),
        any_precondition().prop_map(|precondition| Operation::Delete { precondition }),
        (".{0,9}", ".{0,3}", start, any::<u64>(), any::<u32>()).prop_map(
            |(prefix, delimiter, start, limit, window)| Operation::List {
                prefix,
                delimiter,
                start,
                limit,
                window
            }
        ),
        any_headers().prop_map(|headers| Operation::CreateUpload {
            headers,
            checksum: Some((ChecksumKind::Crc32, true))
        }),
        (".{0,30}", any::<u32>(), any_content()).prop_map(|(upload, number, content)| {
            Operation::UploadPart {
                upload,
                number,
                content,
            }
        }),
        (
            ".{0,30}",
            any::<u32>(),
            any_part_list(),
            any_precondition(),
            any::<Option<bool>>(),
            any::<Option<u64>>()
        )
            .prop_map(|(upload, count, parts, precondition, full_object, size)| {
                Operation::CompleteUpload {
                    upload,
                    count,
                    parts,
                    precondition,
                    checksum: None,
                    full_object,
                    size,
                }
            }),
        ".{0,30}".prop_map(|upload| Operation::AbortUpload { upload }),
    ]
}

fn any_message_to_gateway() -> impl Strategy<Value = ToGateway> {
    let bucket_key_owner = (".{0,20}", ".{0,20}", proptest::option::of(".{0,9}"));
    let customer_key_byte = proptest::option::of(any::<u8>());
    prop_oneof![
        (
            any::<u32>(),
            bucket_key_owner.boxed(),
            any_operation().boxed(),
            customer_key_byte
        )
            .prop_map(
                |(id, (bucket, key, expected_owner), operation, customer_key_byte)| {
                    let request = Request {
                        bucket,
                        key,
                        expected_owner,
                        operation,
                    };
                    match customer_key_byte {
                        Some(byte) => ToGateway::RequestWithKey {
                            request_id: id,
                            request,
                            key: super::CustomerKey([byte; 32]),
                        },
                        None => ToGateway::Request {
                            request_id: id,
                            request,
                        },
                    }
                }
            ),
        (any::<u32>(), any::<u32>()).prop_map(|(id, chunk)| ToGateway::Written {
            request_id: id,
            chunk_number: chunk
        }),
        (any::<u32>(), any_part_list()).prop_map(|(id, parts)| ToGateway::MoreParts {
            request_id: id,
            parts
        }),
        (any::<u32>(), any::<u32>()).prop_map(|(id, messages)| ToGateway::MoreEntries {
            request_id: id,
            message_count: messages
        }),
    ]
}

fn any_message_to_client() -> impl Strategy<Value = ToClient> {
    let error = (".{0,20}", ".{0,40}").prop_map(|(code, message)| Refusal {
        code,
        message,
        retry: Retry::OutcomeUnknown,
    });
    let error = error.boxed();
    let object = (
        any::<u64>(),
        etags(),
        any::<u64>(),
        any_headers(),
        vec(checksums(), 0..3),
    )
        .prop_map(|(size, etag, modified_ms, headers, checksums)| ObjectInfo {
            size,
            etag,
            modified_ms,
            headers,
            checksums,
            parts: None,
        });
    let object = object.boxed();
    let response = prop_oneof![
        (object.clone(), any::<(u64, u64)>())
            .prop_map(|(object, range)| Response::Object { object, range }),
        (object.clone(), any::<(u64, u64)>(), any::<[u8; 32]>()).prop_map(
            |(object, range, digest)| {
                Response::Read {
                    object,
                    range,
                    digest,
                }
            }
        ),
        object.prop_map(|object| Response::NotModified { object }),
        (etags(), vec(checksums(), 0..3))
            .prop_map(|(etag, checksums)| Response::Stored { etag, checksums }),
        Just(Response::Deleted),
        (any::<u64>(), proptest::option::of(".{0,20}")).prop_map(
            |(entries, continuation_token)| {
                Response::Listed {
                    entries,
                    continuation_token,
                }
            }
        ),
        ".{0,30}".prop_map(|upload| Response::UploadCreated { upload }),
        (etags(), proptest::option::of(checksums()))
            .prop_map(|(etag, checksum)| Response::Completed { etag, checksum }),
        (proptest::option::of(".{0,32}"), any::<bool>())
            .prop_map(|(version, is_marker)| Response::VersionDeleted { version, is_marker }),
    ];
    let result = prop_oneof![response.prop_map(Ok), error.clone().prop_map(Err)];
    let slot = (any::<u16>(), any_remote_buffer())
        .prop_map(|(index, remote)| RequestSlot { index, remote })
        .boxed();
    prop_oneof![
        (vec(slot.clone(), 0..5), any::<u32>(), ".{0,5}").prop_map(
            |(slots, requests_max, transport)| {
                ToClient::Welcome(Welcome {
                    slots,
                    requests_max,
                    transport,
                })
            }
        ),
        (any::<u32>(), any::<u32>(), any_remote_buffer()).prop_map(|(id, chunk, remote)| {
            ToClient::WriteHere {
                request_id: id,
                chunk_number: chunk,
                remote,
            }
        }),
        (any::<u32>(), ".{0,20}").prop_map(|(id, prefix)| ToClient::Entries {
            request_id: id,
            entries: vec![Entry::CommonPrefix(prefix)]
        }),
        (any::<u32>(), ".{0,20}").prop_map(|(id, prefix)| ToClient::Versions {
            request_id: id,
            entries: vec![VersionEntry::CommonPrefix(prefix)]
        }),
        (any::<u32>(), proptest::option::of(slot), ".{0,5}", result).prop_map(
            |(id, slot, fabric, result)| ToClient::Reply {
                request_id: id,
                slot,
                fabric,
                result
            }
        ),
        error.prop_map(ToClient::Closing),
    ]
}

fn build_frame(key: [u8; 32], sequence: u64, message: &[u8]) -> Vec<u8> {
    let mut signer = FrameSigner::new(key);
    (0..sequence).for_each(|_| signer.advance_sequence());
    [&signer.header(message).unwrap()[..], message].concat()
}

proptest! {
    #[test]
    fn messages_round_trip(client_message in any_message_to_gateway(), gateway_message in any_message_to_client()) {
        prop_assert_eq!(request::decode(&client_message.to_bytes()).unwrap(), client_message);
        prop_assert_eq!(response::decode(&gateway_message.to_bytes()).unwrap(), gateway_message);
    }

    #[test]
    fn truncated_messages_are_rejected(client_message in any_message_to_gateway(), gateway_message in any_message_to_client(), cut_index in any::<proptest::sample::Index>()) {
        let bytes = client_message.to_bytes();
        prop_assert!(request::decode(&bytes[..cut_index.index(bytes.len())]).is_err());
        let bytes = gateway_message.to_bytes();
        prop_assert!(response::decode(&bytes[..cut_index.index(bytes.len())]).is_err());
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..300)) {
        let _ = request::decode(&bytes);
        let _ = response::decode(&bytes);
        let _ = Login::from_bytes(&bytes);
        let _ = LoginResponse::from_bytes(&bytes);
        let _ = Greeting::decode(&bytes);
        prop_assert!(frame::open(&[1; 32], 0, &bytes).is_err());
        let _ = parse_date_to_epoch_days(&String::from_utf8_lossy(&bytes));
    }

    #[test]
    fn frame_opens_only_if_intact_and_in_sequence(
        key in any::<[u8; 32]>(), message in vec(any::<u8>(), 0..200), trailing in vec(any::<u8>(), 0..50), sequence in 0u64..9,
        flip_index in any::<proptest::sample::Index>(), bit in 0u32..8,
    ) {
        let mut bytes = build_frame(key, sequence, &message);
        bytes.extend_from_slice(&trailing);
        prop_assert_eq!(frame::open(&key, sequence, &bytes), Ok((&message[..], &trailing[..])));
        prop_assert_eq!(
            frame::open(&key, sequence + 1, &bytes),
            Err(FrameError::OutOfSequence { found: sequence, expected: sequence + 1 })
        );
        let wrong_key = [key[0] ^ 1; 32];
        prop_assert!(frame::open(&wrong_key, sequence, &bytes).is_err());
        let authenticated_len = HEADER_BYTES + message.len();
        prop_assert!(frame::open(&key, sequence, &bytes[..authenticated_len - 1]).is_err());
        bytes[flip_index.index(authenticated_len)] ^= 1 << bit;
        prop_assert!(frame::open(&key, sequence, &bytes).is_err());
    }

    #[test]
    fn day_numbers_and_dates_round_trip(day in -700_000i64..2_000_000) {
        prop_assert_eq!(parse_date_to_epoch_days(&format_date(day)), Some(day));
    }
}

#[test]
fn each_frame_is_accepted_only_once() {
    let mut verifier = FrameVerifier::new([7; 32]);
    let frames: Vec<Vec<u8>> = (0..3)
        .map(|sequence| build_frame([7; 32], sequence, b"hello"))
        .collect();
    assert!(verifier.open(&frames[0]).is_ok());
    assert_eq!(
        verifier.open(&frames[0]),
        Err(FrameError::OutOfSequence {
            found: 0,
            expected: 1
        }),
        "a replayed frame must be rejected"
    );
    assert_eq!(
        verifier.open(&frames[2]),
        Err(FrameError::OutOfSequence {
            found: 2,
            expected: 1
        }),
        "a reordered frame must be rejected"
    );
    assert!(verifier.open(&frames[1]).is_ok());
    assert!(
        verifier.open(&build_frame([8; 32], 2, b"hello")).is_err(),
        "a frame signed with the other direction's key must be rejected"
    );
}

#[test]
fn dates_match_the_calendar() {
    for (date, epoch_day) in [
        ("19700101", 0),
        ("20000229", 11_016),
        ("20261128", 20_785),
        ("20240301", 19_783),
    ] {
        assert_eq!(
            (parse_date_to_epoch_days(date), format_date(epoch_day)),
            (Some(epoch_day), date.to_owned())
        );
    }
    for invalid_date in [
        "",
        "2026112",
        "20261301",
        "20260132",
        "2026-1-1",
        "202611281",
    ] {
        assert_eq!(
            parse_date_to_epoch_days(invalid_date),
            None,
            "{invalid_date}"
        );
    }
}

#[test]
fn signing_key_matches_aws_example() {
    // The secret and date come from the example in the AWS General Reference, but the service is
    // `s3`. The expected key was computed with Python's `hmac` module.
    let key = SigningKey::derive_for_s3(
        "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY",
        "20150830",
        "us-east-1",
    );
    let expected = [
        0x32, 0xf7, 0x80, 0x51, 0xdc, 0xde, 0x24, 0xc5, 0x52, 0x81, 0x1d, 0x65, 0x4f, 0x4a, 0x76,
        0x91, 0x12, 0xbb, 0x83, 0x4b, 0x03, 0x97, 0x5c, 0xdd, 0x6b, 0x1f, 0xd7, 0xd1, 0x62, 0x48,
        0xc2, 0x69,
    ];
    assert_eq!(key.expose_secret(), expected);
}

#[test]
fn proofs_match_only_for_identical_inputs() {
    let credential_scope = ("alice", "20261128", "us-east-1");
    let client_greeting = Greeting::new([1; 32]);
    let gateway_greeting = Greeting::new([2; 32]);
    let derive_secrets = |secret: &str,
                          client_greeting: &Greeting,
                          gateway_greeting: &Greeting,
                          transport_byte: u8,
                          credential_scope: (&str, &str, &str)| {
        LoginSecrets::new(
            SigningKey::derive_for_s3(secret, credential_scope.1, credential_scope.2),
            client_greeting,
            gateway_greeting,
            transport_byte,
            credential_scope,
        )
    };
    let client_secrets = derive_secrets(
        "secret",
        &client_greeting,
        &gateway_greeting,
        1,
        credential_scope,
    );
    let gateway_secrets = derive_secrets(
        "secret",
        &client_greeting,
        &gateway_greeting,
        1,
        credential_scope,
    );
    assert!(
        gateway_secrets.verify_client_proof(client_secrets.client_proof())
            && client_secrets.verify_gateway_proof(gateway_secrets.gateway_proof())
    );
    assert_eq!(
        client_secrets.session_keys().to_client,
        gateway_secrets.session_keys().to_client
    );
    assert_ne!(
        client_secrets.session_keys().to_client,
        client_secrets.session_keys().to_gateway
    );
    assert!(
        !gateway_secrets.verify_client_proof(gateway_secrets.gateway_proof()),
        "the gateway's own proof must not be accepted as a client proof"
    );
    for mismatched_secrets in [
        derive_secrets(
            "Secret",
            &client_greeting,
            &gateway_greeting,
            1,
            credential_scope,
        ),
        derive_secrets(
            "secret",
            &gateway_greeting,
            &client_greeting,
            1,
            credential_scope,
        ),
        derive_secrets(
            "secret",
            &client_greeting,
            &gateway_greeting,
            2,
            credential_scope,
        ),
        derive_secrets(
            "secret",
            &client_greeting,
            &gateway_greeting,
            1,
            ("alic", "e20261128", "us-east-1"),
        ),
        derive_secrets(
            "secret",
            &client_greeting,
            &gateway_greeting,
            1,
            ("alice", "20261129", "us-east-1"),
        ),
        derive_secrets(
            "secret",
            &client_greeting,
            &Greeting::new([3; 32]),
            1,
            credential_scope,
        ),
    ] {
        assert!(!gateway_secrets.verify_client_proof(mismatched_secrets.client_proof()));
    }
    assert_eq!(
        Greeting::decode(&client_greeting.encode()),
        Ok(client_greeting)
    );
    assert_eq!(
        ["shm", "tcp", "verbs", "x"].map(transport_code),
        [1, 2, 3, 0]
    );
}

#[test]
fn login_is_bound_to_its_encrypted_connection() {
    let make_greeting = |can_encrypt| Greeting::new([1; 32]).with_encryption(can_encrypt);
    assert!(make_greeting(true).can_encrypt() && !make_greeting(false).can_encrypt());
    let compute_proof = |can_encrypt, channel_binding| {
        let signing_key = SigningKey::derive_for_s3("secret", "20261224", "here");
        let credential_scope = ("user", "20261224", "here");
        let transport =
            TransportBinding::new("tcp", channel_binding, false, &make_greeting(can_encrypt))
                .unwrap();
        LoginSecrets::new(
            signing_key,
            &make_greeting(can_encrypt),
            &Greeting::new([2; 32]),
            transport,
            credential_scope,
        )
        .client_proof()
    };
    let proofs = [
        compute_proof(true, None),
        compute_proof(false, None),
        compute_proof(true, Some([1; 32])),
        compute_proof(true, Some([2; 32])),
    ];
    assert!(
        (1..4).all(|i| !proofs[..i].contains(&proofs[i])),
        "each greeting and channel binding must yield a different proof"
    );
    let is_accepted = |wants_encryption, can_encrypt| {
        TransportBinding::new("tcp", None, wants_encryption, &make_greeting(can_encrypt)).is_some()
    };
    assert_eq!(
        [
            is_accepted(true, true),
            is_accepted(true, false),
            is_accepted(false, true)
        ],
        [false, true, true]
    );
}
