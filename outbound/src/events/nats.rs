//! Publishes S3 event notifications to NATS:
//! <https://docs.nats.io/reference/reference-protocols/nats-protocol>.
//!
//! Core NATS does not acknowledge messages, but a server handles a connection's operations in
//! order. Each `PUB` is therefore followed by a `PING`. The message was accepted if the `PONG`
//! arrives with no `-ERR` before it. This check needs no permission other than publishing to the
//! subject.
//!
//! With JetStream (the persistence layer of NATS), the gateway instead waits for an acknowledgement
//! on a reply subject.

use super::SendError;
use super::connections::{BrokerProtocol, connect_tcp, first_success};
use crate::percent::percent_decode;
use crate::tls_client;
use bytes::Bytes;
use hyper::http::uri::Authority;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use std::io;
use std::sync::Arc;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

const DEFAULT_PORT: u16 = 4222;
/// Maximum size of a protocol line or reply.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

pub(super) struct NatsPublisher {
    /// The configured server URLs, separated by commas.
    server_urls: String,
    subject: String,
    uses_jetstream: bool,
    /// The NATS cluster members that a server advertised when the gateway last connected.
    discovered_servers: Mutex<Vec<ServerEndpoint>>,
}

#[derive(Clone, PartialEq)]
struct ServerEndpoint {
    /// `HOST:PORT`.
    address: String,
    /// The name to verify in the server's TLS certificate.
    tls_name: String,
    requires_tls: bool,
    /// `USER:PASSWORD` or a token, percent-encoded.
    credentials: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ServerInfo {
    tls_required: bool,
    headers: bool,
    connect_urls: Vec<String>,
}

/// JetStream's reply to a message.
#[derive(Deserialize)]
struct PublishAck {
    seq: Option<u64>,
    error: Option<JetStreamError>,
}

#[derive(Deserialize)]
struct JetStreamError {
    #[serde(default)]
    description: String,
}

trait AsyncSocket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> AsyncSocket for S {}

pub(super) struct NatsConnection {
    stream: BufReader<Box<dyn AsyncSocket>>,
    /// The prefix of the reply subjects on which JetStream sends its acknowledgements.
    inbox_prefix: String,
}

enum ServerResponse {
    Pong,
    Message {
        subject: String,
        headers: Vec<u8>,
        payload: Vec<u8>,
    },
    /// A permissions violation. This is the only error after which the server keeps the connection
    /// open.
    PermissionDenied(String),
}

impl NatsPublisher {
    pub(super) fn new(server_urls: String, subject: String, uses_jetstream: bool) -> Self {
        Self {
            server_urls,
            subject,
            uses_jetstream,
            discovered_servers: Mutex::default(),
        }
    }

    async fn connect_to(
        &self,
        server: &ServerEndpoint,
        credentials: Option<&str>,
    ) -> io::Result<NatsConnection> {
        let mut tcp_stream = BufReader::new(connect_tcp(&server.address).await?);
        let info_line = read_line(&mut tcp_stream).await?;
        let server_info = info_line
            .strip_prefix("INFO")
            .and_then(|json| serde_json::from_str(json).ok());
        let server_info: ServerInfo = server_info
            .ok_or_else(|| io::Error::other(format!("{} is not a NATS server", server.address)))?;
        let uses_tls = server.requires_tls || server_info.tls_required;
        let stream: Box<dyn AsyncSocket> = if uses_tls {
            let server_name =
                ServerName::try_from(server.tls_name.clone()).map_err(io::Error::other)?;
            let connector = TlsConnector::from(Arc::new(
                tls_client::build_config(None).map_err(io::Error::other)?,
            ));
            Box::new(
                connector
                    .connect(server_name, tcp_stream.into_inner())
                    .await?,
            )
        } else {
            Box::new(tcp_stream)
        };
        let inbox_prefix = format!("_INBOX.{:032x}", rand::random::<u128>());
        let mut connection = NatsConnection {
            stream: BufReader::new(stream),
            inbox_prefix,
        };

        let mut connect_options = json!({
            "name": "tenfour", "lang": "rust", "version": env!("CARGO_PKG_VERSION"), "protocol": 1, "verbose": false, "pedantic": false,
            "tls_required": uses_tls, "headers": server_info.headers, "no_responders": server_info.headers,
        });
        let decode = |text: &str| percent_decode(text, false).unwrap_or_else(|| text.to_owned());
        match credentials.map(|text| text.split_once(':').ok_or(text)) {
            Some(Ok((user, password))) => {
                connect_options["user"] = decode(user).into();
                connect_options["pass"] = decode(password).into();
            }
            Some(Err(token)) => connect_options["auth_token"] = decode(token).into(),
            None => {}
        }
        // Subscribe to acknowledgements before publishing anything, so that connecting fails if the
        // gateway lacks permission to subscribe. Otherwise JetStream would store every event, but
        // the gateway would never see the acknowledgement and would retry indefinitely.
        let subscribe_command = if self.uses_jetstream {
            format!("SUB {}.* 1\r\n", connection.inbox_prefix)
        } else {
            String::new()
        };
        connection
            .write_and_flush(
                format!("CONNECT {connect_options}\r\n{subscribe_command}PING\r\n").as_bytes(),
            )
            .await?;
        connection
            .wait_for_pong()
            .await?
            .map_err(io::Error::other)?;

        // NATS advertises the other servers by IP address, but certificates rarely contain IP
        // addresses. A discovered server is therefore verified against this server's `tls_name`.
        let to_discovered_server = |address| ServerEndpoint {
            address,
            ..server.clone()
        };
        *self.discovered_servers.lock() = server_info
            .connect_urls
            .into_iter()
            .map(to_discovered_server)
            .collect();
        Ok(connection)
    }
}

impl BrokerProtocol for NatsPublisher {
    type Connection = NatsConnection;
    type Message = Bytes;

