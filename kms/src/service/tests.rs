//! Tests of the clients for external key services (Vault and AWS KMS): success, rejection, token
//! renewal and outages.
//!
//! Most tests use a mock that follows the documented APIs of Vault's transit engine and of AWS KMS.
//! [`works_with_real_vault`] uses a real server, if `vault` is installed.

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
    wrapping_key: WrappingKey,
    /// The valid Vault token. If `None`, Vault requests get a 503.
    valid_vault_token: Mutex<Option<String>>,
    /// The Vault path or AWS operation of each request received.
    received_requests: Mutex<Vec<String>>,
}

impl MockKeyService {
    fn new(vault_token: &str) -> Arc<Self> {
        let wrapping_key = WrappingKey::from_data_key(DataKey::random());
        let valid_vault_token = Mutex::new(Some(vault_token.to_owned()));
        Arc::new(Self {
            wrapping_key,
            valid_vault_token,
            received_requests: Mutex::default(),
        })
    }

    async fn start_server(self: &Arc<Self>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let mock = self.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(mock.clone().serve_stream(stream));
            }
        });
        url
    }

    async fn serve_stream<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        self: Arc<Self>,
        stream: S,
    ) {
        let service = service_fn(move |request: Request<Incoming>| {
            let mock = self.clone();
            async move {
                let (request_parts, body) = request.into_parts();
                let body = body.collect().await.unwrap().to_bytes();
                let header = |name| {
                    request_parts
                        .headers
                        .get(name)
                        .map_or("", |value| value.to_str().unwrap_or_default())
                };
                let body = serde_json::from_slice(&body).unwrap();
                let (status, response_body) = match header("x-amz-target")
                    .strip_prefix("TrentService.")
                {
                    Some(operation) => mock.handle_aws(operation, header("authorization"), &body),
                    None => {
                        mock.handle_vault(request_parts.uri.path(), header("x-vault-token"), &body)
                    }
                };
                let mut response = Response::new(Full::<Bytes>::from(response_body.to_string()));
                *response.status_mut() = status;
                Ok::<_, Infallible>(response)
            }
        });
        let _ = http1::Builder::new()
            .serve_connection(TokioIo::new(stream), service)
            .await;
    }

    /// Generates a data key. Returns its Base64-encoded plaintext and its wrapped form.
    fn generate_and_wrap_key(&self, encryption_context: &str) -> (String, Vec<u8>) {
        let key = DataKey::random();
        (
            STANDARD.encode(key.bytes()),
            self.wrapping_key
                .wrap_key(&key, encryption_context.as_bytes()),
        )
    }

    fn unwrap_key(&self, wrapped_key_base64: &str, encryption_context: &str) -> Option<String> {
        let key = self
            .wrapping_key
            .unwrap_key(
                &STANDARD.decode(wrapped_key_base64).ok()?,
                encryption_context.as_bytes(),
            )
            .ok()?;
        Some(STANDARD.encode(key.bytes()))
    }

    fn handle_vault(&self, path: &str, token: &str, body: &Value) -> (StatusCode, Value) {
        self.received_requests.lock().push(path.to_owned());
        let error_response = |status, reason: &str| (status, json!({ "errors": [reason] }));
        match &*self.valid_vault_token.lock() {
            None => return error_response(StatusCode::SERVICE_UNAVAILABLE, "Vault is sealed"),
            Some(valid_token) if valid_token != token => {
                return error_response(StatusCode::FORBIDDEN, "permission denied");
            }
            Some(_) => {}
        }
        let encryption_context = body["context"].as_str().unwrap();
        let data = match path.strip_prefix("/v1/transit/") {
            Some("datakey/plaintext/orders") => {
                let (plaintext_base64, wrapped_key) =
                    self.generate_and_wrap_key(encryption_context);
                json!({ "plaintext": plaintext_base64, "ciphertext": format!("vault:v1:{}", STANDARD.encode(wrapped_key)) })
            }
            Some("decrypt/orders") => {
                let wrapped_key_base64 = body["ciphertext"]
                    .as_str()
                    .unwrap()
                    .strip_prefix("vault:v1:")
                    .unwrap();
                match self.unwrap_key(wrapped_key_base64, encryption_context) {
                    Some(plaintext) => json!({ "plaintext": plaintext }),
                    None => {
                        return error_response(
                            StatusCode::BAD_REQUEST,
                            "cipher: message authentication failed",
                        );
                    }
                }
            }
            Some(_) => return error_response(StatusCode::BAD_REQUEST, "encryption key not found"),
            None => return error_response(StatusCode::NOT_FOUND, "no handler for route"),
        };
        (StatusCode::OK, json!({ "data": data }))
    }

    fn handle_aws(
        &self,
        operation: &str,
        authorization: &str,
        body: &Value,
    ) -> (StatusCode, Value) {
        self.received_requests.lock().push(operation.to_owned());
        let expected_scope = format!(
            "/{REGION}/kms/aws4_request, SignedHeaders=content-type;host;x-amz-date;x-amz-target,"
        );
        assert!(
            authorization.starts_with("AWS4-HMAC-SHA256 Credential=AK/"),
            "{authorization}"
        );
        assert!(authorization.contains(&expected_scope), "{authorization}");
        let error_response = |error_type: &str| {
            (
                StatusCode::BAD_REQUEST,
                json!({ "__type": error_type, "message": "no", "Message": "no" }),
            )
        };
        let encryption_context = body["EncryptionContext"].to_string();
        let response_body = match (operation, body["KeyId"].as_str()) {
            (_, Some("disabled")) => return error_response("DisabledException"),
            (_, Some("foreign")) => return error_response("AccessDeniedException"),
            (_, Some("missing")) => return error_response("com.amazonaws.kms#NotFoundException"),
            ("GenerateDataKey", Some(_)) => {
                let (plaintext_base64, wrapped_key) =
                    self.generate_and_wrap_key(&encryption_context);
                json!({ "Plaintext": plaintext_base64, "CiphertextBlob": STANDARD.encode(wrapped_key) })
            }
            (_, Some(_)) => {
                panic!("Decrypt must not name a key, since an alias may have been reassigned")
            }
            (_, None) => {
                match self.unwrap_key(
                    body["CiphertextBlob"].as_str().unwrap(),
                    &encryption_context,
                ) {
                    Some(plaintext) => json!({ "Plaintext": plaintext }),
                    None => return error_response("InvalidCiphertextException"),
                }
            }
        };
        (StatusCode::OK, response_body)
    }
}

