//! TLS for the S3 port. The certificate and key are reloaded when their files change.

use super::socket::{Stream, linger};
use arc_swap::ArcSwap;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::Scaled;
use tenfour_types::text::without_byte_order_marks;
use thiserror::Error;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::{CryptoProvider, aws_lc_rs};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{self, ServerConfig};
use tokio_rustls::server::TlsStream;
use tracing::{info, warn};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between checks for a changed certificate or key file.
const RELOAD_INTERVAL: Duration = Duration::from_secs(30);
/// The first byte of every TLS connection: the content type of a handshake record.
const HANDSHAKE_RECORD_TYPE: u8 = 22;
/// The response to clients that send plain HTTP.
const PLAIN_HTTP_RESPONSE: &[u8] = b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-type: text/plain\r\ncontent-length: 38\r\n\r\n\
    This port requires TLS: use https://.\n";

/// Paths of the PEM files for TLS.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsFiles {
    /// The server certificate, followed by its intermediate certificates.
    pub certificate: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
}

/// Why the TLS files cannot be used.
#[derive(Debug, Error)]
pub enum TlsError {
    #[error("TLS: failed to read {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    /// A file does not contain the expected PEM block.
    #[error("TLS: {} contains no PEM-encoded {block_kind} (a block that begins with -----BEGIN …)", path.display())]
    MissingPemBlock {
        path: PathBuf,
        block_kind: &'static str,
    },
    #[error("TLS: the key {} is encrypted with a passphrase; decrypt it with `openssl pkey -in KEY -out NEW`", path.display())]
    EncryptedKey { path: PathBuf },
    /// The certificate and key do not match, or the key type is unsupported.
    #[error("TLS: the certificate {} cannot be used with the key {}: {source}. The server's own certificate must come first in its file, and match the key", files.certificate.display(), files.key.display())]
    UnusableKeyPair {
        files: TlsFiles,
        source: rustls::Error,
    },
}

/// The contents of the certificate and key files.
#[derive(PartialEq)]
struct PemContents {
    certificate_pem: Vec<u8>,
    key_pem: Vec<u8>,
}

/// A TLS acceptor with a reloadable certificate.
pub struct ReloadingTlsAcceptor {
    files: TlsFiles,
    loaded_config: ArcSwap<LoadedConfig>,
}

/// The configuration for new connections, and the file contents that it was built from.
struct LoadedConfig {
    config: Arc<ServerConfig>,
    pem_contents: PemContents,
}

impl ReloadingTlsAcceptor {
    /// Loads the certificate and key.
    pub fn open(files: TlsFiles) -> Result<Self, TlsError> {
        let loaded_config = files.read()?.into_config(&files)?;
        Ok(Self {
            files,
            loaded_config: ArcSwap::from_pointee(loaded_config),
        })
    }

    /// Reloads the files whenever they change. Never returns.
    pub async fn watch_files(&self) {
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            match self.reload_if_changed().await {
                Ok(true) => info!("reloaded the TLS certificate; new connections use it"),
                Ok(false) => {}
                // The error may be temporary. For example, the certificate and key do not match
                // while only one of the two files has been replaced.
                Err(error) => {
                    warn!(
                        %error,
                        "failed to reload the TLS certificate; the previous certificate stays in \
                         use"
                    );
                }
            }
        }
    }

    /// Reloads the certificate and key if their files have changed, and returns whether it did. The
    /// files are read on a blocking thread, so that a hung network file system stalls only this
    /// task.
    async fn reload_if_changed(&self) -> Result<bool, TlsError> {
        let files = self.files.clone();
        let read_task = tokio::task::spawn_blocking(move || files.read());
        // The blocking task fails only if the runtime is shutting down.
        let Ok(read_result) = read_task.await else {
            return Ok(false);
        };
        let pem_contents = read_result?;
        if pem_contents == self.loaded_config.load().pem_contents {
            return Ok(false);
        }
        self.loaded_config
            .store(Arc::new(pem_contents.into_config(&self.files)?));
        Ok(true)
    }

    /// Performs the TLS handshake. A plain HTTP client gets an error response.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let handshake = async {
            let mut first_byte = [0];
            if stream.peek(&mut first_byte).await? == 1 && first_byte[0] != HANDSHAKE_RECORD_TYPE {
                return reject_plain_http(stream).await;
            }
            TlsAcceptor::from(self.loaded_config.load().config.clone())
                .accept(stream)
                .await
        };
        tokio::time::timeout(HANDSHAKE_TIMEOUT.scaled(), handshake).await?
    }
}

/// Performs the TLS handshake if TLS is configured.
pub async fn handshake_if_tls(
    stream: TcpStream,
    tls_acceptor: Option<Arc<ReloadingTlsAcceptor>>,
) -> io::Result<Stream> {
    Ok(match tls_acceptor {
        Some(tls_acceptor) => Stream::Right(Box::new(tls_acceptor.accept(stream).await?)),
        None => Stream::Left(stream),
    })
}

fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

async fn reject_plain_http<T>(mut stream: TcpStream) -> io::Result<T> {
    stream.write_all(PLAIN_HTTP_RESPONSE).await?;
    linger(stream).await;
    Err(io::Error::new(
        io::ErrorKind::InvalidData,
        "the client sent a request without TLS",
    ))
}

impl TlsFiles {
    /// Checks that the files hold a usable certificate and key.
    pub fn check(&self) -> Result<(), TlsError> {
        self.read()?.into_config(self).map(drop)
    }

    fn read(&self) -> Result<PemContents, TlsError> {
        let read_file = |path: &Path| {
            let content = std::fs::read(path).map(|content| without_byte_order_marks(&content));
            content.map_err(|source| TlsError::Read {
                path: path.to_owned(),
                source,
            })
        };
        Ok(PemContents {
            certificate_pem: read_file(&self.certificate)?,
            key_pem: read_file(&self.key)?,
        })
    }
}

impl PemContents {
    fn into_config(self, files: &TlsFiles) -> Result<LoadedConfig, TlsError> {
        let missing_block_error = |path: &Path, block_kind| TlsError::MissingPemBlock {
            path: path.to_owned(),
            block_kind,
        };
        let certificate_chain: Vec<_> = CertificateDer::pem_slice_iter(&self.certificate_pem)
            .collect::<Result<_, _>>()
            .map_err(|_| missing_block_error(&files.certificate, "certificate"))?;
        if certificate_chain.is_empty() {
            return Err(missing_block_error(&files.certificate, "certificate"));
        }
        // PKCS#8 says so in the block's label, and OpenSSL's traditional format in a header.
        let key_text = String::from_utf8_lossy(&self.key_pem);
        if ["BEGIN ENCRYPTED", "4,ENCRYPTED"]
            .iter()
            .any(|text| key_text.contains(text))
        {
            return Err(TlsError::EncryptedKey {
                path: files.key.clone(),
            });
        }
        let key = PrivateKeyDer::from_pem_slice(&self.key_pem)
            .map_err(|_| missing_block_error(&files.key, "private key"))?;
        let mut config = ServerConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()
            .and_then(|builder| {
                builder
                    .with_no_client_auth()
                    .with_single_cert(certificate_chain, key)
            })
            .map_err(|source| TlsError::UnusableKeyPair {
                files: files.clone(),
                source,
            })?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(LoadedConfig {
            config: Arc::new(config),
            pem_contents: self,
        })
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use rcgen::{CertifiedKey, generate_simple_self_signed};
    use std::process::Command;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;
    use tokio_rustls::TlsConnector;
    use tokio_rustls::rustls::{ClientConfig, RootCertStore};

    /// Writes a new self-signed certificate for the loopback address, and its key.
    fn write_certificate(dir: &Path) -> (TlsFiles, CertificateDer<'static>) {
        let CertifiedKey { cert, signing_key } =
            generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let files = TlsFiles {
            certificate: dir.join("cert.pem"),
            key: dir.join("key.pem"),
        };
        std::fs::write(&files.certificate, cert.pem()).unwrap();
        std::fs::write(&files.key, signing_key.serialize_pem()).unwrap();
        (files, cert.der().clone())
    }

    fn connector_trusting(certificate: &CertificateDer<'static>) -> TlsConnector {
        let mut roots = RootCertStore::empty();
        roots.add(certificate.clone()).unwrap();
        let config = ClientConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        TlsConnector::from(Arc::new(config))
    }

    /// Returns the server and client ends of a TLS connection.
    pub async fn connected_pair() -> (TlsStream<TcpStream>, impl Sized) {
        let dir = tempfile::tempdir().unwrap();
        let (files, certificate) = write_certificate(dir.path());
        let tls = ReloadingTlsAcceptor::open(files).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server_handshake = async {
            tls.accept(listener.accept().await.unwrap().0)
                .await
                .unwrap()
        };
        let client_handshake = async {
            let stream = TcpStream::connect(address).await.unwrap();
            connector_trusting(&certificate)
                .connect(address.ip().into(), stream)
                .await
                .unwrap()
        };
        tokio::join!(server_handshake, client_handshake)
    }

    /// Accepts one connection, and runs `run_client` on its other end. Returns the server's result
    /// and the client's.
    async fn serve_one_client<T>(
        tls: &ReloadingTlsAcceptor,
        run_client: impl AsyncFnOnce(TcpStream) -> T,
    ) -> (io::Result<()>, T) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let serve = async {
            let mut stream = tls.accept(listener.accept().await.unwrap().0).await?;
            stream.write_all(b"served").await?;
            stream.shutdown().await
        };
        tokio::join!(serve, run_client(stream))
    }

