//! Client side of `hipobj-rc-v2`, the S3 over RDMA protocol of AMD's hipObject library. Each
//! transfer is negotiated separately. The client sends a "prepare" request over HTTP, connects a
//! queue pair, and sends a "ready" request. The data moves while the "ready" request is
//! outstanding.
//!
//! For a PUT, the client writes into memory that the gateway has exposed. For a GET, the gateway
//! writes into memory that the client has exposed.
//!
//! The client identifies each transfer by a random number, called the cookie. The last RDMA WRITE
//! carries the cookie as immediate data, which signals completion.

use super::{
    HeaderMapLookup, TokenCallError, TokenClient, TokenRead, TokenStored, empty_range_error,
    parse_bytes_transferred, parse_unquoted_header, queue_pair_address, queue_pair_token,
};
use crate::signed::object_path;
use http::HeaderMap;
use std::time::Duration;
use tenfour_rdma::{Buffer, ForeignPair, Frozen, PeerAccess, RemoteAddress};
use tenfour_types::Scaled;
use tenfour_types::rdma_token::Psn;
use tenfour_types::rdma_token::control::{
    ConnectResponse, PrepareRequest, ReadyRequest, TransferDirection,
};
use tenfour_types::rdma_token::headers::{ETAG, PREPARE_PATH, READY_PATH};
use tokio::time::{sleep, timeout};

/// In a PUT, the delay between sending the "ready" request and the RDMA WRITE. It gives the gateway
/// time to connect its queue pair. Packets that arrive earlier would be lost and have to be
/// retransmitted.
const CONNECT_GRACE_PERIOD: Duration = Duration::from_millis(100);
/// In a GET, how long to wait for the gateway's last RDMA WRITE to arrive, after the gateway has
/// responded to the "ready" request.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(10);

impl TokenClient {
    /// Stores `body` as an object, using a negotiated (`hipobj-rc-v2`) transfer. To upload a part
    /// of a multipart upload instead, pass the upload id and the part number in `part`.
    pub async fn put_agreed(
        &self,
        (bucket, key): (&str, &str),
        part: Option<(&str, u32)>,
        body: &Frozen,
    ) -> Result<TokenStored, TokenCallError> {
        let mut path_and_query = object_path(bucket, key)?;
        if let Some((upload_id, part_number)) = part {
            path_and_query.push_str(&format!("?partNumber={part_number}&uploadId={upload_id}"));
        }
        let queue_pair = self.domain.create_queue_pair(PeerAccess::ReadWrite, None)?;
        let cookie = rand::random();
        let body_len = body.len() as u64;
        let prepare_response = self
            .prepare_and_connect(
                &queue_pair,
                TransferDirection::Put,
                path_and_query,
                body_len,
                0,
                cookie,
            )
            .await?;
        let gateway_buffer_address = RemoteAddress {
            address: prepare_response.queue_pair.address,
            key: prepare_response.queue_pair.key,
        };
        let ready_request = ReadyRequest {
            session: prepare_response.session,
            cookie,
            queue_pair_number: Some(queue_pair.local_address().number),
            address: 0,
            key: 0,
        };
        let write_future = async {
            sleep(CONNECT_GRACE_PERIOD.scaled()).await;
            let mut posted_write = queue_pair
                .post_write(body.clone(), gateway_buffer_address, Some(cookie))
                .await?;
            posted_write.wait().await
        };
        let ready_headers = ready_request.to_headers();
        let (ready_result, write_result) = tokio::join!(
            self.send_control_request(READY_PATH, &ready_headers),
            write_future
        );
        let response_headers = ready_result?;
        write_result?;
        let transferred_bytes = parse_bytes_transferred(&response_headers)?;
        if transferred_bytes != body_len {
            return Err(TokenCallError::Length {
                moved: transferred_bytes,
                wanted: body_len,
            });
        }
        Ok(TokenStored {
            etag: parse_unquoted_header(&response_headers, ETAG)?,
            headers: response_headers,
        })
    }

