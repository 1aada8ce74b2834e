//! HTTP header names and request paths of the S3 over RDMA extensions.
//!
//! A control request sets up or ends an RDMA connection or transfer. A prepared transfer is one
//! that a client has set up but not started.

/// Describes the client's memory or queue pair.
pub const TOKEN: &str = "x-amz-rdma-token";
/// The outcome of the RDMA request as an HTTP status: `200`, `206` or `501`. In a response that
/// sets up a connection, the value is `200:` followed by the gateway's queue pair.
pub const REPLY: &str = "x-amz-rdma-reply";
/// Number of bytes transferred, decimal.
pub const BYTES_TRANSFERRED: &str = "x-amz-rdma-bytes-transferred";
/// The name of the transfer negotiation protocol ([`HIPOBJ_RC_V2`]).
pub const PROTOCOL: &str = "x-amz-rdma-protocol";
/// Set to `unsupported` when the gateway rejects the requested protocol with status 501.
pub const PROTOCOL_STATUS: &str = "x-amz-rdma-protocol-status";
/// An initial packet sequence number.
pub const PSN: &str = "x-amz-rdma-psn";
/// A value that is sent as RDMA immediate data to signal the end of a transfer.
pub const COOKIE: &str = "x-amz-rdma-cookie";
/// The direction of a transfer: `GET` or `PUT`.
pub const OP: &str = "x-amz-rdma-op";
/// The object to transfer, as a percent-encoded `/bucket/key`. A query string is appended to
/// address a part of a multipart upload.
pub const TARGET: &str = "x-amz-rdma-target";
/// Size of a transfer in bytes, decimal.
pub const SIZE: &str = "x-amz-rdma-size";
/// Offset within the object, decimal.
pub const OFFSET: &str = "x-amz-rdma-offset";
/// The id of a connection or a prepared transfer.
pub const SESSION: &str = "x-amz-rdma-session";
/// A queue pair's number.
pub const QPN: &str = "x-amz-rdma-qpn";
/// An address of registered memory.
pub const MR_ADDR: &str = "x-amz-rdma-mr-addr";
/// The remote key of registered memory.
pub const MR_RKEY: &str = "x-amz-rdma-mr-rkey";
/// The ETag of the stored object.
pub const ETAG: &str = "x-amz-rdma-etag";

/// Connects a queue pair that is then reused for many transfers.
pub const CONNECT_PATH: &str = "/.s3rdma-rc/connect";
/// Closes a connection that was set up through [`CONNECT_PATH`].
pub const DISCONNECT_PATH: &str = "/.s3rdma-rc/disconnect";
/// Prepares one transfer.
pub const PREPARE_PATH: &str = "/.hipobj-rc/prepare";
/// Starts a prepared transfer.
pub const READY_PATH: &str = "/.hipobj-rc/ready";
/// Cancels a prepared transfer.
pub const CANCEL_PATH: &str = "/.hipobj-rc/cancel";
/// Path prefixes of the control requests. Neither prefix is a valid bucket name, so the paths
/// cannot collide with S3 requests.
pub const CONTROL_PATH_PREFIXES: [&str; 2] = ["/.s3rdma-rc/", "/.hipobj-rc/"];
/// Name of the protocol of AMD's hipObject client, which sends the prepare, ready and cancel
/// requests.
pub const HIPOBJ_RC_V2: &str = "hipobj-rc-v2";
