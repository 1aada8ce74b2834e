//! Tests of key service clients: success, rejection, token renewal and outages. They use a mock
//! that follows the documented APIs of Vault's transit engine and of AWS KMS;
//! [`works_with_real_vault`] uses a real server if `vault` is installed.

use super::*;
use crate::{EncryptionRequest, KeyManager};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rcgen::{CertifiedKey, generate_simple_self_signed};
use serde_json::{Value, json};
use std::convert::Infallible;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use tenfour_metadata_client::api::Config;
use tenfour_types::Encryption;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;

const REGION: &str = "eu-test-1";

/// A mock of Vault and AWS KMS.
struct MockKeyService {
    wrapping: WrappingKey,
    /// The valid Vault token. If `None`, Vault requests get a 503.
    token: Mutex<Option<String>>,
    requests: Mutex<Vec<String>>,
}

impl MockKeyService {
    fn new(token: &str) -> Arc<Self> {
        let (wrapping, token) = (
            WrappingKey::from_data_key(DataKey::random()),
            Mutex::new(Some(token.to_owned())),
        );
        Arc::new(Self {
            wrapping,
            token,
            requests: Mutex::default(),
        })
    }

    async fn listen(self: &Arc<Self>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let this = self.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(this.clone().serve(stream));
            }
        });
        url
    }

    async fn serve<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(self: Arc<Self>, stream: S) {
        let service = service_fn(move |request: Request<Incoming>| {
            let this = self.clone();
            async move {
                let (head, body) = request.into_parts();
                let body = body.collect().await.unwrap().to_bytes();
                let header = |name| {
                    head.headers
                        .get(name)
                        .map_or("", |value| value.to_str().unwrap_or_default())
                };
                let body = serde_json::from_slice(&body).unwrap();
                let (status, reply) = match header("x-amz-target").strip_prefix("TrentService.") {
                    Some(operation) => this.handle_aws(operation, header("authorization"), &body),
                    None => this.handle_vault(head.uri.path(), header("x-vault-token"), &body),
                };
                let mut response = Response::new(Full::<Bytes>::from(reply.to_string()));
                *response.status_mut() = status;
                Ok::<_, Infallible>(response)
            }
        });
        let _ = http1::Builder::new()
            .serve_connection(TokioIo::new(stream), service)
            .await;
    }

    /// Generates a key, and returns it in Base64 and in wrapped form.
    fn generate(&self, context: &str) -> (String, Vec<u8>) {
        let key = DataKey::random();
        (
            STANDARD.encode(key.bytes()),
            self.wrapping.wrap(&key, context.as_bytes()),
        )
    }

    fn unwrap_key(&self, wrapped: &str, context: &str) -> Option<String> {
        let key = self
            .wrapping
            .unwrap(&STANDARD.decode(wrapped).ok()?, context.as_bytes())
            .ok()?;
        Some(STANDARD.encode(key.bytes()))
    }

    fn handle_vault(&self, path: &str, token: &str, body: &Value) -> (StatusCode, Value) {
        self.requests.lock().push(path.to_owned());
        let error = |status, reason: &str| (status, json!({ "errors": [reason] }));
        match &*self.token.lock() {
            None => return error(StatusCode::SERVICE_UNAVAILABLE, "Vault is sealed"),
            Some(valid_token) if valid_token != token => {
                return error(StatusCode::FORBIDDEN, "permission denied");
            }
            Some(_) => {}
        }
        let context = body["context"].as_str().unwrap();
        let data = match path.strip_prefix("/v1/transit/") {
            Some("datakey/plaintext/orders") => {
                let (plaintext, wrapped) = self.generate(context);
                json!({ "plaintext": plaintext, "ciphertext": format!("vault:v1:{}", STANDARD.encode(wrapped)) })
            }
            Some("decrypt/orders") => {
                let wrapped = body["ciphertext"]
                    .as_str()
                    .unwrap()
                    .strip_prefix("vault:v1:")
                    .unwrap();
                match self.unwrap_key(wrapped, context) {
                    Some(plaintext) => json!({ "plaintext": plaintext }),
                    None => {
                        return error(
                            StatusCode::BAD_REQUEST,
                            "cipher: message authentication failed",
                        );
                    }
                }
            }
            Some(_) => return error(StatusCode::BAD_REQUEST, "encryption key not found"),
            None => return error(StatusCode::NOT_FOUND, "no handler for route"),
        };
        (StatusCode::OK, json!({ "data": data }))
    }

    fn handle_aws(
        &self,
        operation: &str,
        authorization: &str,
        body: &Value,
    ) -> (StatusCode, Value) {
        self.requests.lock().push(operation.to_owned());
        let expected_scope = format!(
            "/{REGION}/kms/aws4_request, SignedHeaders=content-type;host;x-amz-date;x-amz-target,"
        );
        assert!(
            authorization.starts_with("AWS4-HMAC-SHA256 Credential=AK/"),
            "{authorization}"
        );
        assert!(authorization.contains(&expected_scope), "{authorization}");
        let error = |kind: &str| {
            (
                StatusCode::BAD_REQUEST,
                json!({ "__type": kind, "message": "no", "Message": "no" }),
            )
        };
        let context = body["EncryptionContext"].to_string();
        let response = match (operation, body["KeyId"].as_str()) {
            (_, Some("disabled")) => return error("DisabledException"),
            (_, Some("foreign")) => return error("AccessDeniedException"),
            (_, Some("missing")) => return error("com.amazonaws.kms#NotFoundException"),
            ("GenerateDataKey", Some(_)) => {
                let (plaintext, wrapped) = self.generate(&context);
                json!({ "Plaintext": plaintext, "CiphertextBlob": STANDARD.encode(wrapped) })
            }
            (_, Some(_)) => {
                panic!("Decrypt must not name a key, since an alias may have been reassigned")
            }
            (_, None) => {
                match self.unwrap_key(body["CiphertextBlob"].as_str().unwrap(), &context) {
                    Some(plaintext) => json!({ "Plaintext": plaintext }),
                    None => return error("InvalidCiphertextException"),
                }
            }
        };
        (StatusCode::OK, response)
    }
}

