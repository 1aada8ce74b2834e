//! Tests that descriptors and control messages round-trip, that real clients' formats are accepted,
//! and that invalid input is rejected.
#![cfg(test)]

use super::control::{
    Connect, ConnectResponse, ControlError, HeaderList, PrepareRequest, ReadyRequest,
    TransferDirection,
};
use super::headers::{COOKIE, MR_ADDR, OFFSET, OP, PROTOCOL, PSN, QPN, REPLY, SIZE, TARGET, TOKEN};
use super::*;
use proptest::prelude::*;

/// A cuObject descriptor (81 characters) for RoCE v2 on 10.0.0.7.
const DC_DESCRIPTOR_TEXT: &str =
    "00007f12a4000000:00100000:0001a2b3:0000:0012ab:1:00000000000000000000ffff0a000007";

fn any_dc_descriptor() -> impl Strategy<Value = DcDescriptor> {
    let gid = any::<Option<[u8; 16]>>();
    let appended_buffer = any::<Option<(u64, u64)>>();
    (
        any::<u64>(),
        any::<u32>(),
        any::<u32>(),
        any::<u16>(),
        0..1u32 << 24,
        gid,
        appended_buffer,
    )
        .prop_map(
            |(address, bytes, remote_key, lid, dc_target_number, gid, appended_buffer)| {
                DcDescriptor {
                    address,
                    bytes,
                    key: remote_key,
                    lid,
                    dc_target_number,
                    gid,
                    appended_buffer,
                }
            },
        )
}

fn any_rc_token() -> impl Strategy<Value = RcToken> {
    (any::<[u8; 16]>(), any::<u64>(), 1..u64::MAX, any::<u32>())
        .prop_filter("inside the address space", |(_, address, bytes, _)| {
            address.checked_add(bytes - 1).is_some()
        })
        .prop_map(|(session_bytes, address, bytes, remote_key)| RcToken {
            session: SessionId(session_bytes),
            address,
            bytes,
            key: remote_key,
        })
}

fn any_queue_pair_token() -> impl Strategy<Value = QueuePairToken> {
    let port_address = (any::<[u8; 16]>(), any::<u8>(), any::<u16>());
    (
        any::<u32>(),
        port_address,
        any::<u32>(),
        any::<u64>(),
        any::<u64>(),
    )
        .prop_map(
            |(queue_pair_number, (gid, port, lid), remote_key, address, bytes)| QueuePairToken {
                key: remote_key,
                address,
                bytes,
                ..QueuePairToken::new(queue_pair_number, gid, port, lid)
            },
        )
}

fn any_psn() -> impl Strategy<Value = Psn> {
    any::<u32>().prop_map(Psn::new)
}

