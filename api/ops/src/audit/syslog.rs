//! Sends audit lines as syslog messages (RFC 5424). UDP and Unix sockets carry one message per
//! datagram. Over TCP, each message has a length prefix (RFC 6587).
//!
//! Syslog has no acknowledgements, so messages sent just before a connection breaks may be lost.

use crate::dates::iso_date;
use crate::now_ms;
use std::fmt;
use std::io;
use std::path::PathBuf;
use std::str::FromStr;
use tenfour_types::HostPort;
use thiserror::Error;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpStream, UdpSocket, UnixDatagram};

/// Facility 13 (log audit), severity 6 (informational).
const SYSLOG_PRIORITY: u32 = 13 * 8 + 6;

/// Address of a syslog server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SyslogAddress {
    /// A local socket, usually `/dev/log`.
    Unix(PathBuf),
    /// `udp://HOST:PORT`
    Udp(HostPort),
    /// `tcp://HOST:PORT`
    Tcp(HostPort),
}

#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "invalid syslog address {0:?}: expected a form such as /dev/log, udp://10.0.0.9:514 or \
     tcp://10.0.0.9:601"
)]
pub struct SyslogAddressError(String);

impl FromStr for SyslogAddress {
    type Err = SyslogAddressError;

    fn from_str(address_text: &str) -> Result<Self, Self::Err> {
        let parse_host_port = |host_port_text: &str| host_port_text.parse::<HostPort>().ok();
        let address = match address_text.split_once("://") {
            Some(("udp", host_port)) => parse_host_port(host_port).map(Self::Udp),
            Some(("tcp", host_port)) => parse_host_port(host_port).map(Self::Tcp),
            None if address_text.starts_with('/') => Some(Self::Unix(address_text.into())),
            _ => None,
        };
        address.ok_or_else(|| SyslogAddressError(address_text.to_owned()))
    }
}

impl fmt::Display for SyslogAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "{}", path.display()),
            Self::Udp(host_port) => write!(f, "udp://{host_port}"),
            Self::Tcp(host_port) => write!(f, "tcp://{host_port}"),
        }
    }
}

pub(super) struct SyslogSender {
    address: SyslogAddress,
    local_hostname: String,
    connection: Option<SyslogConnection>,
}

enum SyslogConnection {
    Unix(UnixDatagram),
    Udp(UdpSocket),
    Tcp(TcpStream),
}

impl SyslogSender {
    pub(super) fn new(address: SyslogAddress) -> Self {
        let local_hostname =
            std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let local_hostname = local_hostname.trim();
        let local_hostname = if local_hostname.is_empty() {
            "-"
        } else {
            local_hostname
        }
        .to_owned();
        Self {
            address,
            local_hostname,
            connection: None,
        }
    }

    /// Sends a line, and returns whether it was sent. Returns `Ok(false)` if the line is too long
    /// for a datagram. After an error, the next call reconnects.
    pub(super) async fn send(&mut self, line: &str) -> io::Result<bool> {
        let message = self.format_message(line);
        let mut connection = match self.connection.take().filter(SyslogConnection::is_open) {
            Some(connection) => connection,
            None => self.connect().await?,
        };
        let was_sent = match connection.send(&message).await {
            Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => false,
            result => result.map(|()| true)?,
        };
        self.connection = Some(connection);
        Ok(was_sent)
    }

    fn format_message(&self, line: &str) -> String {
        let timestamp = iso_date(now_ms());
        let pid = std::process::id();
        format!(
            "<{SYSLOG_PRIORITY}>1 {timestamp} {} tenfour {pid} audit - {line}",
            self.local_hostname
        )
    }

    async fn connect(&self) -> io::Result<SyslogConnection> {
        match &self.address {
            SyslogAddress::Unix(path) => {
                let socket = UnixDatagram::unbound()?;
                socket.connect(path)?;
                Ok(SyslogConnection::Unix(socket))
            }
            SyslogAddress::Udp(host_port) => {
                let server_addresses: Vec<_> = tokio::net::lookup_host(host_port.to_string())
                    .await?
                    .collect();
                let is_v6 = server_addresses
                    .first()
                    .is_some_and(std::net::SocketAddr::is_ipv6);
                let socket = UdpSocket::bind(if is_v6 { "[::]:0" } else { "0.0.0.0:0" }).await?;
                socket.connect(&server_addresses[..]).await?;
                Ok(SyslogConnection::Udp(socket))
            }
            SyslogAddress::Tcp(host_port) => Ok(SyslogConnection::Tcp(
                TcpStream::connect(host_port.to_string()).await?,
            )),
        }
    }
}