    /// Reads `destination.len()` bytes of an object, starting at `offset`, using a negotiated
    /// (`hipobj-rc-v2`) transfer. An empty `destination` is rejected with `InvalidArgument`.
    pub async fn get_agreed(
        &self,
        (bucket, key): (&str, &str),
        destination: Buffer,
        offset: u64,
    ) -> Result<TokenRead, (Option<Buffer>, TokenCallError)> {
        if destination.is_empty() {
            return Err((Some(destination), empty_range_error()));
        }
        let requested_bytes = destination.len() as u64;
        let path_and_query = match object_path(bucket, key) {
            Ok(path) => path,
            Err(error) => return Err((Some(destination), error.into())),
        };
        let queue_pair = match self.domain.create_queue_pair(PeerAccess::ReadWrite, None) {
            Ok(queue_pair) => queue_pair,
            Err(error) => return Err((Some(destination), error.into())),
        };
        let write_grant = match queue_pair.expose_for_write(destination) {
            Ok(grant) => grant,
            Err(error) => return Err((None, error.into())),
        };
        let result = self
            .run_get_transfer(
                &queue_pair,
                write_grant.remote_address(),
                path_and_query,
                requested_bytes,
                offset,
            )
            .await;
        // Revoke the gateway's access before using the data; until then the gateway can still
        // overwrite it.
        let buffer = write_grant.revoke();
        match (result, buffer) {
            (Ok(headers), Some(buffer)) => {
                let read_len = buffer.len();
                Ok(TokenRead {
                    buffer,
                    bytes: read_len,
                    headers,
                })
            }
            (Ok(_), None) => Err((
                None,
                TokenCallError::Transfer(tenfour_rdma::OperationError::Flushed),
            )),
            (Err(error), buffer) => Err((buffer, error)),
        }
    }

    async fn run_get_transfer(
        &self,
        queue_pair: &ForeignPair,
        buffer_address: RemoteAddress,
        path_and_query: String,
        requested_bytes: u64,
        offset: u64,
    ) -> Result<HeaderMap, TokenCallError> {
        let cookie = rand::random();
        queue_pair.post_receive()?;
        let prepare_response = self
            .prepare_and_connect(
                queue_pair,
                TransferDirection::Get,
                path_and_query,
                requested_bytes,
                offset,
                cookie,
            )
            .await?;
        let RemoteAddress { address, key } = buffer_address;
        let ready_request = ReadyRequest {
            session: prepare_response.session,
            cookie,
            queue_pair_number: Some(queue_pair.local_address().number),
            address,
            key,
        };
        let response_headers = self
            .send_control_request(READY_PATH, &ready_request.to_headers())
            .await?;
        let transferred_bytes = parse_bytes_transferred(&response_headers)?;
        let wait_result = timeout(COMPLETION_TIMEOUT.scaled(), queue_pair.next_immediate()).await;
        let receive_completion =
            wait_result.map_err(|_| tenfour_rdma::OperationError::RetryExceeded)??;
        if receive_completion.value != cookie {
            return Err(TokenCallError::Malformed(
                "the RDMA write carries the wrong cookie".to_owned(),
            ));
        }
        if transferred_bytes != requested_bytes {
            return Err(TokenCallError::Length {
                moved: transferred_bytes,
                wanted: requested_bytes,
            });
        }
        Ok(response_headers)
    }

    /// Sends the "prepare" request, which announces a transfer. Then connects the local queue pair
    /// to the gateway's.
    async fn prepare_and_connect(
        &self,
        queue_pair: &ForeignPair,
        direction: TransferDirection,
        path_and_query: String,
        transfer_bytes: u64,
        offset: u64,
        cookie: u32,
    ) -> Result<ConnectResponse, TokenCallError> {
        let local_address = queue_pair.local_address();
        let local_token = queue_pair_token(&local_address);
        let psn = Psn::new(local_address.psn);
        let prepare_request = PrepareRequest {
            queue_pair: local_token,
            psn,
            cookie,
            op: direction,
            object_path: path_and_query,
            bytes: transfer_bytes,
            offset,
        };
        let response_headers = self
            .send_control_request(PREPARE_PATH, &prepare_request.to_headers())
            .await?;
        let prepare_response = ConnectResponse::from_headers(&HeaderMapLookup(&response_headers))?;
        queue_pair
            .connect(queue_pair_address(
                &prepare_response.queue_pair,
                prepare_response.psn,
            ))
            .await?;
        Ok(prepare_response)
    }
}