fn vault_config(url: &str, token_file: &Path) -> ServiceConfig {
    let api = ServiceApiConfig::Vault {
        mount_path: "transit".into(),
        namespace: None,
        token_file: token_file.to_owned(),
    };
    ServiceConfig {
        url: url.to_owned(),
        api,
        keys: vec!["orders".into(), "none".into()],
        default_key: None,
        ca_file: None,
        attempt_timeout: Duration::from_secs(5),
        cache_ttl: Duration::from_mins(5),
    }
}

/// Creates a key manager with empty caches. Each key manager simulates a separate gateway.
fn new_key_manager(config: &ServiceConfig) -> KeyManager {
    let services = KeyServices::new(std::slice::from_ref(config)).unwrap();
    KeyManager {
        services,
        ..KeyManager::default()
    }
}

fn sse_kms_request(
    key_id: &str,
    encryption_context: Option<&str>,
    is_bucket_key_enabled: bool,
) -> EncryptionRequest {
    EncryptionRequest::SseKms {
        key_id: Some(key_id.to_owned()),
        encryption_context: encryption_context.map(str::to_owned),
        is_bucket_key_enabled,
    }
}

async fn generate_key(
    key_manager: &KeyManager,
    request: &EncryptionRequest,
) -> Result<([u8; KEY_BYTES], Encryption), KeyError> {
    key_manager
        .generate_data_key(&Config::default(), request)
        .await
        .map(|(key, encryption)| (*key.bytes(), encryption))
}

async fn unwrap_data_key(
    key_manager: &KeyManager,
    encryption: &Encryption,
) -> Result<[u8; KEY_BYTES], KeyError> {
    key_manager
        .unwrap_data_key(&Config::default(), encryption, None)
        .await
        .map(|key| *key.bytes())
}

