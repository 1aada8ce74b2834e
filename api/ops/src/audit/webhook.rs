//! Sends audit lines to a webhook in batches. Each batch is a POST with a JSON array.
//!
//! A rejected batch may have been too large, so its lines are retried in smaller batches. If the
//! webhook rejects a batch of only one line, the status code does not reliably say why.
//! [`WebhookSink`] then posts an empty array as a probe:
//!
//! - If the probe is accepted, the line is at fault and is dropped.
//! - Otherwise the webhook rejects every request, for example because the token is wrong. All lines
//!   stay queued until it recovers.

use super::AuditError;
use bytes::Bytes;
use tenfour_outbound::events::webhook::Webhook;
use tenfour_outbound::events::{SecretToken, SendError};

/// Maximum size of a batch. A line that is longer than this is sent as a batch of its own.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// The result of writing audit lines to a file, syslog server or webhook. A write may handle only
/// the first few lines. Each variant holds the total length of the handled lines, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteOutcome {
    Written(usize),
    /// The destination will never accept these lines, so they are dropped.
    Rejected(usize),
}

pub(super) struct WebhookSink {
    webhook: Webhook,
    /// Size limit of the next batch. After a rejection, the limit drops to half the size of the
    /// rejected batch. Each accepted batch raises it a little.
    batch_bytes_limit: usize,
}

impl WebhookSink {
    pub(super) fn new(url: &str, token: Option<SecretToken>) -> Result<Self, AuditError> {
        let webhook = Webhook::new(url, token).map_err(AuditError::Webhook)?;
        Ok(Self {
            webhook,
            batch_bytes_limit: BATCH_BYTES_MAX,
        })
    }

    /// Sends one batch from the start of `lines`.
    pub(super) async fn send_batch(&mut self, lines: &[u8]) -> Result<WriteOutcome, SendError> {
        loop {
            let batch = leading_lines_within(lines, self.batch_bytes_limit);
            let error = match self.webhook.send(to_json_array(batch)).await {
                Ok(()) => {
                    self.batch_bytes_limit =
                        (self.batch_bytes_limit + self.batch_bytes_limit / 8 + 1)
                            .min(BATCH_BYTES_MAX);
                    return Ok(WriteOutcome::Written(batch.len()));
                }
                Err(error) if !error.is_rejection() => return Err(error),
                Err(error) => error,
            };
            if batch.iter().filter(|&&byte| byte == b'\n').count() > 1 {
                self.batch_bytes_limit = batch.len() / 2;
            } else {
                let is_probe_accepted = self.webhook.send(to_json_array(&[])).await.is_ok();
                return if is_probe_accepted {
                    Ok(WriteOutcome::Rejected(batch.len()))
                } else {
                    Err(error)
                };
            }
        }
    }
}

/// Returns the longest prefix of whole lines that fits in `max_bytes`, but at least one line.
fn leading_lines_within(lines: &[u8], max_bytes: usize) -> &[u8] {
    if lines.len() <= max_bytes {
        return lines;
    }
    let last_fitting_newline = lines[..max_bytes].iter().rposition(|&byte| byte == b'\n');
    let newline_index =
        last_fitting_newline.or_else(|| lines.iter().position(|&byte| byte == b'\n'));
    &lines[..newline_index.map_or(lines.len(), |newline_index| newline_index + 1)]
}

