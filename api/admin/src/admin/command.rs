//! Runs an admin command inside this gateway. The client receives either the final result, or a
//! stream of the command's events (output, notices and progress).

use super::{GET_CLUSTER_ACTION, invalid_request, json_response};
use crate::commands::{
    CallerPermissions, CommandEvent, CommandOutcome, EVENT_STREAM_MEDIA_TYPE, InvalidCommand,
    PreparedCommand,
};
use crate::response::ApiError;
use bytes::Bytes;
use hyper::StatusCode;
use hyper::body::Frame;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use s3s::{Body, HttpResponse};
use serde_json::{Value, json};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tenfour_ops::requester::RequestContext;
use tenfour_ops::user_shares::UserShares;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::{block_in_place, spawn_blocking};
use tokio::time::{Interval, MissedTickBehavior, interval};

/// Maximum number of running commands. Read-only and mutating commands each have their own limit of
/// this size, so that monitoring cannot prevent an operator from making changes.
const RUNNING_COMMANDS_MAX: usize = 16;
/// Maximum number of events buffered for a slow client. The command blocks while the buffer is
/// full.
const BUFFERED_EVENTS_MAX: usize = 64;
/// Interval between the empty lines that are sent on an idle event stream, so that load balancers
/// do not close it.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const COMMAND_FAILED_CODE: &str = "CommandFailed";

/// Limits the number of running commands.
pub struct CommandLimiter {
    read_only_slots: Arc<UserShares>,
    mutating_slots: Arc<UserShares>,
}

impl Default for CommandLimiter {
    fn default() -> Self {
        Self {
            read_only_slots: UserShares::with_reserve(RUNNING_COMMANDS_MAX),
            mutating_slots: UserShares::with_reserve(RUNNING_COMMANDS_MAX),
        }
    }
}

impl From<InvalidCommand> for ApiError {
    fn from(error: InvalidCommand) -> Self {
        match error {
            InvalidCommand::Unknown => Self::new(
                "NotFound",
                404,
                "This gateway does not support the requested admin command.",
            ),
            InvalidCommand::InvalidArguments(message) => invalid_request(message),
        }
    }
}

impl CommandLimiter {
    /// Starts an authorized command. Dropping the returned receiver cancels the command.
    pub fn start(
        &self,
        command: PreparedCommand,
        user: String,
        caller_permissions: CallerPermissions,
        request_context: &RequestContext,
    ) -> Result<mpsc::Receiver<CommandEvent>, ApiError> {
        let slots = if command.action == GET_CLUSTER_ACTION {
            &self.read_only_slots
        } else {
            &self.mutating_slots
        };
        let permit = slots.try_acquire(user).ok_or_else(|| {
            let message = "This gateway is already running too many admin commands of this kind. Try again later.";
            ApiError::new("SlowDown", 503, message)
        })?;
        let (sender, receiver) = mpsc::channel(BUFFERED_EVENTS_MAX);
        let event_sender = sender.clone();
        let request_context = request_context.clone();
        // Commands can be CPU-intensive in large clusters, so keep them off the async workers.
        spawn_blocking(move || {
            let _slot = permit;
            let send_event =
                move |event| drop(block_in_place(|| event_sender.blocking_send(event)));
            Handle::current().block_on(async {
                let outcome = tokio::select! {
                    outcome = (command.start)(caller_permissions, Box::new(send_event)) => outcome,
                    () = sender.closed() => return,
                };
                if matches!(outcome, CommandOutcome::Failed { .. }) {
                    request_context
                        .audit_trail()
                        .record_error(COMMAND_FAILED_CODE);
                }
                drop(sender.send(CommandEvent::End(outcome)).await);
            });
        });
        Ok(receiver)
    }
}

/// Waits for the command to end, and responds with its result.
pub async fn respond_with_final_result(
    mut events: mpsc::Receiver<CommandEvent>,
) -> Result<HttpResponse, ApiError> {
    let mut result = Value::Null;
    while let Some(event) = events.recv().await {
        match event {
            CommandEvent::Result(value) => result = value,
            CommandEvent::End(CommandOutcome::Failed { message }) => {
                let error =
                    json!({ "code": COMMAND_FAILED_CODE, "message": message, "result": result });
                return Ok(json_response(StatusCode::CONFLICT, &error));
            }
            CommandEvent::End(_) => return Ok(json_response(StatusCode::OK, &result)),
            CommandEvent::Output(_) | CommandEvent::Notice(_) | CommandEvent::Progress(_) => {}
        }
    }
    Err(ApiError::new(
        "InternalError",
        500,
        "The command ended unexpectedly; see the gateway's log.",
    ))
}

/// Responds with the command's events as they happen.
pub fn event_stream_response(events: mpsc::Receiver<CommandEvent>) -> HttpResponse {
    let mut keepalive_timer = interval(KEEPALIVE_INTERVAL);
    keepalive_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut response = HttpResponse::new(Body::http_body_unsync(EventStreamBody {
        events,
        keepalive_timer,
    }));
    let headers = response.headers_mut();
    headers.insert(
        CONTENT_TYPE,
        HeaderValue::from_static(EVENT_STREAM_MEDIA_TYPE),
    );
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    // Without this header, an nginx proxy would buffer the response and delay the events.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

struct EventStreamBody {
    events: mpsc::Receiver<CommandEvent>,
    keepalive_timer: Interval,
}

impl hyper::body::Body for EventStreamBody {
    type Data = Bytes;
    type Error = serde_json::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let to_line_frame = |text: String| Frame::data(Bytes::from(text + "\n"));
        match self.events.poll_recv(context) {
            Poll::Ready(event) => {
                Poll::Ready(event.map(|event| serde_json::to_string(&event).map(to_line_frame)))
            }
            Poll::Pending => self
                .keepalive_timer
                .poll_tick(context)
                .map(|_| Some(Ok(to_line_frame(String::new())))),
        }
    }
}
