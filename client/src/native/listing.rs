//! Object listings, whose entries the gateway streams in a series of messages.

use super::config::ListOptions;
use super::error::{AttemptFailure, Error, unexpected_response};
use super::link::{Link, RequestEvent, RequestGrants};
use super::objects::object_request;
use super::results::{Listed, Served};
use super::retry::{RetrySafety, RetryState};
use super::{Client, Route};
use std::sync::Arc;
use tenfour_types::native::{Entry, LIST_WINDOW_MAX, Operation, Response, ToGateway};

impl Client {
    /// Lists keys, and returns them all in memory. For large listings, limit the number of entries
    /// with `options.most`, or use [`Client::list_each`].
    pub async fn list(&self, bucket: &str, options: &ListOptions) -> Result<Listed, Error> {
        let mut retry_state = RetryState::new(self, RetrySafety::ReadOnly);
        let attempt_once = |route| async move {
            let mut entries = Vec::new();
            let on_entries = &mut |entry_batch: Vec<Entry>| entries.extend(entry_batch);
            let (next_token, transport_info) = match route {
                Route::Http(http) => http.list(bucket, options, on_entries).await?,
                Route::Rdma(link) => {
                    self.list_over_rdma(&link, bucket, options, on_entries)
                        .await?
                }
            };
            Ok(Listed {
                entries,
                next: next_token,
                served: transport_info,
            })
        };
        self.with_retries(&mut retry_state, attempt_once).await
    }

    /// Lists keys, and passes the entries to `on_entries` in batches as they arrive. A slow
    /// callback applies backpressure to the gateway. A failure is retried only if `on_entries` has
    /// not been called yet. Returns the continuation token, if there are more keys.
    pub async fn list_each(
        &self,
        bucket: &str,
        options: &ListOptions,
        on_entries: &mut (dyn FnMut(Vec<Entry>) + Send),
    ) -> Result<Option<String>, Error> {
        let mut retry_state = RetryState::new(self, RetrySafety::ReadOnly);
        let mut has_delivered_entries = false;
        loop {
            let forward_entries = &mut |entries| {
                has_delivered_entries = true;
                on_entries(entries);
            };
            let result = match self.choose_route().await {
                Ok(Route::Http(http)) => http.list(bucket, options, forward_entries).await,
                Ok(Route::Rdma(link)) => {
                    self.list_over_rdma(&link, bucket, options, forward_entries)
                        .await
                }
                Err(failure) => Err(failure),
            };
            match result {
                Ok((next_token, _)) => return Ok(next_token),
                Err(failure) if has_delivered_entries => return Err(failure.error),
                Err(failure) => retry_state.wait_for_retry(failure).await?,
            }
        }
    }

    async fn list_over_rdma(
        &self,
        link: &Arc<Link>,
        bucket: &str,
        options: &ListOptions,
        on_entries: &mut (dyn FnMut(Vec<Entry>) + Send),
    ) -> Result<(Option<String>, Served), AttemptFailure> {
        let on_event = &mut |event| match event {
            RequestEvent::ObjectEntries(entries) => {
                let entry_count = entries.len();
                on_entries(entries);
                Some(entry_count)
            }
            _ => None,
        };
        self.stream_listing_over_rdma(link, bucket, options, on_event)
            .await
    }

    /// Streams a listing of objects or versions. Returns the continuation token and the transports
    /// used.
    ///
    /// `on_event` consumes an event's entries, and returns how many there were. It returns `None`
    /// for an unexpected kind of event.
    pub(super) async fn stream_listing_over_rdma(
        &self,
        link: &Arc<Link>,
        bucket: &str,
        options: &ListOptions,
        on_event: &mut (dyn FnMut(RequestEvent) -> Option<usize> + Send),
    ) -> Result<(Option<String>, Served), AttemptFailure> {
        let operation = Operation::List {
            prefix: options.prefix.clone(),
            delimiter: options.delimiter.clone(),
            start: options.from.clone(),
            limit: options.most,
            window: LIST_WINDOW_MAX,
        };
        let mut call = link.register_call(RequestGrants::default()).await?;
        call.send(object_request(bucket, "", operation)).await?;
        let mut received_entry_count = 0;
        let mut unacknowledged_message_count = 0;
        loop {
            match call.next_event(self.config().answer_deadline).await {
                event @ (RequestEvent::ObjectEntries(_) | RequestEvent::VersionEntries(_)) => {
                    received_entry_count += on_event(event).ok_or_else(unexpected_response)? as u64;
                    unacknowledged_message_count += 1;
                    if unacknowledged_message_count == LIST_WINDOW_MAX / 2 {
                        let credit_message = ToGateway::MoreEntries {
                            request_id: call.request_id,
                            message_count: unacknowledged_message_count,
                        };
                        call.send_followup(&credit_message)
                            .await
                            .map_err(|_| AttemptFailure::connection_broken(false))?;
                        unacknowledged_message_count = 0;
                    }
                }
                RequestEvent::Reply(reply) => {
                    let transport_info = link.served(reply.node_transport);
                    return match reply.result? {
                        Response::Listed {
                            entries: reported_entry_count,
                            continuation_token,
                        } if reported_entry_count == received_entry_count => {
                            Ok((continuation_token, transport_info))
                        }
                        _ => Err(unexpected_response()),
                    };
                }
                RequestEvent::Broken(_) => return Err(AttemptFailure::connection_broken(false)),
                _ => return Err(unexpected_response()),
            }
        }
    }
}
