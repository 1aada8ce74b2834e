//! A binding connects an object handle to the version that it opened. Normally a gateway session
//! pins the version, which keeps it readable after an overwrite or a delete. Otherwise the handle
//! is unpinned, and reads with conditional GETs.
//!
//! A request names a version or a handle in a suffix of the bucket name. This suffix is called a
//! selector (`VersionSelector`).

use crate::native::error::{AttemptFailure, Error, unexpected_response};
use crate::native::link::{Link, RequestGrants};
use crate::native::objects::object_request;
use crate::native::retry::{RetrySafety, RetryState};
use crate::native::versions::{
    is_selector_unsupported_error, translate_unsupported_selector_error,
};
use crate::native::{Client, GetOptions, Route};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tenfour_types::limits::KEY_BYTES_MAX;
use tenfour_types::native::{
    Conditions, HandleOperation, ObjectInfo, Operation, Read, Request, Response, VersionSelector,
};

/// The result of opening one object in a batch.
pub(super) type OpenItemResult = Result<(SessionPin, ObjectInfo), AttemptFailure>;

pub(super) enum HandleBinding {
    Pinned(SessionPin),
    Unpinned {
        /// The bucket name. If the object was opened by version id, a selector follows the name, as
        /// in `photos?versionId=…`.
        bucket_with_selector: String,
        /// True if the object was opened over HTTP. False if it was opened over RDMA, on a gateway
        /// that is too old to support handles.
        was_opened_over_http: bool,
    },
}

/// An object version that a gateway keeps readable for this session. Dropping the pin closes the
/// gateway's handle in the background.
pub(super) struct SessionPin {
    pub(super) link: Arc<Link>,
    pub(super) handle_id: u64,
    /// The bucket name with a `VersionSelector` suffix that names this handle.
    pub(super) bucket_with_selector: String,
    key: String,
    pub(super) is_closed: AtomicBool,
    close_timeout: Duration,
    /// Used to spawn the close request, because the pin may be dropped on a thread outside the
    /// runtime.
    runtime: tokio::runtime::Handle,
}

/// Returns whether `error` means that the version no longer exists. The error must come from a read
/// or an open that used `If-Match`.
pub(super) fn is_version_gone(error: &Error) -> bool {
    matches!(
        error.code(),
        Some("PreconditionFailed" | "NoSuchKey" | "NoSuchVersion")
    )
}

impl HandleBinding {
    pub(super) async fn open(
        client: &Client,
        (bucket, key): (&str, &str),
        version_id: Option<&str>,
        conditions: Conditions,
    ) -> Result<(Self, ObjectInfo), Error> {
        let options = &GetOptions {
            conditions,
            ..GetOptions::default()
        };
        let bucket_with_selector = version_id
            .map_or(VersionSelector::None, VersionSelector::Id)
            .append_to(bucket);
        let bucket_with_selector = &*bucket_with_selector;
        let attempt_once = |route| async move {
            let (head_response, was_opened_over_http) = match route {
                Route::Http(http) => (http.head(bucket_with_selector, key, options).await?, true),
                Route::Rdma(link) => {
                    let bucket_with_open_selector =
                        VersionSelector::Open(version_id).append_to(bucket);
                    let request = object_request(
                        &bucket_with_open_selector,
                        key,
                        Operation::Head(options.into()),
                    );
                    // Open in a separate task. If this call is cancelled, the task still receives
                    // the gateway's handle and closes it, so the handle does not leak.
                    let open_future = SessionPin::open(client.clone(), link.clone(), request);
                    match tokio::spawn(open_future).await.map_err(|_| Error::Broken)? {
                        Err(failure)
                            if is_selector_unsupported_error(
                                &bucket_with_open_selector,
                                &failure.error,
                            ) => {}
                        result => {
                            return result.map(|(pin, object)| (Self::Pinned(pin), object));
                        }
                    }
                    let head_future =
                        client.head_over_rdma(&link, bucket_with_selector, key, options);
                    (head_future.await?, false)
                }
            };
            let bucket_with_selector = bucket_with_selector.to_owned();
            Ok((
                Self::Unpinned {
                    bucket_with_selector,
                    was_opened_over_http,
                },
                head_response.object,
            ))
        };
        let mut retry_state = RetryState::new(client, RetrySafety::ReadOnly);
        let result = client.with_retries(&mut retry_state, attempt_once).await;
        result.map_err(|error| translate_unsupported_selector_error(bucket_with_selector, error))
    }

    /// Returns the bucket name, followed by any selector that a GET needs to read the opened
    /// version.
    pub(super) fn bucket_with_selector(&self) -> &str {
        match self {
            Self::Pinned(SessionPin {
                bucket_with_selector,
                ..
            })
            | Self::Unpinned {
                bucket_with_selector,
                ..
            } => bucket_with_selector,
        }
    }