/// Joins newline-terminated JSON values into a JSON array. The values must not contain newlines.
fn to_json_array(lines: &[u8]) -> Bytes {
    let mut json = Vec::with_capacity(lines.len() + 2);
    json.push(b'[');
    json.extend(
        lines
            .iter()
            .map(|&byte| if byte == b'\n' { b',' } else { byte }),
    );
    if json.last() == Some(&b',') {
        json.pop();
    }
    json.push(b']');
    json.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use std::sync::Arc;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    type ReceivedBodies = Arc<Mutex<Vec<String>>>;

    /// Starts a server that accepts bodies of up to `max_bytes`. If `max_bytes` is `None`, the
    /// server rejects every request.
    async fn start_mock_webhook(max_bytes: Option<usize>) -> (WebhookSink, ReceivedBodies) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let sink =
            WebhookSink::new(&format!("http://{}/", listener.local_addr().unwrap()), None).unwrap();
        let received_bodies = ReceivedBodies::default();
        let bodies_for_server_task = received_bodies.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let body = read_body(&mut stream).await;
                let status = match max_bytes {
                    Some(max_bytes) if body.len() <= max_bytes => "200 OK",
                    Some(_) => "413 Payload Too Large",
                    None => "401 Unauthorized",
                };
                if status == "200 OK" {
                    bodies_for_server_task.lock().push(body);
                }
                let response =
                    format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        (sink, received_bodies)
    }

    async fn read_body(stream: &mut TcpStream) -> String {
        let mut request_text = String::new();
        let mut buffer = [0; 4096];
        loop {
            let len = stream.read(&mut buffer).await.unwrap();
            assert!(len > 0, "{request_text}");
            request_text.push_str(std::str::from_utf8(&buffer[..len]).unwrap());
            let Some((head, body)) = request_text.split_once("\r\n\r\n") else {
                continue;
            };
            let head = head.to_ascii_lowercase();
            let content_length = head
                .split_once("content-length: ")
                .unwrap()
                .1
                .lines()
                .next()
                .unwrap();
            if body.len().to_string() == content_length {
                return body.to_owned();
            }
        }
    }

    #[tokio::test]
    async fn large_batches_are_split_and_oversized_lines_dropped() {
        let (mut sink, received_bodies) = start_mock_webhook(Some(20)).await;
        let long_line = format!("\"{}\"\n", "x".repeat(30));
        let lines = ["1\n".repeat(20), long_line.clone(), "2\n".to_owned()].concat();
        let mut remaining_lines = lines.as_bytes();
        let mut rejected_lines = Vec::new();
        while !remaining_lines.is_empty() {
            let consumed_bytes = match sink.send_batch(remaining_lines).await.unwrap() {
                WriteOutcome::Written(byte_count) => byte_count,
                WriteOutcome::Rejected(byte_count) => {
                    rejected_lines.extend_from_slice(&remaining_lines[..byte_count]);
                    byte_count
                }
            };
            remaining_lines = &remaining_lines[consumed_bytes..];
        }
        assert_eq!(rejected_lines, long_line.as_bytes());
        let received_text = received_bodies.lock().concat();
        let count_occurrences = |character| received_text.matches(character).count();
        assert_eq!(
            (
                count_occurrences('1'),
                count_occurrences('2'),
                count_occurrences('x')
            ),
            (20, 1, 0),
            "{received_text}"
        );
    }

    #[tokio::test]
    async fn nothing_is_dropped_while_webhook_rejects_everything() {
        let (mut sink, _) = start_mock_webhook(None).await;
        for _ in 0..3 {
            assert!(sink.send_batch(b"1\n2\n3\n").await.is_err());
        }
    }

    #[test]
    fn batches_are_json_arrays_of_whole_lines() {
        assert_eq!(to_json_array(b"{\"a\":1}\n{}\n"), "[{\"a\":1},{}]");
        let lines = b"{\"a\":1}\n".repeat(BATCH_BYTES_MAX / 4);
        let batch = leading_lines_within(&lines, BATCH_BYTES_MAX);
        assert!(
            batch.ends_with(b"}\n")
                && (BATCH_BYTES_MAX - 8..=BATCH_BYTES_MAX).contains(&batch.len())
        );
        let long_input = [vec![b'x'; 2 * BATCH_BYTES_MAX], b"\n{}\n".to_vec()].concat();
        assert_eq!(
            leading_lines_within(&long_input, BATCH_BYTES_MAX).len(),
            2 * BATCH_BYTES_MAX + 1
        );
    }
}
