//! Client side of the `s3rdma-rc` protocol, in which one RDMA connection serves many HTTP requests.
//! Each request has a header, called the token, that describes a range of client memory. The
//! gateway transfers the body by reading or writing that memory.

use super::{
    HeaderMapLookup, TokenCallError, TokenClient, TokenRead, TokenStored, empty_range_error,
    parse_bytes_transferred, parse_unquoted_header, queue_pair_address, queue_pair_token,
};
use crate::signed::object_path;
use http::{HeaderMap, Method};
use std::io;
use std::ops::Range;
use tenfour_rdma::{Buffer, ForeignError, ForeignPair, Frozen, PeerAccess, RemoteAddress};
use tenfour_types::rdma_token::control::{Connect, ConnectResponse};
use tenfour_types::rdma_token::headers::{CONNECT_PATH, DISCONNECT_PATH, REPLY, SESSION, TOKEN};
use tenfour_types::rdma_token::{Psn, RcToken, SessionId};

/// A queue pair connected to the gateway.
pub struct TokenConnection<'a> {
    client: &'a TokenClient,
    queue_pair: ForeignPair,
    session: SessionId,
}

impl TokenClient {
    /// Creates a queue pair and connects it to the gateway.
    pub async fn connect(&self) -> Result<TokenConnection<'_>, TokenCallError> {
        let queue_pair = self.domain.create_queue_pair(PeerAccess::ReadWrite, None)?;
        let local_address = queue_pair.local_address();
        let connect_request = Connect {
            queue_pair: queue_pair_token(&local_address),
            psn: Psn::new(local_address.psn),
        };
        let response_headers = self
            .send_control_request(CONNECT_PATH, &connect_request.to_headers())
            .await?;
        let connect_response = ConnectResponse::from_headers(&HeaderMapLookup(&response_headers))?;
        queue_pair
            .connect(queue_pair_address(
                &connect_response.queue_pair,
                connect_response.psn,
            ))
            .await?;
        Ok(TokenConnection {
            client: self,
            queue_pair,
            session: connect_response.session,
        })
    }
}

