//! A minimal HTTP server for one unauthenticated, read-only page: metrics or readiness.

use futures::{StreamExt as _, stream};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use std::convert::Infallible;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

/// Maximum lifetime of a connection. Each connection carries one request. The timeout keeps slow
/// clients from occupying all `CONNECTIONS_MAX` connections.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECTIONS_MAX: usize = 32;
/// Pause after a failed `accept(2)`.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

pub(crate) type HttpResponse = Response<Full<Bytes>>;

/// Serves the result of `render_page` at `path` until this future is dropped. Other requests get a
/// 404 response with `not_found_text` as its body.
pub(crate) async fn serve(
    listener: &TcpListener,
    path: &str,
    not_found_text: &'static str,
    render_page: impl AsyncFn() -> HttpResponse,
) {
    let render_page = &render_page;
    let connections = stream::unfold((), |()| async {
        Some((accept_with_retry(listener).await, ()))
    });
    connections
        .for_each_concurrent(CONNECTIONS_MAX, |stream| {
            serve_connection(stream, path, not_found_text, render_page)
        })
        .await;
}

pub(crate) fn text_response(status: StatusCode, text: impl Into<Bytes>) -> HttpResponse {
    let mut response = Response::new(Full::new(text.into()));
    *response.status_mut() = status;
    response
}

async fn accept_with_retry(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(_) => sleep(ACCEPT_BACKOFF).await,
        }
    }
}

async fn serve_connection(
    stream: TcpStream,
    path: &str,
    not_found_text: &'static str,
    render_page: &impl AsyncFn() -> HttpResponse,
) {
    let service = service_fn(async |request: Request<Incoming>| {
        let is_page_request =
            request.uri().path() == path && matches!(*request.method(), Method::GET | Method::HEAD);
        Ok::<_, Infallible>(if is_page_request {
            render_page().await
        } else {
            text_response(StatusCode::NOT_FOUND, not_found_text)
        })
    });
    let connection = http1::Builder::new()
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    // Ignore errors: they only mean that the client disconnected, misbehaved or was too slow.
    drop(timeout(CONNECTION_TIMEOUT, connection).await);
}