fn vault(url: &str, token_file: &Path) -> ServiceConfig {
    let engine = EngineConfig::Vault {
        mount: "transit".into(),
        namespace: None,
        token_file: token_file.to_owned(),
    };
    ServiceConfig {
        url: url.to_owned(),
        engine,
        keys: vec!["orders".into(), "none".into()],
        default_key: None,
        ca_file: None,
        timeout: Duration::from_secs(5),
        cache_ttl: Duration::from_mins(5),
    }
}

/// Creates a key manager with empty caches, like another gateway.
fn gateway(config: &ServiceConfig) -> KeyManager {
    let services = Services::new(std::slice::from_ref(config)).unwrap();
    KeyManager {
        services,
        ..KeyManager::default()
    }
}

fn kms_request(key: &str, context: Option<&str>, bucket_key: bool) -> EncryptionRequest {
    EncryptionRequest::Kms {
        key_id: Some(key.to_owned()),
        context: context.map(str::to_owned),
        bucket_key,
    }
}

async fn generate_key(
    keys: &KeyManager,
    request: &EncryptionRequest,
) -> Result<([u8; KEY_BYTES], Encryption), KeyError> {
    keys.generate_data_key(&Config::default(), request)
        .await
        .map(|(key, encryption)| (*key.bytes(), encryption))
}

async fn unwrap_data_key(
    keys: &KeyManager,
    encryption: &Encryption,
) -> Result<[u8; KEY_BYTES], KeyError> {
    keys.unwrap_data_key(&Config::default(), encryption, None)
        .await
        .map(|key| *key.bytes())
}

