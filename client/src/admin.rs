//! A client for a gateway's admin API. Each response is read as a stream of lines.

use crate::signed::{SignedHttpClient, SignedHttpConfig, UnsignedRequest};
use crate::{CONNECT_TIMEOUT, ClientError, FRAME_TIMEOUT, next_frame};
use http::Method;
use hyper::body::Incoming;
use std::path::Path;

/// Maximum length of a line of a response.
const LINE_BYTES_MAX: usize = 256 << 20;

/// A client for the admin API. It never retries, because admin commands may not be idempotent.
pub struct AdminClient(SignedHttpClient);

impl AdminClient {
    /// Creates a client for an `http://` or `https://` endpoint. Certificates are verified against
    /// `ca_bundle` if it is given, and otherwise against the system's trust store.
    pub fn new(
        endpoint: &str,
        (access_key, secret_key): (&str, &str),
        session_token: Option<&str>,
        ca_bundle: Option<&Path>,
    ) -> Result<Self, ClientError> {
        // The admin API accepts any region.
        let config = SignedHttpConfig {
            endpoint,
            region: "us-east-1",
            access_key,
            secret_key,
            session_token,
        };
        let client =
            SignedHttpClient::with_tls(ca_bundle, &config, CONNECT_TIMEOUT, FRAME_TIMEOUT)?;
        Ok(Self(client.with_service_name("tenfour")))
    }

    /// Posts JSON to `path`, with `accept` as the `Accept` header. `path` must not contain
    /// characters that need percent-encoding.
    pub async fn post(&self, path: &str, json: String, accept: &str) -> Result<Lines, ClientError> {
        let request = UnsignedRequest::new(Method::POST, path.to_owned())
            .header("accept", accept)
            .header("content-type", "application/json")
            .signed_body(json);
        let body = self.0.send(request).await?.into_body();
        Ok(Lines {
            body,
            buffer: Vec::new(),
        })
    }
}

/// Reads a response body line by line, as it arrives.
pub struct Lines {
    body: Incoming,
    buffer: Vec<u8>,
}

impl Lines {
    /// Returns the next complete line without its newline, or `None` at the end of the response.
    pub async fn next_line(&mut self) -> Result<Option<Vec<u8>>, ClientError> {
        let mut searched_bytes = 0;
        loop {
            let mut new_bytes = self.buffer.iter().skip(searched_bytes);
            if let Some(newline_offset) = new_bytes.position(|byte| *byte == b'\n') {
                let mut line: Vec<u8> = self
                    .buffer
                    .drain(..=searched_bytes + newline_offset)
                    .collect();
                line.pop();
                return Ok(Some(line));
            }
            searched_bytes = self.buffer.len();
            if searched_bytes > LINE_BYTES_MAX {
                return Err(ClientError::Malformed(
                    "a line of the admin command's output exceeds the maximum length".to_owned(),
                ));
            }
            let Some(frame) = next_frame(&mut self.body).await? else {
                return Ok(None);
            };
            self.buffer.extend(frame.into_data().unwrap_or_default());
        }
    }
}
