//! TLS configuration for connections to other services.

use std::path::Path;
use std::sync::{Arc, LazyLock};
use thiserror::Error;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

/// Why a TLS client cannot be configured.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TlsClientError {
    /// The CA file is unreadable or has no usable certificate.
    #[error("the CA file {0} is unreadable or contains no usable PEM certificate")]
    InvalidCaFile(String),
    /// The TLS library rejected the configuration.
    #[error("invalid TLS client configuration: {0}")]
    InvalidConfig(String),
}

/// Builds a TLS configuration that trusts only the certificates in `ca_file`, or the system's
/// certificates if `ca_file` is `None`. Blocks the calling thread while reading the certificates.
pub fn build_config(ca_file: Option<&Path>) -> Result<ClientConfig, TlsClientError> {
    static SYSTEM_ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Arc::new(roots)
    });
    let roots = match ca_file {
        Some(file) => Arc::new(read_root_certificates(file)?),
        None => SYSTEM_ROOTS.clone(),
    };
    let provider = Arc::new(aws_lc_rs::default_provider());
    let builder =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| TlsClientError::InvalidConfig(error.to_string()))?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

fn read_root_certificates(ca_file: &Path) -> Result<RootCertStore, TlsClientError> {
    let certificate_error = || TlsClientError::InvalidCaFile(ca_file.display().to_string());
    let pem = std::fs::read(ca_file).map_err(|_| certificate_error())?;
    let pem = tenfour_types::text::without_byte_order_marks(&pem);
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(&pem)
        .collect::<Result<_, _>>()
        .map_err(|_| certificate_error())?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    if roots.is_empty() {
        Err(certificate_error())
    } else {
        Ok(roots)
    }
}
