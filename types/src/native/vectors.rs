//! Computes the native protocol's test vectors from the inputs given in docs/PROTOCOL.md, and
//! compares them with the document.
#![cfg(test)]

use super::document::{assert_documented, documented_vector_hex};
use super::login::{LoginSecrets, SigningKey, TransportBinding};
use super::*;
use crate::{Checksum, ChecksumKind, ETag, Headers, Remote, Wire};

const SECRET_KEY: &str = "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY";
const CREDENTIAL_SCOPE: (&str, &str, &str) = ("alice", "20261128", "us-east-1");
const TCP_TRANSPORT_CODE: u8 = 2;
const OBJECT_DATA: &[u8] = b"tenfour";
const OBJECT_MD5: [u8; 16] = 0x7167_6e07_0789_efdd_519f_8e30_b534_b34b_u128.to_be_bytes();
const OBJECT_CRC64: [u8; 8] = 0x4bb2_40fd_7722_0188_u64.to_be_bytes();

fn greetings_and_secrets() -> (Greeting, Greeting, LoginSecrets) {
    let client_greeting = Greeting::new([3; 32]);
    let gateway_greeting = Greeting::new([4; 32]);
    let signing_key = SigningKey::derive_for_s3(SECRET_KEY, CREDENTIAL_SCOPE.1, CREDENTIAL_SCOPE.2);
    (
        client_greeting,
        gateway_greeting,
        LoginSecrets::new(
            signing_key,
            &client_greeting,
            &gateway_greeting,
            TCP_TRANSPORT_CODE,
            CREDENTIAL_SCOPE,
        ),
    )
}

fn sample_request_slot(index: u16) -> RequestSlot {
    let remote = Remote {
        address: (1 << 32) + u64::from(index) * 65_536,
        bytes: 65_536,
        key: 0x0123_4567_89ab_cdef,
    };
    RequestSlot { index, remote }
}

fn sample_put_request() -> ToGateway {
    let content = Content {
        size: OBJECT_DATA.len() as u64,
        digest: *blake3::hash(OBJECT_DATA).as_bytes(),
        md5: None,
        checksum: None,
        checksum_kind: Some(ChecksumKind::Crc64Nvme),
        mode: TransferMode::Inline,
    };
    let operation = Operation::Put {
        headers: Headers(vec![("content-type".to_owned(), "text/csv".to_owned())]),
        precondition: Precondition::Absent,
        content,
    };
    request_message(1, operation)
}

fn sample_get_request() -> ToGateway {
    let conditions = Conditions {
        matches: Some(Tag::OneOf(vec![ETag {
            md5: OBJECT_MD5,
            parts: None,
        }])),
        none_matches: None,
        modified_since: Some(-1),
        unmodified_since: Some(1_800_000_000),
    };
    let read = Read {
        range: Range::From(2, Some(6)),
        conditions,
        if_range: None,
    };
    let destination = Some(Remote {
        address: (1 << 32) + 4096,
        bytes: 4,
        key: 0xfeed,
    });
    request_message(2, Operation::Get { read, destination })
}

fn request_message(request_id: u32, operation: Operation) -> ToGateway {
    let bucket = "bucket".to_owned();
    let key = "key".to_owned();
    ToGateway::Request {
        request_id,
        request: Request {
            bucket,
            key,
            expected_owner: None,
            operation,
        },
    }
}

fn sample_put_reply() -> ToClient {
    let checksum = Checksum {
        kind: ChecksumKind::Crc64Nvme,
        value: OBJECT_CRC64.to_vec(),
        parts: None,
    };
    let response = Response::Stored {
        etag: ETag {
            md5: OBJECT_MD5,
            parts: None,
        },
        checksums: vec![checksum],
    };
    ToClient::Reply {
        request_id: 1,
        slot: Some(sample_request_slot(1)),
        fabric: "shm".to_owned(),
        result: Ok(response),
    }
}

fn sample_error_reply() -> ToClient {
    let error = Refusal {
        code: "SlowDown".to_owned(),
        message: "Later.".to_owned(),
        retry: Retry::Later,
    };
    ToClient::Reply {
        request_id: 2,
        slot: None,
        fabric: String::new(),
        result: Err(error),
    }
}