fn token(dir: &Path, text: &str) -> PathBuf {
    let file = dir.join("token");
    fs::write(&file, text).unwrap();
    file
}

#[tokio::test]
async fn vault_wraps_keys_and_results_are_cached() {
    let (service, dir) = (MockKeyService::new("t1"), tempfile::tempdir().unwrap());
    let config = vault(&service.listen().await, &token(dir.path(), "t1\n"));
    let keys = gateway(&config);
    let (key, encryption) =
        generate_key(&keys, &kms_request("orders", Some("{\"a\":\"b\"}"), false))
            .await
            .unwrap();
    assert_eq!(unwrap_data_key(&keys, &encryption).await.unwrap(), key);
    assert_eq!(
        service.requests.lock().len(),
        1,
        "a generated key should be cached"
    );
    let other_gateway = gateway(&config);
    for _ in 0..3 {
        assert_eq!(
            unwrap_data_key(&other_gateway, &encryption).await.unwrap(),
            key
        );
    }
    assert_eq!(
        *service.requests.lock(),
        [
            "/v1/transit/datakey/plaintext/orders",
            "/v1/transit/decrypt/orders"
        ]
    );
    let without_context = Encryption {
        context: None,
        ..encryption.clone()
    };
    assert_eq!(
        unwrap_data_key(&other_gateway, &without_context).await,
        Err(KeyError::Damaged)
    );
    assert_eq!(
        generate_key(&keys, &kms_request("none", None, false)).await,
        Err(KeyError::NoSuchKey("none".into()))
    );
    let foreign = Encryption {
        key_id: "elsewhere".into(),
        ..encryption
    };
    assert!(
        unwrap_data_key(&keys, &foreign)
            .await
            .unwrap_err()
            .to_string()
            .contains("no `[[kms]]` entry")
    );
}

#[tokio::test]
async fn bucket_key_needs_one_request_for_many_objects() {
    let (service, dir) = (MockKeyService::new("t"), tempfile::tempdir().unwrap());
    let keys = gateway(&vault(&service.listen().await, &token(dir.path(), "t")));
    let shared = kms_request("orders", None, true);
    let (first, second) = (
        generate_key(&keys, &shared).await.unwrap(),
        generate_key(&keys, &shared).await.unwrap(),
    );
    assert_ne!(
        first.0, second.0,
        "each object should have its own data key"
    );
    assert_eq!(service.requests.lock().len(), 1);
    generate_key(&keys, &kms_request("orders", None, false))
        .await
        .unwrap();
    generate_key(&keys, &kms_request("orders", None, false))
        .await
        .unwrap();
    assert_eq!(service.requests.lock().len(), 3);
}

#[tokio::test]
async fn renewed_token_is_reloaded_and_outage_fails_fast() {
    let (service, dir) = (MockKeyService::new("t1"), tempfile::tempdir().unwrap());
    let file = token(dir.path(), "t1");
    let keys = gateway(&vault(&service.listen().await, &file));
    let request = kms_request("orders", None, false);
    let (key, encryption) = generate_key(&keys, &request).await.unwrap();
    *service.token.lock() = Some("t2".into());
    let error_text = generate_key(&keys, &request).await.unwrap_err().to_string();
    assert!(
        error_text.contains("403") && error_text.contains("permission denied"),
        "{error_text}"
    );
    fs::write(&file, "t2").unwrap();
    generate_key(&keys, &request).await.unwrap();

    *service.token.lock() = None;
    let before = service.requests.lock().len();
    let error = generate_key(&keys, &request).await.unwrap_err();
    assert!(
        matches!(&error, KeyError::Unavailable(reason) if reason.contains("503")),
        "{error}"
    );
    assert_eq!(service.requests.lock().len(), before + 3);
    assert_eq!(generate_key(&keys, &request).await.unwrap_err(), error);
    assert_eq!(
        service.requests.lock().len(),
        before + 3,
        "no request should be sent during the cooldown"
    );
    assert_eq!(
        unwrap_data_key(&keys, &encryption).await.unwrap(),
        key,
        "a cached key should not need the service"
    );
    *service.token.lock() = Some("t2".into());
    tokio::time::sleep(Duration::from_millis(1100)).await;
    generate_key(&keys, &request).await.unwrap();
}