fn write_secret_file(dir: &Path, text: &str) -> PathBuf {
    let path = dir.join("token");
    fs::write(&path, text).unwrap();
    path
}

#[tokio::test]
async fn vault_wraps_data_keys_and_gateway_caches_them() {
    let mock_service = MockKeyService::new("t1");
    let dir = tempfile::tempdir().unwrap();
    let config = vault_config(
        &mock_service.start_server().await,
        &write_secret_file(dir.path(), "t1\n"),
    );
    let key_manager = new_key_manager(&config);
    let (data_key, encryption) = generate_key(
        &key_manager,
        &sse_kms_request("orders", Some("{\"a\":\"b\"}"), false),
    )
    .await
    .unwrap();
    assert_eq!(
        unwrap_data_key(&key_manager, &encryption).await.unwrap(),
        data_key
    );
    assert_eq!(
        mock_service.received_requests.lock().len(),
        1,
        "a generated key should be cached"
    );
    let other_key_manager = new_key_manager(&config);
    for _ in 0..3 {
        assert_eq!(
            unwrap_data_key(&other_key_manager, &encryption)
                .await
                .unwrap(),
            data_key
        );
    }
    assert_eq!(
        *mock_service.received_requests.lock(),
        [
            "/v1/transit/datakey/plaintext/orders",
            "/v1/transit/decrypt/orders"
        ]
    );
    let encryption_without_context = Encryption {
        context: None,
        ..encryption.clone()
    };
    assert_eq!(
        unwrap_data_key(&other_key_manager, &encryption_without_context).await,
        Err(KeyError::Damaged)
    );
    assert_eq!(
        generate_key(&key_manager, &sse_kms_request("none", None, false)).await,
        Err(KeyError::NoSuchKey("none".into()))
    );
    let encryption_with_unlisted_key = Encryption {
        key_id: "elsewhere".into(),
        ..encryption
    };
    assert!(
        unwrap_data_key(&key_manager, &encryption_with_unlisted_key)
            .await
            .unwrap_err()
            .to_string()
            .contains("no `[[kms]]` entry")
    );
}

#[tokio::test]
async fn bucket_key_needs_one_request_for_many_objects() {
    let mock_service = MockKeyService::new("t");
    let dir = tempfile::tempdir().unwrap();
    let key_manager = new_key_manager(&vault_config(
        &mock_service.start_server().await,
        &write_secret_file(dir.path(), "t"),
    ));
    let bucket_key_request = sse_kms_request("orders", None, true);
    let first_key_and_encryption = generate_key(&key_manager, &bucket_key_request)
        .await
        .unwrap();
    let second_key_and_encryption = generate_key(&key_manager, &bucket_key_request)
        .await
        .unwrap();
    assert_ne!(
        first_key_and_encryption.0, second_key_and_encryption.0,
        "each object should have its own data key"
    );
    assert_eq!(mock_service.received_requests.lock().len(), 1);
    generate_key(&key_manager, &sse_kms_request("orders", None, false))
        .await
        .unwrap();
    generate_key(&key_manager, &sse_kms_request("orders", None, false))
        .await
        .unwrap();
    assert_eq!(mock_service.received_requests.lock().len(), 3);
}

#[tokio::test]
async fn renewed_token_is_reloaded_and_outage_fails_fast() {
    let mock_service = MockKeyService::new("t1");
    let dir = tempfile::tempdir().unwrap();
    let token_file = write_secret_file(dir.path(), "t1");
    let key_manager = new_key_manager(&vault_config(
        &mock_service.start_server().await,
        &token_file,
    ));
    let request = sse_kms_request("orders", None, false);
    let (data_key, encryption) = generate_key(&key_manager, &request).await.unwrap();
    *mock_service.valid_vault_token.lock() = Some("t2".into());
    let error_text = generate_key(&key_manager, &request)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error_text.contains("403") && error_text.contains("permission denied"),
        "{error_text}"
    );
    fs::write(&token_file, "t2").unwrap();
    generate_key(&key_manager, &request).await.unwrap();

    *mock_service.valid_vault_token.lock() = None;
    let request_count_before_outage = mock_service.received_requests.lock().len();
    let error = generate_key(&key_manager, &request).await.unwrap_err();
    assert!(
        matches!(&error, KeyError::Unavailable(reason) if reason.contains("503")),
        "{error}"
    );
    assert_eq!(
        mock_service.received_requests.lock().len(),
        request_count_before_outage + 3
    );
    assert_eq!(
        generate_key(&key_manager, &request).await.unwrap_err(),
        error
    );
    assert_eq!(
        mock_service.received_requests.lock().len(),
        request_count_before_outage + 3,
        "no request should be sent during the cooldown"
    );
    assert_eq!(
        unwrap_data_key(&key_manager, &encryption).await.unwrap(),
        data_key,
        "a cached key should not need the service"
    );
    *mock_service.valid_vault_token.lock() = Some("t2".into());
    tokio::time::sleep(Duration::from_millis(1100)).await;
    generate_key(&key_manager, &request).await.unwrap();
}