proptest! {
    #[test]
    fn descriptors_round_trip(dc in any_dc_descriptor(), rc in any_rc_token(), queue_pair_token in any_queue_pair_token(), buffer in any::<Option<(u64, u64)>>()) {
        let dc_text = dc.to_string();
        prop_assert_eq!(dc_text.len(), if dc.appended_buffer.is_some() { 115 } else { 81 });
        prop_assert_eq!((dc_text.clone() + ";").parse(), Ok(Token::Dc(dc)));
        for token in [Token::Dc(dc), Token::Rc(rc), Token::QueuePair(queue_pair_token, buffer)] {
            let text = token.to_string();
            prop_assert_eq!(text.parse::<Token>(), Ok(token.clone()));
            prop_assert_eq!(text.to_ascii_uppercase().replace("RC:", "rc:").parse::<Token>(), Ok(token));
        }
    }

    #[test]
    fn parsing_arbitrary_text_never_panics(text in "[rc:0-9a-fA-F;é]{0,140}") {
        if let Ok(token) = text.parse::<Token>() {
            prop_assert_eq!(token.to_string().parse::<Token>(), Ok(token));
        }
    }

    #[test]
    fn control_messages_round_trip(
        queue_pair_token in any_queue_pair_token(),
        psn in any_psn(),
        cookie in any::<u32>(),
        (session, number, address, key) in (any::<[u8; 16]>(), any::<u32>(), any::<u64>(), any::<u32>()),
        (bytes, offset) in (1..=control::HIPOBJ_BYTES_MAX, 0..u64::MAX >> 1),
        is_put in any::<bool>(),
    ) {
        let connect = Connect { queue_pair: queue_pair_token, psn };
        prop_assert_eq!(Connect::from_headers(&connect.to_headers()[..]), Ok(connect));
        let session = SessionId(session);
        let connected = ConnectResponse { session, queue_pair: queue_pair_token, psn };
        prop_assert_eq!(ConnectResponse::from_headers(&connected.to_headers()[..]), Ok(connected));
        prop_assert_eq!(ConnectResponse::from_headers(&connected.to_prepare_headers()[..]), Ok(connected));
        let op = if is_put { TransferDirection::Put } else { TransferDirection::Get };
        let prepare = PrepareRequest { queue_pair: queue_pair_token, psn, cookie, op, object_path: "/b/k%20".to_owned(), bytes, offset };
        prop_assert_eq!(PrepareRequest::from_headers(&prepare.to_headers()[..]), Ok(prepare));
        let ready = ReadyRequest { session, cookie, queue_pair_number: Some(number).filter(|number| *number != 0), address, key };
        prop_assert_eq!(ReadyRequest::from_headers(&ready.to_headers()[..]), Ok(ready));
    }
}

#[test]
fn parses_descriptors_of_third_party_clients() {
    let Ok(Token::Dc(descriptor)) = DC_DESCRIPTOR_TEXT.parse() else {
        panic!("{:?}", DC_DESCRIPTOR_TEXT.parse::<Token>())
    };
    assert_eq!(
        (descriptor.address, descriptor.bytes, descriptor.key),
        (0x7f12_a400_0000, 1 << 20, 0x1a2b3)
    );
    assert_eq!(
        (
            descriptor.lid,
            descriptor.dc_target_number,
            descriptor.appended_buffer
        ),
        (0, 0x12ab, None)
    );
    assert_eq!(
        descriptor.gid.map(|gid| gid[10..].to_vec()),
        Some(vec![0xff, 0xff, 10, 0, 0, 7])
    );
    let dc_with_buffer = format!("{DC_DESCRIPTOR_TEXT}:00007f12a4000000:0000000000100000");
    assert_eq!(dc_with_buffer.len(), 115);
    for text in [
        dc_with_buffer.clone(),
        dc_with_buffer + ";",
        format!("{DC_DESCRIPTOR_TEXT};"),
    ] {
        assert!(matches!(text.parse(), Ok(Token::Dc(_))), "{text}");
    }
    let rc_token_text = "rc:000102030405060708090a0b0c0d0e0f:00007f12a4000000:00100000:0001a2b3";
    assert!(
        matches!(rc_token_text.parse(), Ok(Token::Rc(token)) if token.bytes == 1 << 20 && token.session.0[15] == 15)
    );
    // Fields: transport, queue pair number, GID, rkey, address, length, port, LID. Integers are
    // little-endian.
    let queue_pair_text = [
        "01",
        "44330000",
        "00000000000000000000ffff0a000007",
        "b3a20100",
        "000000a4127f0000",
        "0000100000000000",
        "01",
        "0000",
    ]
    .concat();
    assert_eq!(queue_pair_text.len(), QueuePairToken::HEX_DIGIT_COUNT);
    let Ok(Token::QueuePair(token, None)) = queue_pair_text.parse() else {
        panic!("{:?}", queue_pair_text.parse::<Token>())
    };
    assert_eq!(
        (token.transport, token.number, token.key),
        (QueuePairTransport::Rc, 0x3344, 0x1a2b3)
    );
    assert_eq!(
        (token.address, token.bytes, token.port),
        (0x7f12_a400_0000, 1 << 20, 1)
    );
    assert!(matches!(
        format!("{queue_pair_text}:7f12a4000000:100000").parse(),
        Ok(Token::QueuePair(_, Some((_, 0x10_0000))))
    ));
}

