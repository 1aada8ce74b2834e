//! HTTP and HTTPS connection pools, and certificate verification.

use crate::{Body, ClientError};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use std::path::Path;
use std::sync::Arc;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{WebPkiServerVerifier, verify_server_name};
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{
    self, CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};

/// Maximum number of idle connections in the pool.
const IDLE_CONNECTIONS_MAX: usize = 256;
/// Maximum number of headers in a response. It exceeds the number of metadata headers that an
/// object can have, so that every object can be read back.
const HEADERS_MAX: usize = 2048;

/// A connection pool for one service, shared between clones.
pub(crate) type HttpPool = Client<HttpsConnector<HttpConnector>, Body>;

/// Creates a pool. Without `uses_tls`, no certificates are read, and none is trusted.
pub(crate) fn new_pool(
    mut connector: HttpConnector,
    uses_tls: bool,
    ca_bundle: Option<&Path>,
) -> Result<HttpPool, ClientError> {
    let mut config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| ClientError::Unreachable(error.to_string()))?
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    if uses_tls {
        let verifier = Arc::new(build_verifier(ca_bundle)?);
        config.dangerous().set_certificate_verifier(verifier);
    }
    connector.enforce_http(false);
    Ok(Client::builder(TokioExecutor::new())
        .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX)
        .http1_max_headers(HEADERS_MAX)
        .build(HttpsConnector::from((connector, config))))
}

/// Trusts the certificates in `ca_bundle` or, if it is `None`, the system's trust store.
fn build_verifier(ca_bundle: Option<&Path>) -> Result<CertVerifier, ClientError> {
    let trusted_certs = match ca_bundle {
        Some(path) => read_certificates(path)?,
        None => rustls_native_certs::load_native_certs().certs,
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(trusted_certs.iter().cloned());
    let provider = Arc::new(aws_lc_rs::default_provider());
    let webpki_verifier =
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build();
    let webpki_verifier = webpki_verifier.map_err(|error| {
        let message =
            format!("cannot verify the endpoint's TLS certificate: {error}. Specify a CA bundle (a PEM file of trusted certificates).");
        ClientError::Unreachable(message)
    })?;
    Ok(CertVerifier {
        webpki_verifier,
        trusted_certs,
    })
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ClientError> {
    let result = std::fs::read(path)
        .map_err(rustls::pki_types::pem::Error::Io)
        .and_then(|pem| {
            let pem = tenfour_types::text::without_byte_order_marks(&pem);
            CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>()
        });
    let no_certificates_error = |reason: &str| {
        ClientError::Unreachable(format!(
            "no trusted certificates found in {}: {reason}",
            path.display()
        ))
    };
    match result {
        Ok(certs) if certs.is_empty() => {
            Err(no_certificates_error("no PEM block (-----BEGIN) found"))
        }
        Ok(certs) => Ok(certs),
        Err(error) => Err(no_certificates_error(&error.to_string())),
    }
}

/// A certificate verifier that behaves like rustls's, with one exception. The server's own
/// certificate may be a CA certificate, if it is in `trusted_certs`. `openssl req -x509` creates
/// such self-signed certificates, and other clients accept them.
#[derive(Debug)]
struct CertVerifier {
    webpki_verifier: Arc<WebPkiServerVerifier>,
    trusted_certs: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for CertVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let result = self.webpki_verifier.verify_server_cert(
            end_entity,
            intermediates,
            server_name,
            ocsp_response,
            now,
        );
        match result {
            // rustls returns this error if the server's own certificate is a CA certificate. By
            // then it has checked the validity period, but not the server name. Check the name
            // here.
            Err(rustls::Error::InvalidCertificate(CertificateError::Other(_)))
                if self.trusted_certs.contains(end_entity) =>
            {
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
                Ok(ServerCertVerified::assertion())
            }
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.webpki_verifier
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.webpki_verifier
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki_verifier.supported_verify_schemes()
    }
}
