//! Lines as POSTs, many at once: each body is a list of JSON.
//!
//! What a target refuses is sent again in smaller parts, for it may have been too much at once. Whether a line that is refused alone will ever be
//! taken is seen and not guessed from a status: a target that refuses an empty list as well refuses everything, as with a wrong token, and then
//! everything waits until somebody has mended that.

use super::AuditError;
use bytes::Bytes;
use tenfour_outbound::events::webhook::Webhook;
use tenfour_outbound::events::{SendError, Token};

/// Most lines of one POST, bytes.
const POST_BYTES_MAX: usize = 1 << 20;

/// What became of the first lines, which have so many bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Done {
    Written(usize),
    /// The target will never take them.
    Refused(usize),
}

pub(super) struct Posts {
    webhook: Webhook,
    /// Most lines of the next POST, bytes. Less after a refusal, and then slowly more again.
    most: usize,
}

impl Posts {
    pub(super) fn new(url: &str, token: Option<Token>) -> Result<Self, AuditError> {
        let webhook = Webhook::new(url, token).map_err(AuditError::Webhook)?;
        Ok(Self { webhook, most: POST_BYTES_MAX })
    }

    /// Sends the first lines.
    pub(super) async fn send(&mut self, lines: &[u8]) -> Result<Done, SendError> {
        loop {
            let first = first_lines(lines, self.most);
            let error = match self.webhook.send(list(first)).await {
                Ok(()) => {
                    self.most = (self.most + self.most / 8 + 1).min(POST_BYTES_MAX);
                    return Ok(Done::Written(first.len()));
                }
                Err(error) if !error.is_refusal() => return Err(error),
                Err(error) => error,
            };
            if first.iter().filter(|&&byte| byte == b'\n').count() > 1 {
                self.most = first.len() / 2;
            } else {
                let takes_others = self.webhook.send(list(&[])).await.is_ok();
                return if takes_others { Ok(Done::Refused(first.len())) } else { Err(error) };
            }
        }
    }
}

/// As many whole lines as a POST of so many bytes has; one that is longer goes alone.
fn first_lines(lines: &[u8], most: usize) -> &[u8] {
    if lines.len() <= most {
        return lines;
    }
    let last = lines[..most].iter().rposition(|&byte| byte == b'\n');
    let end = last.or_else(|| lines.iter().position(|&byte| byte == b'\n'));
    &lines[..end.map_or(lines.len(), |end| end + 1)]
}

/// No line has an end of line but its own.
fn list(lines: &[u8]) -> Bytes {
    let mut list = Vec::with_capacity(lines.len() + 2);
    list.push(b'[');
    list.extend(lines.iter().map(|&byte| if byte == b'\n' { b',' } else { byte }));
    if list.last() == Some(&b',') {
        list.pop();
    }
    list.push(b']');
    list.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use std::sync::Arc;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    type Taken = Arc<Mutex<Vec<String>>>;

    /// Takes lists of up to so many bytes, if any.
    async fn target(most: Option<usize>) -> (Posts, Taken) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let posts = Posts::new(&format!("http://{}/", listener.local_addr().unwrap()), None).unwrap();
        let taken = Taken::default();
        let noted = taken.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let body = body(&mut stream).await;
                let status = match most {
                    Some(most) if body.len() <= most => "200 OK",
                    Some(_) => "413 Payload Too Large",
                    None => "401 Unauthorized",
                };
                if status == "200 OK" {
                    noted.lock().push(body);
                }
                let answer = format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
        });
        (posts, taken)
    }

    async fn body(stream: &mut TcpStream) -> String {
        let (mut text, mut buffer) = (String::new(), [0; 4096]);
        loop {
            let bytes = stream.read(&mut buffer).await.unwrap();
            assert!(bytes > 0, "{text}");
            text.push_str(std::str::from_utf8(&buffer[..bytes]).unwrap());
            let Some((head, body)) = text.split_once("\r\n\r\n") else { continue };
            let head = head.to_ascii_lowercase();
            let length = head.split_once("content-length: ").unwrap().1.lines().next().unwrap();
            if body.len().to_string() == length {
                return body.to_owned();
            }
        }
    }

    #[tokio::test]
    async fn what_is_too_much_at_once_goes_in_parts_and_what_is_too_long_is_dropped() {
        let (mut posts, taken) = target(Some(20)).await;
        let long = format!("\"{}\"\n", "x".repeat(30));
        let lines = ["1\n".repeat(20), long.clone(), "2\n".to_owned()].concat();
        let (mut rest, mut refused) = (lines.as_bytes(), Vec::new());
        while !rest.is_empty() {
            let bytes = match posts.send(rest).await.unwrap() {
                Done::Written(bytes) => bytes,
                Done::Refused(bytes) => {
                    refused.extend_from_slice(&rest[..bytes]);
                    bytes
                }
            };
            rest = &rest[bytes..];
        }
        assert_eq!(refused, long.as_bytes());
        let taken = taken.lock().concat();
        let count = |line| taken.matches(line).count();
        assert_eq!((count('1'), count('2'), count('x')), (20, 1, 0), "{taken}");
    }

    #[tokio::test]
    async fn nothing_is_dropped_while_the_target_refuses_everything() {
        let (mut posts, _) = target(None).await;
        for _ in 0..3 {
            assert!(posts.send(b"1\n2\n3\n").await.is_err());
        }
    }

    #[test]
    fn lines_become_a_list_and_are_never_cut() {
        assert_eq!(list(b"{\"a\":1}\n{}\n"), "[{\"a\":1},{}]");
        let lines = b"{\"a\":1}\n".repeat(POST_BYTES_MAX / 4);
        let first = first_lines(&lines, POST_BYTES_MAX);
        assert!(first.ends_with(b"}\n") && (POST_BYTES_MAX - 8..=POST_BYTES_MAX).contains(&first.len()));
        let long = [vec![b'x'; 2 * POST_BYTES_MAX], b"\n{}\n".to_vec()].concat();
        assert_eq!(first_lines(&long, POST_BYTES_MAX).len(), 2 * POST_BYTES_MAX + 1);
    }
}