#[tokio::test]
async fn unresponsive_service_times_out() {
    let unresponsive_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let url = format!("http://{}", unresponsive_listener.local_addr().unwrap());
    let config = ServiceConfig {
        attempt_timeout: Duration::from_millis(50),
        ..vault_config(&url, &write_secret_file(dir.path(), "t"))
    };
    let error = generate_key(
        &new_key_manager(&config),
        &sse_kms_request("orders", None, false),
    )
    .await
    .unwrap_err();
    assert!(error.to_string().contains("no response within"), "{error}");
}

#[tokio::test]
async fn aws_kms_requests_are_signed_and_errors_classified() {
    let mock_service = MockKeyService::new("");
    let dir = tempfile::tempdir().unwrap();
    let credentials_file =
        write_secret_file(dir.path(), "access_key = \"AK\"\nsecret_key = \"s\"\n");
    let config = ServiceConfig {
        api: ServiceApiConfig::Aws {
            region: REGION.into(),
            credentials_file,
            profile: None,
        },
        keys: vec!["*".into()],
        ..vault_config(&mock_service.start_server().await, Path::new(""))
    };
    let key_manager = new_key_manager(&config);
    let arn = "arn:aws:kms:eu-test-1:111122223333:key/1234";
    let (data_key, encryption) = generate_key(
        &key_manager,
        &sse_kms_request(arn, Some("{\"a\":\"b\"}"), false),
    )
    .await
    .unwrap();
    assert_eq!(encryption.key_id, arn);
    assert_eq!(
        unwrap_data_key(&new_key_manager(&config), &encryption)
            .await
            .unwrap(),
        data_key
    );
    assert_eq!(
        *mock_service.received_requests.lock(),
        ["GenerateDataKey", "Decrypt"]
    );
    let generate_key_expecting_error = async |key_id: &str| {
        generate_key(&key_manager, &sse_kms_request(key_id, None, false))
            .await
            .unwrap_err()
    };
    assert_eq!(
        generate_key_expecting_error("disabled").await,
        KeyError::Disabled("disabled".into())
    );
    assert!(matches!(
        generate_key_expecting_error("foreign").await,
        KeyError::DeniedByService(_)
    ));
    assert_eq!(
        generate_key_expecting_error("missing").await,
        KeyError::NoSuchKey("missing".into())
    );
    assert!(matches!(
        generate_key(&key_manager, &sse_kms_request(arn, Some("[]"), false)).await,
        Err(KeyError::Rejected(_))
    ));
}

#[tokio::test]
async fn default_key_is_used_when_none_is_named() {
    let mock_service = MockKeyService::new("t");
    let dir = tempfile::tempdir().unwrap();
    let config = ServiceConfig {
        default_key: Some("orders".into()),
        ..vault_config(
            &mock_service.start_server().await,
            &write_secret_file(dir.path(), "t"),
        )
    };
    let key_manager = new_key_manager(&config);
    for request in [
        EncryptionRequest::S3,
        EncryptionRequest::S3,
        EncryptionRequest::SseKms {
            key_id: None,
            encryption_context: None,
            is_bucket_key_enabled: true,
        },
    ] {
        let (data_key, encryption) = generate_key(&key_manager, &request).await.unwrap();
        assert_eq!(
            (
                encryption.key_id.as_str(),
                unwrap_data_key(&key_manager, &encryption).await.unwrap()
            ),
            ("orders", data_key)
        );
    }
    assert_eq!(
        mock_service.received_requests.lock().len(),
        2,
        "the two SSE-S3 objects should need only one request to the key service"
    );
}