impl TokenConnection<'_> {
    /// Returns the underlying queue pair.
    pub fn pair(&self) -> &ForeignPair {
        &self.queue_pair
    }

    /// Builds the token for a range of client memory, which starts at `remote` and is `bytes` long.
    /// The memory must already be exposed to the gateway on this connection.
    pub fn token(&self, remote: RemoteAddress, bytes: u64) -> RcToken {
        RcToken {
            session: self.session,
            address: remote.address,
            bytes,
            key: remote.key,
        }
    }

    /// Stores `body` as an object. `headers` are additional request headers, with lower-case names.
    pub async fn put_object(
        &self,
        bucket: &str,
        key: &str,
        body: &Frozen,
        headers: &[(&str, &str)],
    ) -> Result<TokenStored, TokenCallError> {
        self.send_put(object_path(bucket, key)?, Vec::new(), body, headers)
            .await
    }

    /// Stores `body` as a part of a multipart upload.
    pub async fn upload_part(
        &self,
        (bucket, key): (&str, &str),
        (upload_id, part_number): (&str, u32),
        body: &Frozen,
    ) -> Result<TokenStored, TokenCallError> {
        let query = vec![
            ("partNumber", part_number.to_string()),
            ("uploadId", upload_id.to_owned()),
        ];
        self.send_put(object_path(bucket, key)?, query, body, &[])
            .await
    }

    async fn send_put(
        &self,
        path: String,
        query: Vec<(&str, String)>,
        body: &Frozen,
        headers: &[(&str, &str)],
    ) -> Result<TokenStored, TokenCallError> {
        let read_grant = self.queue_pair.expose_for_read(body.clone())?;
        let body_len = body.len() as u64;
        let mut request_headers: Vec<(&str, String)> = headers
            .iter()
            .map(|(name, value)| (*name, (*value).to_owned()))
            .collect();
        request_headers.push((
            TOKEN,
            self.token(read_grant.remote_address(), body_len)
                .to_string(),
        ));
        let response = self
            .client
            .send_request(Method::PUT, path, query, &request_headers)
            .await;
        read_grant.revoke();
        let response_headers = check_rdma_reply_header(response?)?;
        let transferred_bytes = parse_bytes_transferred(&response_headers)?;
        if transferred_bytes != body_len {
            return Err(TokenCallError::Length {
                moved: transferred_bytes,
                wanted: body_len,
            });
        }
        Ok(TokenStored {
            etag: parse_unquoted_header(&response_headers, "etag")?,
            headers: response_headers,
        })
    }

    /// Reads an object, or a range of it, into `destination`. The buffer is also returned on error,
    /// unless the RDMA device failed to grant or revoke the gateway's access to it.
    ///
    /// An empty or inverted range is rejected with `InvalidArgument`, without sending a request.
    pub async fn get_object(
        &self,
        bucket: &str,
        key: &str,
        destination: Buffer,
        range: Option<Range<u64>>,
    ) -> Result<TokenRead, (Option<Buffer>, TokenCallError)> {
        let buffer_bytes = destination.len() as u64;
        let path = match object_path(bucket, key) {
            Ok(path) => path,
            Err(error) => return Err((Some(destination), error.into())),
        };
        let range_header = match range.map(format_range_header).transpose() {
            Ok(range_header) => range_header,
            Err(error) => return Err((Some(destination), error)),
        };
        let write_grant = match self.queue_pair.expose_for_write(destination) {
            Ok(grant) => grant,
            Err(error) => return Err((None, error.into())),
        };
        let mut request_headers = vec![(
            TOKEN,
            self.token(write_grant.remote_address(), buffer_bytes)
                .to_string(),
        )];
        request_headers.extend(range_header.map(|value| ("range", value)));
        let response = self
            .client
            .send_request(Method::GET, path, Vec::new(), &request_headers)
            .await;
        // Revoke the gateway's access before using the data. Any later write by the gateway then
        // fails, so the data can no longer change.
        let buffer = write_grant.revoke();
        let result = response
            .and_then(check_rdma_reply_header)
            .and_then(|headers| Ok((parse_bytes_transferred(&headers)?, headers)));
        match (result, buffer) {
            (Ok((transferred_bytes, headers)), Some(buffer))
                if transferred_bytes <= buffer_bytes =>
            {
                let read_len = usize::try_from(transferred_bytes).unwrap_or(usize::MAX);
                Ok(TokenRead {
                    buffer,
                    bytes: read_len,
                    headers,
                })
            }
            (Ok(_), None) => {
                let error = io::Error::other("failed to revoke the gateway's access to the buffer");
                Err((None, ForeignError::Device(error).into()))
            }
            (Ok((transferred_bytes, _)), buffer) => Err((
                buffer,
                TokenCallError::Length {
                    moved: transferred_bytes,
                    wanted: buffer_bytes,
                },
            )),
            (Err(error), buffer) => Err((buffer, error)),
        }
    }

    /// Closes the connection.
    pub async fn disconnect(self) -> Result<(), TokenCallError> {
        let request_headers = vec![(SESSION, self.session.to_string())];
        self.client
            .send_control_request(DISCONNECT_PATH, &request_headers)
            .await
            .map(drop)
    }
}

/// Formats a `Range` header. Rejects an empty or inverted range, because the gateway would ignore
/// the header and return the whole object.
fn format_range_header(range: Range<u64>) -> Result<String, TokenCallError> {
    if range.is_empty() {
        return Err(empty_range_error());
    }
    // The gateway also ignores a `Range` header with a position above `i64::MAX`.
    let [first, last] =
        [range.start, range.end - 1].map(|position| position.min(i64::MAX.unsigned_abs()));
    Ok(format!("bytes={first}-{last}"))
}

/// Fails unless the response confirms that the body was transferred by RDMA.
fn check_rdma_reply_header(headers: HeaderMap) -> Result<HeaderMap, TokenCallError> {
    match headers.get(REPLY).and_then(|reply| reply.to_str().ok()) {
        Some("200" | "206") => Ok(headers),
        Some("501") => {
            let reason = headers
                .get("x-tenfour-rdma-reason")
                .and_then(|reason| reason.to_str().ok());
            Err(TokenCallError::Declined(
                reason.unwrap_or("the gateway gave no reason").to_owned(),
            ))
        }
        _ => Err(TokenCallError::Malformed(format!(
            "missing header {REPLY}: the endpoint may not support S3 over RDMA"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_and_inverted_ranges_are_rejected() {
        for (start, end) in [(0, 0), (5, 5), (5, 2)] {
            let error = format_range_header(start..end).unwrap_err();
            assert!(error.to_string().contains("InvalidArgument"), "{error}");
            assert!(!error.is_retryable());
        }
    }

    #[test]
    fn range_header_is_inclusive_and_clamped() {
        assert_eq!(format_range_header(2..5).unwrap(), "bytes=2-4");
        assert_eq!(
            format_range_header(2..u64::MAX).unwrap(),
            "bytes=2-9223372036854775807"
        );
    }
}