#[tokio::test]
async fn unresponsive_service_times_out() {
    let (silent_listener, dir) = (
        TcpListener::bind("127.0.0.1:0").await.unwrap(),
        tempfile::tempdir().unwrap(),
    );
    let url = format!("http://{}", silent_listener.local_addr().unwrap());
    let config = ServiceConfig {
        timeout: Duration::from_millis(50),
        ..vault(&url, &token(dir.path(), "t"))
    };
    let error = generate_key(&gateway(&config), &kms_request("orders", None, false))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("no response within"), "{error}");
}

#[tokio::test]
async fn aws_kms_requests_are_signed_and_errors_classified() {
    let (service, dir) = (MockKeyService::new(""), tempfile::tempdir().unwrap());
    let credentials_file = token(dir.path(), "access_key = \"AK\"\nsecret_key = \"s\"\n");
    let config = ServiceConfig {
        engine: EngineConfig::Aws {
            region: REGION.into(),
            credentials_file,
            profile: None,
        },
        keys: vec!["*".into()],
        ..vault(&service.listen().await, Path::new(""))
    };
    let keys = gateway(&config);
    let arn = "arn:aws:kms:eu-test-1:111122223333:key/1234";
    let (key, encryption) = generate_key(&keys, &kms_request(arn, Some("{\"a\":\"b\"}"), false))
        .await
        .unwrap();
    assert_eq!(encryption.key_id, arn);
    assert_eq!(
        unwrap_data_key(&gateway(&config), &encryption)
            .await
            .unwrap(),
        key
    );
    assert_eq!(*service.requests.lock(), ["GenerateDataKey", "Decrypt"]);
    let error = async |key: &str| {
        generate_key(&keys, &kms_request(key, None, false))
            .await
            .unwrap_err()
    };
    assert_eq!(
        error("disabled").await,
        KeyError::Disabled("disabled".into())
    );
    assert!(matches!(error("foreign").await, KeyError::Denied(_)));
    assert_eq!(
        error("missing").await,
        KeyError::NoSuchKey("missing".into())
    );
    assert!(matches!(
        generate_key(&keys, &kms_request(arn, Some("[]"), false)).await,
        Err(KeyError::Rejected(_))
    ));
}

#[tokio::test]
async fn default_key_is_used_when_none_is_named() {
    let (service, dir) = (MockKeyService::new("t"), tempfile::tempdir().unwrap());
    let config = ServiceConfig {
        default_key: Some("orders".into()),
        ..vault(&service.listen().await, &token(dir.path(), "t"))
    };
    let keys = gateway(&config);
    for request in [
        EncryptionRequest::S3,
        EncryptionRequest::S3,
        EncryptionRequest::Kms {
            key_id: None,
            context: None,
            bucket_key: true,
        },
    ] {
        let (key, encryption) = generate_key(&keys, &request).await.unwrap();
        assert_eq!(
            (
                encryption.key_id.as_str(),
                unwrap_data_key(&keys, &encryption).await.unwrap()
            ),
            ("orders", key)
        );
    }
    assert_eq!(
        service.requests.lock().len(),
        2,
        "SSE-S3 objects should share a key"
    );
}