impl SyslogConnection {
    /// Returns false if the server has closed the connection. Check this before sending, because a
    /// message written to a closed connection would be lost without an error.
    fn is_open(&self) -> bool {
        let Self::Tcp(stream) = self else { return true };
        matches!(stream.try_read(&mut [0; 64]), Err(error) if error.kind() == io::ErrorKind::WouldBlock)
    }

    async fn send(&mut self, message: &str) -> io::Result<()> {
        match self {
            Self::Unix(socket) => socket.send(message.as_bytes()).await.map(drop),
            Self::Udp(socket) => socket.send(message.as_bytes()).await.map(drop),
            Self::Tcp(stream) => {
                let length_prefixed_message = format!("{} {message}", message.len());
                stream.write_all(length_prefixed_message.as_bytes()).await
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    #[test]
    fn addresses_round_trip() {
        for text in ["/dev/log", "udp://10.0.0.9:514", "tcp://logs.lan:601"] {
            assert_eq!(text.parse::<SyslogAddress>().unwrap().to_string(), text);
        }
        for invalid_address in [
            "",
            "dev/log",
            "10.0.0.9:514",
            "udp://10.0.0.9",
            "http://h:1",
        ] {
            assert!(
                invalid_address.parse::<SyslogAddress>().is_err(),
                "{invalid_address}"
            );
        }
    }

    fn assert_message_wraps_line(message: &str, line: &str) {
        assert!(
            message.starts_with("<110>1 20") && message.ends_with(&format!(" audit - {line}")),
            "{message}"
        );
        assert_eq!(
            message.split(' ').count(),
            7 + line.split(' ').count(),
            "{message}"
        );
    }

    #[tokio::test]
    async fn each_line_is_sent_as_one_datagram() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let mut sender = SyslogSender::new(SyslogAddress::Unix(path.clone()));
        assert!(
            sender.send("{}").await.is_err(),
            "sending must fail while no server is listening"
        );
        let unix_socket = UnixDatagram::bind(&path).unwrap();
        let udp_socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let mut buffer = [0; 1000];
        sender.send("{\"a\":1}").await.unwrap();
        let len = unix_socket.recv(&mut buffer).await.unwrap();
        assert_message_wraps_line(std::str::from_utf8(&buffer[..len]).unwrap(), "{\"a\":1}");
        let mut sender =
            SyslogSender::new(SyslogAddress::Udp(udp_socket.local_addr().unwrap().into()));
        assert!(
            !sender.send(&"x".repeat(70_000)).await.unwrap(),
            "a line that is too long for a datagram must not be sent"
        );
        assert!(sender.send("{}").await.unwrap());
        let len = udp_socket.recv(&mut buffer).await.unwrap();
        assert_message_wraps_line(std::str::from_utf8(&buffer[..len]).unwrap(), "{}");
    }

    #[tokio::test]
    async fn reconnects_after_server_disconnect() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut sender =
            SyslogSender::new(SyslogAddress::Tcp(listener.local_addr().unwrap().into()));
        for line in ["{\"a\":1}", "{\"b\":2}"] {
            sender.send(line).await.unwrap();
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut buffer = [0; 1000];
            let len = stream.read(&mut buffer).await.unwrap();
            let (length_prefix, message) = std::str::from_utf8(&buffer[..len])
                .unwrap()
                .split_once(' ')
                .unwrap();
            assert_eq!(length_prefix.parse(), Ok(message.len()));
            assert_message_wraps_line(message, line);
            drop(stream);
            let is_open = || {
                sender
                    .connection
                    .as_ref()
                    .is_some_and(SyslogConnection::is_open)
            };
            while is_open() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    }
}