    async fn connect(&self) -> io::Result<NatsConnection> {
        if self.subject.is_empty() || self.subject.contains(char::is_whitespace) {
            return Err(io::Error::other(format!(
                "{:?} is not a valid NATS subject",
                self.subject
            )));
        }
        let mut servers = self
            .server_urls
            .split(',')
            .map(ServerEndpoint::parse)
            .collect::<io::Result<Vec<_>>>()?;
        let discovered_servers = self.discovered_servers.lock().clone();
        for discovered_server in discovered_servers {
            if servers
                .iter()
                .all(|server| server.address != discovered_server.address)
            {
                servers.push(discovered_server);
            }
        }
        // Use the same credentials for all servers. Take them from the first URL that has any.
        let credentials = servers
            .iter()
            .find_map(|server| server.credentials.as_deref());
        let connect_attempts: Vec<_> = servers
            .iter()
            .map(|server| self.connect_to(server, credentials))
            .collect();
        first_success(connect_attempts).await
    }

    async fn publish(
        &self,
        connection: &mut NatsConnection,
        message: &Bytes,
    ) -> io::Result<Result<(), SendError>> {
        let subject = &self.subject;
        let payload_len = message.len();
        if !self.uses_jetstream {
            let pub_command = format!("PUB {subject} {payload_len}\r\n");
            connection
                .write_and_flush(&[pub_command.as_bytes(), message, b"\r\nPING\r\n"].concat())
                .await?;
            return connection.wait_for_pong().await;
        }
        let reply_subject = format!("{}.{}", connection.inbox_prefix, rand::random::<u64>());
        let pub_command = format!("PUB {subject} {reply_subject} {payload_len}\r\n");
        connection
            .write_and_flush(&[pub_command.as_bytes(), message, b"\r\n"].concat())
            .await?;
        loop {
            match connection.read_response().await? {
                ServerResponse::PermissionDenied(error) => return Ok(Err(SendError::new(error))),
                ServerResponse::Message {
                    subject,
                    headers,
                    payload,
                } if subject == reply_subject => {
                    return Ok(check_jetstream_ack(&headers, &payload));
                }
                ServerResponse::Message { .. } | ServerResponse::Pong => {}
            }
        }
    }
}

impl ServerEndpoint {
    /// Parses `[nats://|tls://][CREDENTIALS@]HOST[:PORT]`. Errors do not quote the URL, which may
    /// contain a password.
    fn parse(url: &str) -> io::Result<Self> {
        let invalid_url_error = || {
            io::Error::other(
                "a NATS address must have the form nats://HOST:PORT or tls://HOST:PORT",
            )
        };
        let (scheme, rest) = url.trim().split_once("://").unwrap_or(("nats", url.trim()));
        let requires_tls = match scheme.to_ascii_lowercase().as_str() {
            "nats" => false,
            "tls" => true,
            _ => return Err(invalid_url_error()),
        };
        let (credentials, host_and_port) = rest.rsplit_once('@').unwrap_or(("", rest));
        let authority: Authority = host_and_port
            .trim_end_matches('/')
            .parse()
            .map_err(|_| invalid_url_error())?;
        Ok(Self {
            address: format!(
                "{}:{}",
                authority.host(),
                authority.port_u16().unwrap_or(DEFAULT_PORT)
            ),
            tls_name: authority.host().trim_matches(['[', ']']).to_owned(),
            requires_tls,
            credentials: (!credentials.is_empty()).then(|| credentials.to_owned()),
        })
    }
}

impl NatsConnection {
    async fn write_and_flush(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }

    async fn wait_for_pong(&mut self) -> io::Result<Result<(), SendError>> {
        loop {
            match self.read_response().await? {
                ServerResponse::Pong => return Ok(Ok(())),
                ServerResponse::PermissionDenied(error) => return Ok(Err(SendError::new(error))),
                ServerResponse::Message { .. } => {}
            }
        }
    }

    /// Reads the next response. If the server sends a `PING` first, replies to it and keeps
    /// reading.
    async fn read_response(&mut self) -> io::Result<ServerResponse> {
        loop {
            let line = read_line(&mut self.stream).await?;
            let malformed_response_error = || {
                io::Error::other(format!(
                    "unexpected response from the NATS server: {line:?}"
                ))
            };
            let words: Vec<&str> = line.split_ascii_whitespace().collect();
            let (subject, header_len_text, total_len_text) = match words[..] {
                ["PONG"] => return Ok(ServerResponse::Pong),
                ["PING"] => {
                    self.write_and_flush(b"PONG\r\n").await?;
                    continue;
                }
                ["+OK" | "INFO", ..] => continue,
                ["-ERR", ..] => {
                    let error = format!(
                        "NATS: {}",
                        line.trim_start_matches("-ERR").trim().trim_matches('\'')
                    );
                    let is_permission_denied =
                        error.to_lowercase().contains("permissions violation");
                    return if is_permission_denied {
                        Ok(ServerResponse::PermissionDenied(error))
                    } else {
                        Err(io::Error::other(error))
                    };
                }
                ["MSG", subject, .., total_len] => (subject, "0", total_len),
                ["HMSG", subject, .., header_len, total_len] => (subject, header_len, total_len),
                _ => return Err(malformed_response_error()),
            };
            let header_and_total_len = header_len_text
                .parse::<usize>()
                .ok()
                .zip(total_len_text.parse::<usize>().ok());
            let header_and_total_len = header_and_total_len.filter(|(header_len, total_len)| {
                header_len <= total_len && *total_len <= RESPONSE_BYTES_MAX
            });
            let (header_len, total_len) =
                header_and_total_len.ok_or_else(malformed_response_error)?;
            let mut headers = vec![0; total_len + 2];
            self.stream.read_exact(&mut headers).await?;
            headers.truncate(total_len);
            let payload = headers.split_off(header_len);
            return Ok(ServerResponse::Message {
                subject: subject.to_owned(),
                headers,
                payload,
            });
        }
    }
}

async fn read_line<S: AsyncRead + Unpin>(stream: &mut BufReader<S>) -> io::Result<String> {
    let mut line = String::new();
    stream
        .take(RESPONSE_BYTES_MAX as u64)
        .read_line(&mut line)
        .await?;
    if !line.ends_with('\n') {
        return Err(io::Error::other(
            "the NATS server closed the connection, or sent a protocol line that is too long",
        ));
    }
    Ok(line.trim_end().to_owned())
}

fn check_jetstream_ack(headers: &[u8], payload: &[u8]) -> Result<(), SendError> {
    if headers.starts_with(b"NATS/1.0 503") {
        return Err(SendError::new(
            "no JetStream stream stores the configured NATS subject",
        ));
    }
    match serde_json::from_slice(payload) {
        Ok(PublishAck {
            seq: Some(_),
            error: None,
        }) => Ok(()),
        Ok(PublishAck {
            error: Some(error), ..
        }) => Err(SendError::new(format!(
            "JetStream rejected the event: {}",
            error.description
        ))),
        _ => Err(SendError::new(
            "the NATS server's reply is not a JetStream acknowledgement",
        )),
    }
}