#[tokio::test]
async fn service_certificate_is_verified() {
    let (service, dir) = (MockKeyService::new("t"), tempfile::tempdir().unwrap());
    let CertifiedKey { cert, signing_key } =
        generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let key = PrivateKeyDer::try_from(signing_key.serialize_der()).unwrap();
    let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|builder| {
            builder
                .with_no_client_auth()
                .with_single_cert(vec![cert.der().clone()], key)
        });
    let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let server = service.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            if let Ok(stream) = acceptor.accept(stream).await {
                tokio::spawn(server.clone().serve(stream));
            }
        }
    });
    let config_without_ca = vault(&url, &token(dir.path(), "t"));
    let error = generate_key(
        &gateway(&config_without_ca),
        &kms_request("orders", None, false),
    )
    .await
    .unwrap_err()
    .to_string();
    assert!(error.contains("certificate"), "{error}");
    let ca_file = dir.path().join("ca.pem");
    fs::write(&ca_file, cert.pem()).unwrap();
    let config_with_ca = ServiceConfig {
        ca_file: Some(ca_file),
        ..config_without_ca
    };
    generate_key(
        &gateway(&config_with_ca),
        &kms_request("orders", None, false),
    )
    .await
    .unwrap();
}

/// A child process that is killed on drop.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test]
async fn works_with_real_vault() {
    let dir = tempfile::tempdir().unwrap();
    let port = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    let mut command = Command::new("vault");
    command.args([
        "server",
        "-dev",
        "-dev-root-token-id=root",
        "-dev-no-store-token",
    ]);
    command
        .arg(format!("-dev-listen-address=127.0.0.1:{port}"))
        .env("HOME", dir.path());
    let started = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
    let Ok(mut server) = started.map(Server) else {
        return eprintln!("SKIPPED: `vault` is not installed; only the mock was tested");
    };
    let lines = BufReader::new(server.0.stdout.take().unwrap()).lines();
    // Keep the pipe open, so that the server can continue to write.
    let mut lines = lines.map_while(Result::ok);
    assert!(
        lines.any(|line| line.contains("Development mode")),
        "vault did not start"
    );
    let url = format!("http://127.0.0.1:{port}");
    let file = token(dir.path(), "root");
    let client = client::Client::new(&url, None, Duration::from_secs(10)).unwrap();
    let vault_post = async |path: &str, body: Value| {
        let mut headers = hyper::HeaderMap::new();
        headers.insert("x-vault-token", "root".parse().unwrap());
        let body = body.to_string().into();
        let response = client
            .send(&client::ServiceRequest {
                path: format!("/v1/{path}"),
                headers,
                body,
            })
            .await
            .unwrap();
        assert!(
            response.status.is_success(),
            "{path}: {}",
            String::from_utf8_lossy(&response.body)
        );
    };
    vault_post("sys/mounts/transit", json!({ "type": "transit" })).await;
    vault_post("transit/keys/orders", json!({ "derived": true })).await;

    let config = vault(&url, &file);
    let keys = gateway(&config);
    let request = kms_request("orders", Some("{\"a\":\"b\"}"), false);
    let (key, encryption) = generate_key(&keys, &request).await.unwrap();
    vault_post("transit/keys/orders/rotate", json!({})).await;
    assert_eq!(
        unwrap_data_key(&gateway(&config), &encryption)
            .await
            .unwrap(),
        key
    );
    let without_context = Encryption {
        context: None,
        ..encryption.clone()
    };
    assert_eq!(
        unwrap_data_key(&gateway(&config), &without_context).await,
        Err(KeyError::Damaged)
    );
    assert_eq!(
        generate_key(&keys, &kms_request("none", None, false)).await,
        Err(KeyError::NoSuchKey("none".into()))
    );
    vault_post(
        "transit/keys/orders/config",
        json!({ "min_decryption_version": 2 }),
    )
    .await;
    assert_eq!(
        unwrap_data_key(&gateway(&config), &encryption).await,
        Err(KeyError::Disabled("orders".into()))
    );
    let responses = Services::new(&[config]).unwrap().check().await;
    assert_eq!(
        responses
            .iter()
            .map(|(_, response)| response.is_ok())
            .collect::<Vec<_>>(),
        [false, true]
    );
}