    pub(super) async fn route<'a>(&self, client: &'a Client) -> Result<Route<'a>, AttemptFailure> {
        match self {
            Self::Pinned(pin) => Ok(Route::Rdma(pin.link.clone())),
            Self::Unpinned { .. } => client.choose_route().await,
        }
    }

    /// Returns whether the object must be opened again. That is the case if the session that pinned
    /// it has ended, or if it was opened over HTTP and the client now has an RDMA connection.
    pub(super) async fn needs_reopening(&self, client: &Client) -> bool {
        match self {
            Self::Pinned(pin) => !pin.link.is_usable(),
            Self::Unpinned {
                was_opened_over_http,
                ..
            } => *was_opened_over_http && matches!(client.choose_route().await, Ok(Route::Rdma(_))),
        }
    }
}

impl SessionPin {
    /// Pins an object's current version. A separate task does that, and closes the handle if this
    /// call is cancelled.
    pub(super) async fn try_open_current(
        client: &Client,
        link: &Arc<Link>,
        bucket: &str,
        key: &str,
    ) -> Option<Self> {
        let bucket = VersionSelector::Open(None).append_to(bucket);
        let request = object_request(&bucket, key, Operation::Head(Read::default()));
        let task = tokio::spawn(Self::open(client.clone(), link.clone(), request));
        Some(task.await.ok()?.ok()?.0)
    }

    async fn open(
        client: Client,
        link: Arc<Link>,
        request: Request,
    ) -> Result<(Self, ObjectInfo), AttemptFailure> {
        let bucket = VersionSelector::split_bucket_field(&request.bucket)
            .0
            .to_owned();
        let key = request.key.clone();
        let (response, _) = client.send_simple_request(&link, request, false).await?;
        Self::from_response(&client, link, &bucket, key, response)
    }

    /// Opens a batch of objects with one request, and returns a result for each key. Returns `None`
    /// if the keys must be opened one by one.
    pub(super) async fn open_batch(
        client: Client,
        bucket: String,
        keys: Vec<String>,
    ) -> Result<Option<Vec<OpenItemResult>>, AttemptFailure> {
        let Route::Rdma(link) = client.choose_route().await? else {
            return Ok(None);
        };
        // A key that exceeds the maximum length might not fit in a batch message.
        let has_overlong_key = keys.iter().any(|key| key.len() > KEY_BYTES_MAX);
        if has_overlong_key || !client.supports_batches(&link).await? {
            return Ok(None);
        }
        let operation = Operation::GetMany {
            count: keys.len() as u32,
            destination: None,
        };
        let bucket_with_selector = VersionSelector::Open(None).append_to(&bucket);
        let request = object_request(&bucket_with_selector, "", operation);
        let to_pin = |key: &str, response| {
            Self::from_response(&client, link.clone(), &bucket, key.to_owned(), response)
        };
        client
            .look_up_batch(&link, request, &keys, to_pin)
            .await
            .map(Some)
    }

    fn from_response(
        client: &Client,
        link: Arc<Link>,
        bucket: &str,
        key: String,
        response: Response,
    ) -> Result<(Self, ObjectInfo), AttemptFailure> {
        let Response::Opened {
            handle: handle_id,
            object,
        } = response
        else {
            return Err(unexpected_response());
        };
        let bucket_with_selector = VersionSelector::Handle(handle_id).append_to(bucket);
        let pin = Self {
            link,
            handle_id,
            bucket_with_selector,
            key,
            is_closed: AtomicBool::new(false),
            close_timeout: client.config().answer_deadline,
            runtime: tokio::runtime::Handle::current(),
        };
        Ok((pin, object))
    }

    /// Returns a future that sends `operation` for this handle and waits for the response. The
    /// future does not borrow the pin.
    pub(super) fn send_operation(
        &self,
        operation: HandleOperation,
        timeout: Duration,
    ) -> impl Future<Output = Result<Response, AttemptFailure>> + Send + use<> {
        let link = self.link.clone();
        let request = object_request(
            &self.bucket_with_selector,
            &self.key,
            Operation::Handle(operation),
        );
        async move {
            let mut call = link.register_call(RequestGrants::default()).await?;
            call.send(request).await?;
            let reply = call.wait_for_reply(timeout).await;
            let reply = reply.map_err(|_| AttemptFailure::connection_broken(false))?;
            Ok(reply.result?)
        }
    }

    pub(super) async fn close(&self) {
        if let Some(task) = self.start_closing() {
            // The task fails only if its runtime has shut down, which also ends the session.
            let _ = task.await;
        }
    }

    fn start_closing(&self) -> Option<tokio::task::JoinHandle<()>> {
        if self.is_closed.swap(true, Ordering::Relaxed) {
            return None;
        }
        self.link
            .core
            .lock_state()
            .loaded_copies
            .remove(&self.handle_id);
        let close_request = self.send_operation(HandleOperation::Close, self.close_timeout);
        Some(self.runtime.spawn(async move {
            if let Err(AttemptFailure { error, .. }) = close_request.await {
                tracing::debug!(%error, "failed to close an object handle; the gateway will release it when the session ends");
            }
        }))
    }
}

impl Drop for SessionPin {
    fn drop(&mut self) {
        self.start_closing();
    }
}
