//! Checks that the types that the SDK exposes from `tenfour-rdma` and `tenfour-types` have not
//! changed since the release at commit be64bb09. `released/be64bb09/api.rs` does the same for the
//! SDK's own types.
//!
//! No pattern here uses `..`, and no match has a wildcard arm. Renaming or adding a field or
//! variant therefore breaks this file, as it would break a user's program.
#![allow(
    dead_code,
    unused_variables,
    deprecated,
    reason = "most of this file is only compiled"
)]
#![allow(clippy::match_same_arms, reason = "the arms only list the variants")]

use tenfour_rdma::{
    Arrival, Buffer, Exposed, ForeignCompletion, ForeignPair, Frozen, PairAddress, Provider,
    RemoteAddress,
};
use tenfour_types::native;
use tenfour_types::rdma_token::{self, control};

fn arrival_fields(arrival: Arrival) {
    let Arrival {
        value: immediate_value,
        bytes,
    } = arrival;
}

fn connect_error_variants(value: tenfour_rdma::ConnectError) {
    match value {
        tenfour_rdma::ConnectError::WrongProvider { endpoint } => {}
        tenfour_rdma::ConnectError::PrivateDataTooLong => {}
        tenfour_rdma::ConnectError::Io(_) => {}
        tenfour_rdma::ConnectError::Handshake(_) => {}
        tenfour_rdma::ConnectError::Rejected => {}
        tenfour_rdma::ConnectError::Timeout => {}
        tenfour_rdma::ConnectError::Setup(_) => {}
        tenfour_rdma::ConnectError::TooMany => {}
    }
}

fn endpoint_variants(value: tenfour_rdma::Endpoint) {
    match value {
        tenfour_rdma::Endpoint::Shm(_) => {}
        tenfour_rdma::Endpoint::Tcp(_) => {}
        tenfour_rdma::Endpoint::Verbs(_) => {}
        tenfour_rdma::Endpoint::TcpHost(_) => {}
        tenfour_rdma::Endpoint::VerbsHost(_) => {}
    }
}

fn foreign_error_variants(value: tenfour_rdma::ForeignError) {
    match value {
        tenfour_rdma::ForeignError::Device(_) => {}
        tenfour_rdma::ForeignError::Peer(_) => {}
        tenfour_rdma::ForeignError::NotSupported(_) => {}
        tenfour_rdma::ForeignError::State => {}
        tenfour_rdma::ForeignError::OtherDomain => {}
    }
}

fn grant_error_variants(value: tenfour_rdma::GrantError) {
    match value {
        tenfour_rdma::GrantError::OutOfRange => {}
        tenfour_rdma::GrantError::OtherDomain => {}
        tenfour_rdma::GrantError::TooMany => {}
        tenfour_rdma::GrantError::Disconnected => {}
        tenfour_rdma::GrantError::NoResources => {}
        tenfour_rdma::GrantError::NotShared => {}
    }
}

fn handshake_error_variants(value: tenfour_rdma::HandshakeError) {
    match value {
        tenfour_rdma::HandshakeError::Io(_) => {}
        tenfour_rdma::HandshakeError::Protocol => {}
        tenfour_rdma::HandshakeError::WrongKey => {}
        tenfour_rdma::HandshakeError::HelloTooLong => {}
    }
}

fn lease_error_variants(value: tenfour_rdma::LeaseError) {
    match value {
        tenfour_rdma::LeaseError::LargerThanPool {
            bytes,
            capacity_bytes,
        } => {}
        tenfour_rdma::LeaseError::Overloaded => {}
    }
}

fn open_error_variants(value: tenfour_rdma::OpenError) {
    match value {
        tenfour_rdma::OpenError::NoProvider => {}
        tenfour_rdma::OpenError::Memory { bytes, source } => {}
        tenfour_rdma::OpenError::Device { bytes, source } => {}
        tenfour_rdma::OpenError::Unavailable(_) => {}
    }
}

fn operation_error_variants(value: tenfour_rdma::OperationError) {
    match value {
        tenfour_rdma::OperationError::RemoteAccess => {}
        tenfour_rdma::OperationError::LocalProtection => {}
        tenfour_rdma::OperationError::Flushed => {}
        tenfour_rdma::OperationError::ReceiverNotReady => {}
        tenfour_rdma::OperationError::RetryExceeded => {}
        tenfour_rdma::OperationError::MessageTooLong => {}
        tenfour_rdma::OperationError::RemoteOperation => {}
    }
}

fn pair_address_fields(value: PairAddress) {
    let PairAddress {
        number,
        gid,
        psn,
        port,
        lid,
    } = value;
}

fn provider_variants(value: Provider) {
    match value {
        Provider::Shm => {}
        Provider::Tcp => {}
        Provider::Verbs => {}
    }
}

fn remote_address_fields(value: RemoteAddress) {
    let RemoteAddress { address, key } = value;
}

fn tunables_fields(value: tenfour_rdma::Tunables) {
    let tenfour_rdma::Tunables {
        operation_timeout,
        receiver_not_ready_timer,
        receiver_not_ready_retries,
        spin,
        traffic_class,
        service_level,
    } = value;
}

fn checksum_fields(value: tenfour_types::Checksum) {
    let tenfour_types::Checksum { kind, value, parts } = value;
}

