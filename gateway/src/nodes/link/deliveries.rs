//! A *delivery* is a request that asks a storage node to write a chunk of object data into a
//! client's memory. Deliveries make up a *direct read*, in which the data bypasses the gateway. The
//! caller labels each delivery with a number (its *tag*), which is returned with the response.
//!
//! Deliveries are tracked separately from other requests, because their duration depends on the
//! client. A stalled client must neither make a node look slow nor use up the connection's request
//! limit.

use super::{Link, NodeError, ResponseLatency, ResponseRecipient};
use crate::nodes::Inbox;
use crate::nodes::outstanding::RequestKind;
use bytes::Bytes;
use futures::FutureExt as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tenfour_rdma::AdvertisedEndpoint;
use tenfour_types::Wire;
use tenfour_types::direct::{DeliveryError, DirectReadSupport};
use tenfour_types::flow::Flow;
use tenfour_types::shard_service::ToNode;
use tokio::time::{Instant, timeout_at};

/// Maximum number of outstanding deliveries per node. Further ones fail with `Busy`.
const DELIVERIES_MAX: usize = 1024;

pub(crate) struct DeliveryResponse {
    pub(crate) tag: usize,
    pub(crate) received_at: Instant,
    /// The digest of the chunk.
    pub(crate) result: Result<[u8; 32], NodeError>,
}

pub(super) struct PendingDelivery {
    inbox: Arc<Inbox<DeliveryResponse>>,
    tag: usize,
    sent_at: Instant,
}

impl PendingDelivery {
    pub(super) fn complete(self, result: Result<[u8; 32], NodeError>) {
        let response = DeliveryResponse {
            tag: self.tag,
            received_at: Instant::now(),
            result,
        };
        self.inbox.deliver(response, false);
    }
}

impl Link {
    /// Asks the node which transports it can use to reach clients. Sends the request once per
    /// connection. The cluster's feature level must be at least `DIRECT_READS_LEVEL`.
    pub(crate) fn query_direct_read_support(&self) {
        if !self.is_support_query_sent.swap(true, Ordering::Relaxed) {
            let make_message = |request_id| ToNode::DirectReadSupport { request_id };
            let result = self.send_request(
                RequestKind::Node,
                ResponseRecipient::DirectReadSupport,
                make_message,
            );
            self.is_support_query_sent
                .store(result.is_ok(), Ordering::Relaxed);
        }
    }

    pub(super) fn record_direct_read_support(&self, mut support: DirectReadSupport) {
        support
            .endpoints
            .retain(|endpoint| is_reachable_by_clients(endpoint));
        self.direct_read_support
            .send_replace(Some(Arc::new(support)));
    }

    /// Waits until `deadline` for the response to `query_direct_read_support`.
    pub(crate) async fn await_direct_read_support(
        &self,
        deadline: Instant,
    ) -> Option<Arc<DirectReadSupport>> {
        let mut receiver = self.direct_read_support.subscribe();
        let wait_result = timeout_at(deadline, receiver.wait_for(Option::is_some)).await;
        wait_result.ok()?.ok()?.clone()
    }

    /// Sends a message to which the node responds with `Delivered`, and returns its request id.
    pub(crate) fn send_delivery_request(
        &self,
        flow: Flow,
        make_message: impl FnOnce(u32) -> ToNode,
        inbox: &Arc<Inbox<DeliveryResponse>>,
        tag: usize,
    ) -> Result<u32, NodeError> {
        let request_id = {
            let mut request_table = self.request_table.lock();
            request_table.check_not_closed()?;
            if request_table.deliveries_by_id.len() >= DELIVERIES_MAX {
                return Err(NodeError::Busy);
            }
            let sent_at = Instant::now();
            request_table.last_used_at = sent_at.into_std();
            request_table.last_request_id = request_table.last_request_id.wrapping_add(1);
            let request_id = request_table.last_request_id;
            let inbox = inbox.clone();
            let delivery = PendingDelivery {
                inbox,
                tag,
                sent_at,
            };
            request_table.deliveries_by_id.insert(request_id, delivery);
            request_id
        };
        let message = Bytes::from(flow.label_message(make_message(request_id).to_bytes()));
        let is_posted = matches!(
            self.connection.post_send(message).now_or_never(),
            Some(Ok(_))
        );
        // If the pending delivery is no longer in the table, the connection has just failed and the
        // error is already in the inbox. In that case return `Ok`, so that the error is not
        // reported twice.
        if !is_posted
            && self
                .request_table
                .lock()
                .deliveries_by_id
                .remove(&request_id)
                .is_some()
        {
            return Err(NodeError::Busy);
        }
        Ok(request_id)
    }

    pub(in crate::nodes) fn complete_delivery(
        &self,
        request_id: u32,
        result: Result<[u8; 32], DeliveryError>,
    ) -> ResponseLatency {
        let Some(delivery) = self
            .request_table
            .lock()
            .deliveries_by_id
            .remove(&request_id)
        else {
            return ResponseLatency::Other;
        };
        let latency = match result {
            Ok(_) => ResponseLatency::Delivery(delivery.sent_at.elapsed()),
            Err(_) => ResponseLatency::Other,
        };
        delivery.complete(result.map_err(NodeError::NotDelivered));
        latency
    }
}

/// Returns false for a shared-memory (`shm`) socket on another host. Clients that use `shm` run on
/// the gateway's host, so they could not reach it.
fn is_reachable_by_clients(advertised_endpoint: &str) -> bool {
    advertised_endpoint
        .parse::<AdvertisedEndpoint>()
        .is_ok_and(|endpoint| endpoint.is_reachable())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_of_other_hosts_are_not_offered_to_clients() {
        let local_socket = AdvertisedEndpoint::local("shm:/run/node.s3".parse().unwrap());
        assert!(is_reachable_by_clients(&local_socket.to_string()));
        assert!(is_reachable_by_clients("tcp:10.0.0.4:9203"));
        assert!(is_reachable_by_clients("verbs:10.0.0.4:9203"));
        assert!(!is_reachable_by_clients(
            "shm@0123456789abcdef:/run/node.s3"
        ));
    }
}