/// Signs each message as a frame, with consecutive sequence numbers. `key` is the session key of
/// the sending direction.
fn sign_frames(key: [u8; 32], messages: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut signer = FrameSigner::new(key);
    let sign_frame = |message: &Vec<u8>| {
        let header = signer.header(message).unwrap();
        signer.advance_sequence();
        [&header[..], message].concat()
    };
    messages.iter().map(sign_frame).collect()
}

#[test]
fn login_matches_documented_vectors() {
    let (client_greeting, gateway_greeting, secrets) = greetings_and_secrets();
    let (access_key, date, region) = CREDENTIAL_SCOPE;
    let access_key = access_key.to_owned();
    let date = date.to_owned();
    let region = region.to_owned();
    let login = Login {
        access_key,
        date,
        region,
        proof: secrets.client_proof(),
    };
    let session_keys = secrets.session_keys();
    assert_documented(&[
        ("client's greeting", &client_greeting.encode()),
        ("gateway's greeting", &gateway_greeting.encode()),
        (
            "signing key",
            &SigningKey::derive_for_s3(SECRET_KEY, CREDENTIAL_SCOPE.1, CREDENTIAL_SCOPE.2)
                .expose_secret(),
        ),
        ("login transcript", &secrets.transcript_hash()),
        ("client proof", &secrets.client_proof()),
        ("gateway proof", &secrets.gateway_proof()),
        ("client to gateway", &session_keys.to_gateway),
        ("gateway to client", &session_keys.to_client),
        ("Login", &login.to_bytes()),
        (
            "LoginAnswer",
            &LoginResponse::Accepted(secrets.gateway_proof()).to_bytes(),
        ),
    ]);
}

#[test]
fn encrypted_login_matches_documented_vectors() {
    let make_greeting = |nonce_byte| Greeting::new([nonce_byte; 32]).with_encryption(true);
    let client_greeting = make_greeting(3);
    let gateway_greeting = make_greeting(4);
    let binding_hex = documented_vector_hex("binding");
    let channel_binding =
        std::array::from_fn(|i| u8::from_str_radix(&binding_hex[2 * i..2 * i + 2], 16).unwrap());
    let transport =
        TransportBinding::new("tcp", Some(channel_binding), true, &gateway_greeting).unwrap();
    let signing_key = SigningKey::derive_for_s3(SECRET_KEY, CREDENTIAL_SCOPE.1, CREDENTIAL_SCOPE.2);
    let secrets = LoginSecrets::new(
        signing_key,
        &client_greeting,
        &gateway_greeting,
        transport,
        CREDENTIAL_SCOPE,
    );
    assert_documented(&[
        ("encrypted greeting", &client_greeting.encode()),
        ("encrypted proof", &secrets.client_proof()),
    ]);
}

#[test]
fn messages_and_frames_match_documented_vectors() {
    let session_keys = greetings_and_secrets().2.session_keys();
    let put_bytes = sample_put_request().to_bytes();
    let get_bytes = sample_get_request().to_bytes();
    let client_frames = sign_frames(
        session_keys.to_gateway,
        &[put_bytes.clone(), get_bytes.clone()],
    );
    let mut slot_contents = client_frames[0].clone();
    slot_contents.resize(slot_body_offset(put_bytes.len()), 0);
    slot_contents.extend_from_slice(OBJECT_DATA);
    let welcome = ToClient::Welcome(Welcome {
        slots: vec![sample_request_slot(0), sample_request_slot(1)],
        requests_max: OUTSTANDING_REQUESTS_MAX as u32,
        transport: "tcp".to_owned(),
    });
    let gateway_frames = sign_frames(
        session_keys.to_client,
        &[
            welcome.to_bytes(),
            sample_put_reply().to_bytes(),
            sample_error_reply().to_bytes(),
        ],
    );
    assert_documented(&[
        ("Put", &put_bytes),
        ("bytes of the slot", &slot_contents),
        ("Get", &get_bytes),
        ("frame of Get", &client_frames[1]),
        ("frame of Welcome", &gateway_frames[0]),
        ("frame of Stored", &gateway_frames[1]),
        ("frame of SlowDown", &gateway_frames[2]),
    ]);
}