    /// Returns whether a client that trusts only `trusted_certificate` gets a response.
    async fn can_connect(
        tls: &ReloadingTlsAcceptor,
        trusted_certificate: &CertificateDer<'static>,
    ) -> bool {
        let run_client = async |stream: TcpStream| {
            let server_name = stream.peer_addr().unwrap().ip().into();
            let mut stream = connector_trusting(trusted_certificate)
                .connect(server_name, stream)
                .await
                .ok()?;
            let mut response = String::new();
            stream.read_to_string(&mut response).await.ok()?;
            Some(response == "served")
        };
        serve_one_client(tls, run_client).await.1.unwrap_or(false)
    }

    #[tokio::test]
    async fn new_certificate_is_served_once_both_files_match() {
        let dir = tempfile::tempdir().unwrap();
        let (files, old_certificate) = write_certificate(dir.path());
        let tls = ReloadingTlsAcceptor::open(files.clone()).unwrap();
        assert!(can_connect(&tls, &old_certificate).await);
        assert!(!tls.reload_if_changed().await.unwrap());

        let old_key_pem = std::fs::read(&files.key).unwrap();
        let (_, new_certificate) = write_certificate(dir.path());
        let new_key_pem = std::fs::read(&files.key).unwrap();
        std::fs::write(&files.key, old_key_pem).unwrap();
        assert!(
            tls.reload_if_changed()
                .await
                .unwrap_err()
                .to_string()
                .contains("cannot be used with the key")
        );
        assert!(
            can_connect(&tls, &old_certificate).await && !can_connect(&tls, &new_certificate).await
        );

        std::fs::write(&files.key, new_key_pem).unwrap();
        assert!(tls.reload_if_changed().await.unwrap());
        assert!(
            can_connect(&tls, &new_certificate).await && !can_connect(&tls, &old_certificate).await
        );
    }

    #[tokio::test]
    async fn hung_file_system_does_not_block_handshakes() {
        let dir = tempfile::tempdir().unwrap();
        let (files, certificate) = write_certificate(dir.path());
        let tls = ReloadingTlsAcceptor::open(files.clone()).unwrap();
        // Opening a FIFO blocks until its other end is opened.
        std::fs::remove_file(&files.certificate).unwrap();
        assert!(
            Command::new("mkfifo")
                .arg(&files.certificate)
                .status()
                .unwrap()
                .success()
        );
        let (handshake_done_tx, handshake_done_rx) = std::sync::mpsc::channel();
        let fifo_writer = std::thread::spawn(move || {
            let handshake_finished_first = handshake_done_rx
                .recv_timeout(Duration::from_secs(60))
                .is_ok();
            std::fs::write(&files.certificate, "no certificate").unwrap();
            handshake_finished_first
        });
        let client_future = async {
            assert!(can_connect(&tls, &certificate).await);
            let _ = handshake_done_tx.send(());
        };
        let (reload_result, ()) = tokio::join!(tls.reload_if_changed(), client_future);
        assert!(
            reload_result
                .unwrap_err()
                .to_string()
                .contains("contains no PEM-encoded certificate")
        );
        assert!(
            fifo_writer.join().unwrap(),
            "the handshake was blocked by the file read"
        );
    }

    #[tokio::test]
    async fn plain_http_client_gets_an_error_response() {
        let dir = tempfile::tempdir().unwrap();
        let tls = ReloadingTlsAcceptor::open(write_certificate(dir.path()).0).unwrap();
        let run_client = async |mut stream: TcpStream| {
            stream
                .write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
                .await
                .unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            response
        };
        let (accept_result, response) = serve_one_client(&tls, run_client).await;
        accept_result.unwrap_err();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        assert!(
            head.starts_with("HTTP/1.1 400") && body.contains("https://"),
            "{response}"
        );
        assert!(
            head.contains(&format!("content-length: {}", body.len())),
            "{response}"
        );
    }

    #[test]
    fn errors_name_the_unusable_files() {
        let dir = tempfile::tempdir().unwrap();
        let (files, _) = write_certificate(dir.path());
        let error_message = |files: TlsFiles| files.check().unwrap_err().to_string();
        let files_with_missing_key = TlsFiles {
            key: dir.path().join("gone.pem"),
            ..files.clone()
        };
        assert!(error_message(files_with_missing_key).contains("gone.pem: No such file"));
        let swapped_files = TlsFiles {
            certificate: files.key.clone(),
            key: files.certificate.clone(),
        };
        assert!(
            error_message(swapped_files).contains("key.pem contains no PEM-encoded certificate")
        );
        let certificate_as_key = TlsFiles {
            key: files.certificate.clone(),
            ..files
        };
        assert!(
            error_message(certificate_as_key)
                .contains("cert.pem contains no PEM-encoded private key")
        );
    }
}