fn checksum_kind_variants(value: tenfour_types::ChecksumKind) {
    match value {
        tenfour_types::ChecksumKind::Crc32 => {}
        tenfour_types::ChecksumKind::Crc32c => {}
        tenfour_types::ChecksumKind::Crc64Nvme => {}
        tenfour_types::ChecksumKind::Sha1 => {}
        tenfour_types::ChecksumKind::Sha256 => {}
    }
}

fn etag_fields(value: tenfour_types::ETag) {
    let tenfour_types::ETag { md5, parts } = value;
}

fn host_port_variants(value: tenfour_types::HostPort) {
    match value {
        tenfour_types::HostPort::Ip(_) => {}
        tenfour_types::HostPort::Name(_) => {}
    }
}

fn name_error_variants(value: tenfour_types::NameError) {
    match value {
        tenfour_types::NameError::Bucket => {}
        tenfour_types::NameError::Key => {}
    }
}

fn wire_encryption_variants(value: tenfour_types::WireEncryption) {
    match value {
        tenfour_types::WireEncryption::Auto => {}
        tenfour_types::WireEncryption::Always => {}
        tenfour_types::WireEncryption::Never => {}
    }
}

fn conditions_fields(value: native::Conditions) {
    let native::Conditions {
        matches,
        none_matches,
        modified_since,
        unmodified_since,
    } = value;
}

fn entry_variants(value: native::Entry) {
    match value {
        native::Entry::Object {
            key,
            size,
            etag,
            modified_ms,
            checksums,
        } => {}
        native::Entry::CommonPrefix(_) => {}
    }
}

fn from_variants(value: native::From) {
    match value {
        native::From::Start => {}
        native::From::After(_) => {}
        native::From::Token(_) => {}
    }
}

fn if_range_variants(value: native::IfRange) {
    match value {
        native::IfRange::Is(_) => {}
        native::IfRange::Date(_) => {}
    }
}

fn named_part_fields(value: native::NamedPart) {
    let native::NamedPart {
        number,
        etag,
        checksum,
    } = value;
}

fn object_info_fields(value: native::ObjectInfo) {
    let native::ObjectInfo {
        size,
        etag,
        modified_ms,
        headers,
        checksums,
        parts,
    } = value;
}

fn precondition_variants(value: native::Precondition) {
    match value {
        native::Precondition::None => {}
        native::Precondition::Absent => {}
        native::Precondition::Present => {}
        native::Precondition::Match(_) => {}
    }
}

fn range_variants(value: native::Range) {
    match value {
        native::Range::All => {}
        native::Range::From(_, _) => {}
        native::Range::Last(_) => {}
        native::Range::Part(_) => {}
    }
}

fn read_fields(value: native::Read) {
    let native::Read {
        range,
        conditions,
        if_range,
    } = value;
}

fn refusal_fields(value: native::Refusal) {
    let native::Refusal {
        code,
        message,
        retry,
    } = value;
}

fn retry_variants(value: native::Retry) {
    match value {
        native::Retry::Never => {}
        native::Retry::Later => {}
        native::Retry::OutcomeUnknown => {}
    }
}

fn tag_variants(value: native::Tag) {
    match value {
        native::Tag::Any => {}
        native::Tag::OneOf(_) => {}
    }
}

fn version_entry_variants(value: native::VersionEntry) {
    match value {
        native::VersionEntry::Version {
            key,
            version,
            is_latest,
            is_marker,
            size,
            etag,
            modified_ms,
        } => {}
        native::VersionEntry::CommonPrefix(_) => {}
    }
}

fn rc_token_fields(value: rdma_token::RcToken) {
    let rdma_token::RcToken {
        session,
        address,
        bytes,
        key,
    } = value;
}

fn token_error_variants(value: rdma_token::TokenError) {
    match value {
        rdma_token::TokenError::Form { characters, fields } => {}
        rdma_token::TokenError::Field(_, _) => {}
        rdma_token::TokenError::Range => {}
    }
}

fn control_error_variants(value: control::ControlError) {
    match value {
        control::ControlError::Protocol => {}
        control::ControlError::Missing(_) => {}
        control::ControlError::Malformed(_, _) => {}
        control::ControlError::Token(_) => {}
        control::ControlError::NotReliable => {}
    }
}

async fn foreign_pair_methods(
    pair: &ForeignPair,
    buffer: Buffer,
    frozen: Frozen,
    mut completion: ForeignCompletion<()>,
) {
    let _: PairAddress = pair.local();
    let _: Result<Arrival, _> = pair.arrival().await;
    let _: Result<RemoteAddress, _> = pair.expose_to_write(buffer).map(|memory| memory.place());
    let _: Result<Option<Frozen>, _> = pair.expose_to_read(frozen).map(Exposed::end);
    let _: Result<(), _> = completion.done().await;
}

#[test]
fn deprecated_methods_behave_as_released() {
    assert!(Provider::Tcp.available().is_ok());
    let base_address = RemoteAddress { address: 8, key: 3 };
    assert_eq!(
        base_address.after(2),
        Some(RemoteAddress {
            address: 10,
            key: 3
        })
    );
    assert_eq!(base_address.after(u64::MAX), None);
}