#[tokio::test]
async fn service_certificate_is_verified() {
    let mock_service = MockKeyService::new("t");
    let dir = tempfile::tempdir().unwrap();
    let CertifiedKey { cert, signing_key } =
        generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let private_key = PrivateKeyDer::try_from(signing_key.serialize_der()).unwrap();
    let tls_config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|builder| {
            builder
                .with_no_client_auth()
                .with_single_cert(vec![cert.der().clone()], private_key)
        });
    let acceptor = TlsAcceptor::from(Arc::new(tls_config.unwrap()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let mock_for_accept_loop = mock_service.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            if let Ok(stream) = acceptor.accept(stream).await {
                tokio::spawn(mock_for_accept_loop.clone().serve_stream(stream));
            }
        }
    });
    let config_without_ca = vault_config(&url, &write_secret_file(dir.path(), "t"));
    let error_text = generate_key(
        &new_key_manager(&config_without_ca),
        &sse_kms_request("orders", None, false),
    )
    .await
    .unwrap_err()
    .to_string();
    assert!(error_text.contains("certificate"), "{error_text}");
    let ca_file = dir.path().join("ca.pem");
    fs::write(&ca_file, cert.pem()).unwrap();
    let config_with_ca = ServiceConfig {
        ca_file: Some(ca_file),
        ..config_without_ca
    };
    generate_key(
        &new_key_manager(&config_with_ca),
        &sse_kms_request("orders", None, false),
    )
    .await
    .unwrap();
}

/// A child process that is killed on drop.
struct ServerProcess(Child);

impl Drop for ServerProcess {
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
    let spawn_result = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
    let Ok(mut server) = spawn_result.map(ServerProcess) else {
        return eprintln!("SKIPPED: `vault` is not installed; only the mock was tested");
    };
    let stdout_lines = BufReader::new(server.0.stdout.take().unwrap()).lines();
    // Keep `stdout_lines` alive until the test ends. Dropping it would close the pipe that Vault
    // writes its output to.
    let mut stdout_lines = stdout_lines.map_while(Result::ok);
    assert!(
        stdout_lines.any(|line| line.contains("Development mode")),
        "vault did not start"
    );
    let url = format!("http://127.0.0.1:{port}");
    let token_file = write_secret_file(dir.path(), "root");
    let client = client::KeyServiceClient::new(&url, None, Duration::from_secs(10)).unwrap();
    let post_to_vault = async |path: &str, body: Value| {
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
    post_to_vault("sys/mounts/transit", json!({ "type": "transit" })).await;
    post_to_vault("transit/keys/orders", json!({ "derived": true })).await;

    let config = vault_config(&url, &token_file);
    let key_manager = new_key_manager(&config);
    let request = sse_kms_request("orders", Some("{\"a\":\"b\"}"), false);
    let (data_key, encryption) = generate_key(&key_manager, &request).await.unwrap();
    post_to_vault("transit/keys/orders/rotate", json!({})).await;
    assert_eq!(
        unwrap_data_key(&new_key_manager(&config), &encryption)
            .await
            .unwrap(),
        data_key
    );
    let encryption_without_context = Encryption {
        context: None,
        ..encryption.clone()
    };
    assert_eq!(
        unwrap_data_key(&new_key_manager(&config), &encryption_without_context).await,
        Err(KeyError::Damaged)
    );
    assert_eq!(
        generate_key(&key_manager, &sse_kms_request("none", None, false)).await,
        Err(KeyError::NoSuchKey("none".into()))
    );
    post_to_vault(
        "transit/keys/orders/config",
        json!({ "min_decryption_version": 2 }),
    )
    .await;
    assert_eq!(
        unwrap_data_key(&new_key_manager(&config), &encryption).await,
        Err(KeyError::Disabled("orders".into()))
    );
    let self_test_results = KeyServices::new(&[config]).unwrap().self_test().await;
    assert_eq!(
        self_test_results
            .iter()
            .map(|(_, result)| result.is_ok())
            .collect::<Vec<_>>(),
        [false, true]
    );
}
