//! A handle's binding: either the gateway session that pins the handle's version, or no session if
//! the gateway cannot pin versions.

use crate::native::error::{Error, Failure, unexpected_response};
use crate::native::link::{Link, RequestGrants};
use crate::native::objects::object_request;
use crate::native::retry::{RetrySafety, RetryState};
use crate::native::versions::{is_unsupported_by_gateway, translate_unsupported_error};
use crate::native::{Client, GetOptions, Route};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tenfour_types::native::{
    Conditions, HandleOperation, ObjectInfo, Operation, Request, Response, VersionSelector,
};

pub(super) enum Binding {
    Pinned(SessionPin),
    Unpinned {
        /// The bucket, with a version selector if the object was opened by version id.
        resource: String,
        /// Whether the object was opened over HTTP, rather than over RDMA on a gateway that is too
        /// old to support handles.
        is_http: bool,
    },
}

/// A handle in a gateway's session. Dropping it closes the handle in the background.
pub(super) struct SessionPin {
    pub(super) link: Arc<Link>,
    pub(super) id: u64,
    /// The bucket, with the handle's selector.
    resource: String,
    key: String,
    pub(super) is_closed: AtomicBool,
    close_timeout: Duration,
    /// Used to spawn the close request, because the pin may be dropped on a thread outside the
    /// runtime.
    runtime: tokio::runtime::Handle,
}

/// Whether a read or open with `If-Match` failed because the version is no longer there.
pub(super) fn is_version_gone(error: &Error) -> bool {
    matches!(
        error.code(),
        Some("PreconditionFailed" | "NoSuchKey" | "NoSuchVersion")
    )
}

impl Binding {
    pub(super) async fn open(
        client: &Client,
        (bucket, key): (&str, &str),
        version: Option<&str>,
        conditions: Conditions,
    ) -> Result<(Self, ObjectInfo), Error> {
        let options = &GetOptions {
            conditions,
            ..GetOptions::default()
        };
        let resource = version
            .map_or(VersionSelector::None, VersionSelector::Id)
            .append_to(bucket);
        let resource = &*resource;
        let attempt_once = |route| async move {
            let (head, is_http) = match route {
                Route::Http(http) => (http.head(resource, key, options).await?, true),
                Route::Rdma(link) => {
                    let open_resource = VersionSelector::Open(version).append_to(bucket);
                    let request =
                        object_request(&open_resource, key, Operation::Head(options.into()));
                    // Open in a separate task. If the call is cancelled, the task still receives
                    // the handle and closes it.
                    let pin = SessionPin::open(client.clone(), link.clone(), request);
                    match tokio::spawn(pin).await.map_err(|_| Error::Broken)? {
                        Err(failure)
                            if is_unsupported_by_gateway(&open_resource, &failure.error) => {}
                        result => return result.map(|(pin, object)| (Self::Pinned(pin), object)),
                    }
                    let head = client.head_over_rdma(&link, resource, key, options);
                    (head.await?, false)
                }
            };
            let resource = resource.to_owned();
            Ok((Self::Unpinned { resource, is_http }, head.object))
        };
        let mut attempts = RetryState::new(client, RetrySafety::ReadOnly);
        let result = client.with_retries(&mut attempts, attempt_once).await;
        result.map_err(|error| translate_unsupported_error(resource, error))
    }

    /// Returns the bucket name, with the selector that a GET needs to read the version.
    pub(super) fn resource(&self) -> &str {
        match self {
            Self::Pinned(SessionPin { resource, .. }) | Self::Unpinned { resource, .. } => resource,
        }
    }

    pub(super) async fn route<'a>(&self, client: &'a Client) -> Result<Route<'a>, Failure> {
        match self {
            Self::Pinned(pin) => Ok(Route::Rdma(pin.link.clone())),
            Self::Unpinned { .. } => client.route().await,
        }
    }

    /// Whether the pin's session has ended, or the client has returned from its HTTP fallback.
    pub(super) async fn needs_reopening(&self, client: &Client) -> bool {
        match self {
            Self::Pinned(pin) => !pin.link.is_usable(),
            Self::Unpinned { is_http, .. } => {
                *is_http && matches!(client.route().await, Ok(Route::Rdma(_)))
            }
        }
    }
}

impl SessionPin {
    async fn open(
        client: Client,
        link: Arc<Link>,
        request: Request,
    ) -> Result<(Self, ObjectInfo), Failure> {
        let bucket = VersionSelector::split(&request.bucket).0.to_owned();
        let key = request.key.clone();
        let (response, _) = client.send_simple_request(&link, request, false).await?;
        let Response::Opened { handle, object } = response else {
            return Err(unexpected_response());
        };
        let resource = VersionSelector::Handle(handle).append_to(&bucket);
        let pin = Self {
            link,
            id: handle,
            resource,
            key,
            is_closed: AtomicBool::new(false),
            close_timeout: client.config().answer_deadline,
            runtime: tokio::runtime::Handle::current(),
        };
        Ok((pin, object))
    }

    /// Returns a future that sends an operation on this handle.
    pub(super) fn send(
        &self,
        operation: HandleOperation,
        timeout: Duration,
    ) -> impl Future<Output = Result<Response, Failure>> + Send + use<> {
        let link = self.link.clone();
        let request = object_request(&self.resource, &self.key, Operation::Handle(operation));
        async move {
            let mut call = link.register_call(RequestGrants::default()).await?;
            call.send(request).await?;
            let reply = call.wait_for_reply(timeout).await;
            let reply = reply.map_err(|_| Failure::connection_broken(false))?;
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
        self.link.core.state().loaded_copies.remove(&self.id);
        let response = self.send(HandleOperation::Close, self.close_timeout);
        Some(self.runtime.spawn(async move {
            if let Err(Failure { error, .. }) = response.await {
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
