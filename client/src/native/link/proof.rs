//! The exchange of large messages with which a new RDMA connection proves its path
//! ([`tenfour_rdma::PathHealth`]). It needs no permissions, and changes nothing.

use super::{Call, Link, RequestEvent, RequestGrants};
use std::sync::Arc;
use tenfour_types::Headers;
use tenfour_types::limits::PROBE_PADDING_BYTES;
use tenfour_types::native::batch::WriteItem;
use tenfour_types::native::suffixes::PROBE_BUCKET_NAME;
use tenfour_types::native::{
    Content, Operation, Precondition, Read, Request, Response, ToGateway, TransferMode,
};

/// A gateway truncates an error message to this length.
const ERROR_MESSAGE_BYTES_MAX: usize = 1024;
/// The errors of this many items fill an RDMA packet of 4 KiB.
const REJECTED_ITEM_COUNT: u32 = 4;

impl Link {
    /// Returns whether a large message reached the gateway, and one came back.
    pub(in crate::native) async fn exchange_large_messages(self: &Arc<Self>) -> bool {
        self.echo().await.is_some()
    }

    async fn echo(self: &Arc<Self>) -> Option<()> {
        let padding = " ".repeat(PROBE_PADDING_BYTES);
        let mut call = self
            .start_probe(PROBE_BUCKET_NAME, padding, Operation::Head(Read::default()))
            .await?;
        match call.event_rx.recv().await? {
            RequestEvent::Reply(reply) if matches!(reply.result, Ok(Response::BatchDone)) => {
                self.echo_in_errors().await
            }
            // The entry is the padding. A gateway without batches has no large response to offer.
            RequestEvent::ObjectEntries(_) | RequestEvent::Reply(_) => Some(()),
            _ => None,
        }
    }

    /// Gateways of 0.4 and older do not return the padding, but quote invalid header names in their
    /// errors. They count and audit these items as rejected PUTs.
    async fn echo_in_errors(self: &Arc<Self>) -> Option<()> {
        let operation = Operation::PutMany {
            count: REJECTED_ITEM_COUNT,
        };
        let mut call = self
            .start_probe("tenfour-path-probe", String::new(), operation)
            .await?;
        let invalid_name = " ".repeat(ERROR_MESSAGE_BYTES_MAX);
        let item = WriteItem {
            key: String::new(),
            headers: Headers(vec![(invalid_name, String::new())]),
            precondition: Precondition::Absent,
            content: Content {
                size: 0,
                digest: [0; 32],
                md5: None,
                checksum: None,
                checksum_kind: None,
                mode: TransferMode::Inline,
            },
        };
        let items = ToGateway::WriteItems {
            request_id: call.request_id,
            items: vec![item; REJECTED_ITEM_COUNT as usize],
        };
        call.send_followup(&items).await.ok()?;
        let event = call.event_rx.recv().await?;
        (!matches!(event, RequestEvent::Broken(_))).then_some(())
    }

    async fn start_probe(
        self: &Arc<Self>,
        bucket: &str,
        key: String,
        operation: Operation,
    ) -> Option<Call> {
        let mut call = self.register_call(RequestGrants::default()).await.ok()?;
        let message = ToGateway::Request {
            request_id: call.request_id,
            request: Request {
                bucket: bucket.to_owned(),
                key,
                expected_owner: None,
                operation,
            },
        };
        call.send_message(&message).await.ok()?;
        Some(call)
    }
}
