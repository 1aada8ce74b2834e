//! Capitalizes response header names as S3 does. HTTP header names are case-insensitive, but libs3
//! and other old clients recognize only S3's spelling.
//!
//! hyper writes names in lower case unless the message's extensions hold a header case map. That
//! map's type is private, so it cannot be built directly. But hyper attaches one to the requests
//! that it parses, for use by proxies. This module therefore makes hyper parse one in-memory
//! request that has S3's spellings. Every response then gets a copy of that request's map.

use hyper::body::Incoming;
use hyper::http::Extensions;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use std::convert::Infallible;
use std::sync::OnceLock;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::OnceCell;

/// Header names that S3 capitalizes. All others, such as `x-amz-*`, are in lower case.
const CAPITALIZED_HEADERS: [&str; 24] = [
    "Accept-Ranges",
    "Access-Control-Allow-Credentials",
    "Access-Control-Allow-Headers",
    "Access-Control-Allow-Methods",
    "Access-Control-Allow-Origin",
    "Access-Control-Expose-Headers",
    "Access-Control-Max-Age",
    "Allow",
    "Cache-Control",
    "Connection",
    "Content-Disposition",
    "Content-Encoding",
    "Content-Language",
    "Content-Length",
    "Content-Range",
    "Content-Type",
    "Date",
    "ETag",
    "Expires",
    "Last-Modified",
    "Location",
    "Retry-After",
    "Server",
    "Vary",
];

/// Returns the response extensions that make hyper capitalize header names as S3 does.
pub async fn header_case_extensions() -> &'static Extensions {
    static EXTENSIONS: OnceCell<Extensions> = OnceCell::const_new();
    EXTENSIONS
        .get_or_init(|| Box::pin(build_header_case_extensions()))
        .await
}

async fn build_header_case_extensions() -> Extensions {
    let header_lines: String = CAPITALIZED_HEADERS
        .iter()
        .map(|name| format!("{name}: 0\r\n"))
        .collect();
    let request_text =
        format!("POST / HTTP/1.1\r\n{header_lines}Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n");
    let (mut client_stream, server_stream) = tokio::io::duplex(2 * request_text.len());
    let parsed_extensions = OnceLock::new();
    let service = service_fn(|request: Request<Incoming>| {
        let _ = parsed_extensions.set(request.into_parts().0.extensions);
        std::future::ready(Ok::<_, Infallible>(Response::new(String::new())))
    });
    if client_stream
        .write_all(request_text.as_bytes())
        .await
        .is_ok()
    {
        let mut builder = http1::Builder::new();
        builder
            .preserve_header_case(true)
            .keep_alive(false)
            .header_read_timeout(None);
        let _ = builder
            .serve_connection(TokioIo::new(server_stream), service)
            .await;
    }
    parsed_extensions.get().cloned().unwrap_or_default()
}
