//! Individually negotiated transfers (`hipobj-rc-v2`): prepare, connect, then transfer the data
//! during the ready request.
//!
//! A PUT writes into memory that the gateway has exposed, and signals completion with the WRITE's
//! immediate data. For a GET, the gateway writes into memory that the client has exposed, with
//! immediate data on the last WRITE.

use super::{
    ResponseHeaders, TokenCallError, TokenClient, TokenRead, TokenStored, bytes_transferred,
    pair_address, pair_token, unquoted_header,
};
use crate::signed::object_path;
use http::HeaderMap;
use std::time::Duration;
use tenfour_rdma::{Admits, Buffer, ForeignPair, Frozen, RemoteAddress};
use tenfour_types::Scaled;
use tenfour_types::rdma_token::Psn;
use tenfour_types::rdma_token::control::{Connected, Op, Prepare, Ready};
use tenfour_types::rdma_token::headers::{ETAG, PREPARE_PATH, READY_PATH};
use tokio::time::{sleep, timeout};

/// Time for the gateway to connect its queue pair after the ready request. Packets that arrive
/// earlier are lost and retransmitted.
const CONNECT_GRACE_PERIOD: Duration = Duration::from_millis(100);
/// Maximum wait for the device's completion after the gateway reports that it has written
/// everything.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(10);

impl TokenClient {
    /// Stores `body` as an object or, if `part` gives an upload id and part number, as a part.
    pub async fn put_agreed(
        &self,
        (bucket, key): (&str, &str),
        part: Option<(&str, u32)>,
        body: &Frozen,
    ) -> Result<TokenStored, TokenCallError> {
        let mut target = object_path(bucket, key)?;
        if let Some((upload, number)) = part {
            target.push_str(&format!("?partNumber={number}&uploadId={upload}"));
        }
        let (pair, cookie) = (
            self.domain.queue_pair(Admits::ReadWrite, None)?,
            rand::random(),
        );
        let requested = body.len() as u64;
        let connected = self
            .prepare(&pair, (Op::Put, target, requested, 0), cookie)
            .await?;
        let destination = RemoteAddress {
            address: connected.queue_pair.address,
            key: connected.queue_pair.key,
        };
        let ready = Ready {
            session: connected.session,
            cookie,
            queue_pair: Some(pair.local().number),
            address: 0,
            key: 0,
        };
        let write = async {
            sleep(CONNECT_GRACE_PERIOD.scaled()).await;
            let mut write_result = pair
                .post_write(body.clone(), destination, Some(cookie))
                .await?;
            write_result.done().await
        };
        let ready_headers = ready.to_headers();
        let (response, write_result) =
            tokio::join!(self.control_request(READY_PATH, &ready_headers), write);
        let headers = response?;
        write_result?;
        let transferred = bytes_transferred(&headers)?;
        if transferred != requested {
            return Err(TokenCallError::Length {
                moved: transferred,
                wanted: requested,
            });
        }
        Ok(TokenStored {
            etag: unquoted_header(&headers, ETAG)?,
            headers,
        })
    }

    /// Reads `destination.len()` bytes of an object, starting at `offset`.
    pub async fn get_agreed(
        &self,
        (bucket, key): (&str, &str),
        into: Buffer,
        offset: u64,
    ) -> Result<TokenRead, (Option<Buffer>, TokenCallError)> {
        let requested = into.len() as u64;
        let target = match object_path(bucket, key) {
            Ok(target) => target,
            Err(error) => return Err((Some(into), error.into())),
        };
        let pair = match self.domain.queue_pair(Admits::ReadWrite, None) {
            Ok(pair) => pair,
            Err(error) => return Err((Some(into), error.into())),
        };
        let exposed = match pair.expose_to_write(into) {
            Ok(exposed) => exposed,
            Err(error) => return Err((None, error.into())),
        };
        let result = self
            .receive(&pair, exposed.place(), (target, requested, offset))
            .await;
        // The data is stable only once the gateway's access has been revoked.
        let buffer = exposed.end();
        match (result, buffer) {
            (Ok(headers), Some(buffer)) => {
                let bytes = buffer.len();
                Ok(TokenRead {
                    buffer,
                    bytes,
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

    async fn receive(
        &self,
        pair: &ForeignPair,
        remote: RemoteAddress,
        (target, requested, offset): (String, u64, u64),
    ) -> Result<HeaderMap, TokenCallError> {
        let cookie = rand::random();
        pair.post_receive()?;
        let connected = self
            .prepare(pair, (Op::Get, target, requested, offset), cookie)
            .await?;
        let RemoteAddress { address, key } = remote;
        let ready = Ready {
            session: connected.session,
            cookie,
            queue_pair: Some(pair.local().number),
            address,
            key,
        };
        let headers = self
            .control_request(READY_PATH, &ready.to_headers())
            .await?;
        let transferred = bytes_transferred(&headers)?;
        let arrival = timeout(COMPLETION_TIMEOUT.scaled(), pair.arrival()).await;
        let arrival = arrival.map_err(|_| tenfour_rdma::OperationError::RetryExceeded)??;
        if transferred != requested || arrival.value != cookie {
            return Err(TokenCallError::Length {
                moved: transferred,
                wanted: requested,
            });
        }
        Ok(headers)
    }

    /// Announces a transfer to the gateway, and connects the local queue pair.
    async fn prepare(
        &self,
        pair: &ForeignPair,
        (op, target, bytes, offset): (Op, String, u64, u64),
        cookie: u32,
    ) -> Result<Connected, TokenCallError> {
        let local = pair.local();
        let (token, psn) = (pair_token(&local), Psn::new(local.psn));
        let prepare = Prepare {
            queue_pair: token,
            psn,
            cookie,
            op,
            target,
            bytes,
            offset,
        };
        let response = self
            .control_request(PREPARE_PATH, &prepare.to_headers())
            .await?;
        let connected = Connected::from_headers(&ResponseHeaders(&response))?;
        pair.connect(pair_address(&connected.queue_pair, connected.psn))
            .await?;
        Ok(connected)
    }
}