#[test]
fn dc_descriptor_yields_transfer_buffer() {
    let buffer_with_suffix = |suffix: &str| {
        let Ok(Token::Dc(descriptor)) = format!("{DC_DESCRIPTOR_TEXT}{suffix}").parse() else {
            panic!("{suffix}")
        };
        descriptor.buffer()
    };
    let registered_range = Some((0x7f12_a400_0000, 1 << 20));
    assert_eq!(buffer_with_suffix(""), registered_range);
    assert_eq!(
        buffer_with_suffix(":00007f12a4000000:0000000000100000"),
        registered_range
    );
    assert_eq!(
        buffer_with_suffix(":00007f12a4001000:0000000000002000"),
        Some((0x7f12_a400_1000, 0x2000))
    );
    // An appended buffer outside the registered memory is ignored.
    for out_of_range_suffix in [
        ":0000000000001000:0000000000002000",
        ":00007f12a4001000:0000000000100000",
    ] {
        assert_eq!(
            buffer_with_suffix(out_of_range_suffix),
            registered_range,
            "{out_of_range_suffix}"
        );
    }
    assert_eq!(
        buffer_with_suffix(":00007f12a4001000:0000000000000000"),
        registered_range
    );
    // A buffer that is empty or ends beyond the address space is rejected.
    for invalid_text in [
        DC_DESCRIPTOR_TEXT.replace(":00100000:", ":00000000:"),
        DC_DESCRIPTOR_TEXT.replace("00007f12a4", "ffffffffff"),
    ] {
        let invalid_text = invalid_text.replace("ffffffffff000000", "ffffffffffff0000");
        let Ok(Token::Dc(descriptor)) = invalid_text.parse() else {
            panic!("{invalid_text}")
        };
        assert_eq!(descriptor.buffer(), None, "{invalid_text}");
    }
}

#[test]
fn recognizes_libfabric_descriptors() {
    for text in [
        "7f0012345000:c00000:ofi1:rxm.1:020012340a00000100ff:1f",
        "0:10:ofi10:xnet.1:0200:1:00",
    ] {
        assert_eq!(text.parse(), Ok(Token::Fabric(text.to_owned())));
        assert_eq!(text.parse::<Token>().unwrap().to_string(), text);
    }
    assert!("0:10:ofi:xnet.1:0200:1".parse::<Token>().is_err() && "ofi1".parse::<Token>().is_err());
}

#[test]
fn invalid_descriptors_are_rejected_with_a_reason() {
    let session_hex = "00".repeat(16);
    for (text, expected_fragment) in [
        (String::new(), "0 characters"),
        ("hello".to_owned(), "5 characters"),
        ("a".repeat(10_000), "10000 characters"),
        (
            DC_DESCRIPTOR_TEXT.replace("0000:0012ab", "0000:0012aZ"),
            "DC target",
        ),
        (DC_DESCRIPTOR_TEXT.replace("00100000", "0010000"), "size"),
        (DC_DESCRIPTOR_TEXT.replace(":1:", ":2:"), "GID flag"),
        (format!("{DC_DESCRIPTOR_TEXT}0"), "GID"),
        (format!("{DC_DESCRIPTOR_TEXT};;"), "GID"),
        (format!("{DC_DESCRIPTOR_TEXT}:1:2"), "appended"),
        ("rc:12:0:1:2".to_owned(), "session"),
        (format!("rc:{session_hex}:0:0:2"), "empty"),
        (
            format!("rc:{session_hex}:ffffffffffffffff:2:2"),
            "address space",
        ),
        (format!("rc:{session_hex}:0:1:123456789"), "rkey"),
        (format!("rc:{session_hex}:0:1"), "rkey"),
        (format!("rc:{session_hex}:0:1:2:3"), "fields"),
        (format!("rc:{session_hex}:-1:1:2"), "address"),
        (format!("rc:{session_hex}:+1:1:2"), "address"),
        ("2".repeat(88), "transport"),
        ("g".repeat(88), "queue pair"),
        (format!("{}:1", "01".repeat(44)), "2 fields"),
        (format!("{}::1", "01".repeat(44)), "address"),
    ] {
        let error = text.parse::<Token>().expect_err(&text).to_string();
        assert!(error.contains(expected_fragment), "{text}: {error}");
    }
}

#[test]
fn invalid_control_headers_are_rejected_with_specific_errors() {
    let prepare_request = PrepareRequest {
        queue_pair: QueuePairToken::new(7, [1; 16], 1, 0),
        psn: Psn::new(9),
        cookie: 0xdead_beef,
        op: TransferDirection::Put,
        object_path: "/bucket/key".to_owned(),
        bytes: 5,
        offset: 0,
    };
    let parse_with_header = |name: &'static str, value: Option<&str>| {
        let mut headers: HeaderList = prepare_request.to_headers();
        headers.retain(|(header_name, _)| *header_name != name);
        headers.extend(value.map(|value| (name, value.to_owned())));
        PrepareRequest::from_headers(&headers[..])
    };
    assert_eq!(
        parse_with_header(PROTOCOL, Some("hipobj-rc-v1")),
        Err(ControlError::Protocol)
    );
    assert_eq!(
        parse_with_header(PROTOCOL, None),
        Err(ControlError::Protocol)
    );
    assert_eq!(
        parse_with_header(COOKIE, None),
        Err(ControlError::Missing(COOKIE))
    );
    assert!(parse_with_header(OFFSET, None).is_ok());
    for (name, value) in [
        (OP, "DELETE"),
        (TARGET, "bucket/key"),
        (SIZE, "0"),
        (SIZE, "2147483648"),
        (SIZE, "+5"),
        (SIZE, ""),
        (OFFSET, "18446744073709551615"),
        (COOKIE, "deadbee"),
    ] {
        assert!(
            matches!(
                parse_with_header(name, Some(value)),
                Err(ControlError::Malformed(..))
            ),
            "{name} {value}"
        );
    }
    for psn in ["0", "1000000", "", "xyz"] {
        assert!(
            matches!(
                parse_with_header(PSN, Some(psn)),
                Err(ControlError::Token(_))
            ),
            "{psn}"
        );
    }
    assert_eq!(
        parse_with_header(TOKEN, Some(DC_DESCRIPTOR_TEXT)),
        Err(ControlError::NotReliable)
    );
    let dc_queue_pair = format!("00{}", &prepare_request.queue_pair.to_string()[2..]);
    assert_eq!(
        parse_with_header(TOKEN, Some(&dc_queue_pair)),
        Err(ControlError::NotReliable)
    );
    // An all-zero GID means that the client uses the gateway's RDMA device. Such a token is
    // accepted even though its transport field says DC.
    assert!(
        parse_with_header(TOKEN, Some(&"0".repeat(88)))
            .is_ok_and(|prepare_request| prepare_request.queue_pair.has_zero_gid())
    );
    let reply_headers = [(REPLY, "501".to_owned())];
    assert!(matches!(
        ConnectResponse::from_headers(&reply_headers[..]),
        Err(ControlError::Malformed(REPLY, _))
    ));
    let ready_headers = [
        (PROTOCOL, HIPOBJ_RC_V2.to_owned()),
        (COOKIE, "00000001".to_owned()),
        (super::headers::SESSION, "00".repeat(16)),
        (QPN, "0".to_owned()),
        (MR_ADDR, "xyz".to_owned()),
    ];
    assert!(matches!(
        ReadyRequest::from_headers(&ready_headers[..]),
        Err(ControlError::Malformed(MR_ADDR, _))
    ));
    assert!(
        ReadyRequest::from_headers(&ready_headers[..4])
            .is_ok_and(|ready| ready.queue_pair_number.is_none())
    );
}
