//! Tests of signature variants, signing regions, POST form responses and TLS clients.

use crate::support::client::{TestRequest, post_form_request, send_on_new_connection};
use crate::support::model::Model;
use crate::support::{ALICE, BOB, ModelServer};
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{Request, StatusCode};
use tenfour_client::S3;
use tenfour_metadata_client::api::BucketState;
use tenfour_s3::{HttpConfig, SigV2, TlsFiles, TrustedProxies};
use time::format_description::well_known::Rfc3339;
use time::{Duration, OffsetDateTime};

async fn start_server_with_bucket(config: HttpConfig) -> ModelServer {
    let model = Model::default();
    model.add_user(ALICE.0, ALICE.1, false);
    model.add_user(BOB.0, BOB.1, false);
    let region = config.region.clone();
    let server = ModelServer::start_with_model(model, config).await;
    let create_response = TestRequest::new("PUT", "/photos", ALICE)
        .region(&region)
        .send(server.address)
        .await;
    assert_eq!(
        create_response.status,
        StatusCode::OK,
        "{}",
        create_response.text()
    );
    server
}

#[tokio::test]
async fn signed_date_header_can_replace_x_amz_date() {
    let server = start_server_with_bucket(HttpConfig::default()).await;
    let put_response = TestRequest::new("PUT", "/photos/k", ALICE)
        .date_header("date")
        .body("x")
        .send(server.address)
        .await;
    assert_eq!(
        put_response.status,
        StatusCode::OK,
        "{}",
        put_response.text()
    );
    let get_request = TestRequest::new("GET", "/photos/k", ALICE).date_header("date");
    assert_eq!(get_request.send(server.address).await.text(), "x");
    // A changed date invalidates the signature, and a missing date is rejected.
    let mut tampered_request = get_request.build(server.address);
    let future_unix_seconds = (OffsetDateTime::now_utc() + Duration::MINUTE).unix_timestamp();
    let future_date_text = OffsetDateTime::from_unix_timestamp(future_unix_seconds)
        .unwrap()
        .format(&Rfc3339)
        .unwrap();
    tampered_request.headers_mut().insert(
        "date",
        future_date_text.replace(['-', ':'], "").parse().unwrap(),
    );
    assert_eq!(
        send_on_new_connection(server.address, tampered_request)
            .await
            .code(),
        "SignatureDoesNotMatch"
    );
    let mut undated_request = get_request.build(server.address);
    undated_request.headers_mut().remove("date");
    assert!(
        send_on_new_connection(server.address, undated_request)
            .await
            .status
            .is_client_error()
    );
    server.stop().await;
}

#[tokio::test]
async fn wrong_region_error_names_the_right_region() {
    let region = "eu-test-1".to_owned();
    let server = start_server_with_bucket(HttpConfig {
        region,
        ..HttpConfig::default()
    })
    .await;
    for (method, path) in [
        ("GET", "/photos"),
        ("PUT", "/photos/k"),
        ("HEAD", "/photos"),
    ] {
        let body = if method == "PUT" { "x" } else { "" };
        let error_response = TestRequest::new(method, path, ALICE)
            .body(body)
            .send(server.address)
            .await;
        assert_eq!(
            error_response.status,
            StatusCode::BAD_REQUEST,
            "{method} {path}"
        );
        assert_eq!(
            error_response.headers["x-amz-bucket-region"], "eu-test-1",
            "{method} {path}"
        );
        if method != "HEAD" {
            assert_eq!(error_response.code(), "AuthorizationHeaderMalformed");
            assert!(
                error_response.text().contains("<Region>eu-test-1</Region>"),
                "{}",
                error_response.text()
            );
        }
    }
    let presigned_url = "/photos/k?X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential=ALICE%2F20261122%2Fus-east-1%2Fs3%2Faws4_request\
                     &X-Amz-Date=20261122T000000Z&X-Amz-Expires=60&X-Amz-SignedHeaders=host&X-Amz-Signature=00";
    let request = Request::get(presigned_url)
        .header("host", "x")
        .body(Full::new(Bytes::new()))
        .unwrap();
    let error_text = send_on_new_connection(server.address, request).await.text();
    assert!(
        error_text.contains("<Region>eu-test-1</Region>"),
        "{error_text}"
    );
    server.stop().await;
}

#[tokio::test]
async fn any_region_serves_all_regions_and_reports_its_own() {
    let server = start_server_with_bucket(HttpConfig {
        region: "RegionOne".to_owned(),
        accepts_any_region: true,
        ..HttpConfig::default()
    })
    .await;
    for (index, region) in ["garage", "US", "nl_ams.1", ""].into_iter().enumerate() {
        let send = async |method, path: &str, credentials, body: &str| {
            let request = TestRequest::new(method, path, credentials).region(region);
            request.body(body.to_owned()).send(server.address).await
        };
        let bucket = format!("/bucket-{index}");
        let configuration = format!(
            "<CreateBucketConfiguration><LocationConstraint>{region}</LocationConstraint>\
             </CreateBucketConfiguration>"
        );
        let response = send("PUT", &bucket, ALICE, &configuration).await;
        assert_eq!(response.status, StatusCode::OK, "{}", response.text());
        let response = send("HEAD", &bucket, ALICE, "").await;
        assert_eq!(response.headers["x-amz-bucket-region"], "RegionOne");
        let key = format!("{bucket}/a%20b");
        send("PUT", &key, ALICE, "data").await;
        assert_eq!(send("GET", &key, ALICE, "").await.text(), "data");
        assert_eq!(send("GET", &key, BOB, "").await.code(), "AccessDenied");
        let response = send("GET", &key, (ALICE.0, "wrong"), "").await;
        assert_eq!(response.code(), "SignatureDoesNotMatch");
    }
    let now = OffsetDateTime::now_utc();
    let form = post_form_request("/photos", ALICE, now, now + Duration::HOUR);
    let response = send_on_new_connection(server.address, form).await;
    assert_eq!(
        response.status,
        StatusCode::NO_CONTENT,
        "{}",
        response.text()
    );
    server.stop().await;
}

#[tokio::test]
async fn creating_own_existing_bucket_succeeds_only_in_us_east_1() {
    let server = start_server_with_bucket(HttpConfig::default()).await;
    let recreate_bucket = async |credentials| {
        TestRequest::new("PUT", "/photos", credentials)
            .send(server.address)
            .await
    };
    let create_response = recreate_bucket(ALICE).await;
    assert_eq!(
        (create_response.status, &create_response.headers["location"]),
        (StatusCode::OK, &"/photos".parse().unwrap())
    );
    assert_eq!(recreate_bucket(BOB).await.code(), "BucketAlreadyExists");
    server.model.update_config(|config| {
        config
            .buckets
            .get_mut(&tenfour_types::BucketName::new("photos").unwrap())
            .unwrap()
            .state = BucketState::Closing;
    });
    assert_eq!(
        recreate_bucket(ALICE).await.code(),
        "OperationAborted",
        "a bucket that is being deleted must not be recreated"
    );
    server.stop().await;
    let region = "eu-test-1".to_owned();
    let server = start_server_with_bucket(HttpConfig {
        region,
        ..HttpConfig::default()
    })
    .await;
    let error_response = TestRequest::new("PUT", "/photos", ALICE)
        .region("eu-test-1")
        .send(server.address)
        .await;
    assert_eq!(error_response.code(), "BucketAlreadyOwnedByYou");
    server.stop().await;
}

/// Builds a SigV2-signed POST form that uploads an object with the key `a b/ä`.
fn sigv2_form_request(
    credentials: (&str, &str),
    expires_at: OffsetDateTime,
    extra_fields: &[(&str, &str)],
) -> Request<Full<Bytes>> {
    let fields = [&[("key", "a b/ä")], extra_fields].concat();
    let policy_conditions: Vec<String> = fields
        .iter()
        .map(|(name, value)| format!("{{\"{name}\":\"{value}\"}}"))
        .collect();
    let expiration_text = expires_at.format(&Rfc3339).unwrap();
    let policy = format!(
        "{{\"expiration\":\"{expiration_text}\",\"conditions\":[{}]}}",
        policy_conditions.join(",")
    );
    let base64_policy = STANDARD.encode(policy);
    let signing_key = hmac::Key::new(
        hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY,
        credentials.1.as_bytes(),
    );
    let mac = hmac::sign(&signing_key, base64_policy.as_bytes());
    let base64_signature = STANDARD.encode(mac);
    let signature_fields = [
        ("AWSAccessKeyId", credentials.0),
        ("policy", &base64_policy),
        ("signature", &base64_signature),
    ];
    let mut body = String::new();
    for (name, value) in fields.iter().chain(&signature_fields) {
        body +=
            &format!("--x\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n");
    }
    body += "--x\r\nContent-Disposition: form-data; name=\"file\"; filename=\"f\"\r\n\r\nhello\r\n--x--\r\n";
    let request = Request::post("/photos").header("host", "s3.example.com:81");
    request
        .header("content-type", "multipart/form-data; boundary=x")
        .body(Full::new(body.into()))
        .unwrap()
}

#[tokio::test]
async fn post_forms_accept_sigv2_unless_disabled() {
    let server = start_server_with_bucket(HttpConfig::default()).await;
    let future_time = OffsetDateTime::now_utc() + Duration::HOUR;
    let post_for_error_code = async |credentials, expires_at| {
        send_on_new_connection(
            server.address,
            sigv2_form_request(credentials, expires_at, &[]),
        )
        .await
        .code()
    };
    assert_eq!(
        post_for_error_code((ALICE.0, "wrong"), future_time).await,
        "SignatureDoesNotMatch"
    );
    assert_eq!(
        post_for_error_code(("NOBODY", "secret"), future_time).await,
        "InvalidAccessKeyId"
    );
    assert_eq!(post_for_error_code(BOB, future_time).await, "AccessDenied");
    assert_eq!(
        post_for_error_code(ALICE, future_time - Duration::HOUR * 2).await,
        "AccessDenied"
    );
    assert_eq!(server.model.object_and_upload_counts(), (0, 0));
    assert_eq!(post_for_error_code(ALICE, future_time).await, "");
    assert_eq!(server.model.object_and_upload_counts(), (1, 0));
    server.stop().await;
    let server = start_server_with_bucket(HttpConfig {
        sigv2: SigV2::Off,
        ..HttpConfig::default()
    })
    .await;
    assert_eq!(
        send_on_new_connection(server.address, sigv2_form_request(ALICE, future_time, &[]))
            .await
            .code(),
        "AccessDenied"
    );
    assert_eq!(server.model.object_and_upload_counts(), (0, 0));
    server.stop().await;
}

#[tokio::test]
async fn form_violating_its_policy_is_denied() {
    let server = start_server_with_bucket(HttpConfig::default()).await;
    let future_time = OffsetDateTime::now_utc() + Duration::HOUR;
    let (parts, body) = sigv2_form_request(ALICE, future_time, &[]).into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    let tampered_body = String::from_utf8(body.to_vec())
        .unwrap()
        .replace("a b/ä", "other");
    let error_response = send_on_new_connection(
        server.address,
        Request::from_parts(parts, Full::new(tampered_body.into())),
    )
    .await;
    assert_eq!(
        (error_response.status, error_response.code().as_str()),
        (StatusCode::FORBIDDEN, "AccessDenied")
    );
    let error_text = error_response.text();
    assert!(
        error_text.contains("Invalid according to Policy: Policy Condition failed: "),
        "{error_text}"
    );
    let expired_error_text = send_on_new_connection(
        server.address,
        sigv2_form_request(ALICE, future_time - Duration::HOUR * 2, &[]),
    )
    .await
    .text();
    assert!(
        expired_error_text
            .contains("<Message>Invalid according to Policy: Policy expired.</Message>"),
        "{expired_error_text}"
    );
    assert_eq!(server.model.object_and_upload_counts(), (0, 0));
    server.stop().await;
}

#[tokio::test]
async fn location_scheme_is_taken_only_from_trusted_proxies() {
    for (trusted_network, forwarded_scheme, expected_scheme) in [
        ("203.0.113.0/24", Some("https"), "http"),
        ("127.0.0.0/8", None, "https"),
        ("127.0.0.0/8", Some("http"), "http"),
    ] {
        let config = HttpConfig {
            trusted_proxies: TrustedProxies::new(&[trusted_network], true).unwrap(),
            ..HttpConfig::default()
        };
        let server = start_server_with_bucket(config).await;
        let mut request =
            sigv2_form_request(ALICE, OffsetDateTime::now_utc() + Duration::HOUR, &[]);
        if let Some(scheme) = forwarded_scheme {
            request
                .headers_mut()
                .insert("x-forwarded-proto", scheme.parse().unwrap());
        }
        let response = send_on_new_connection(server.address, request).await;
        assert_eq!(
            response.headers["location"].to_str().unwrap(),
            format!("{expected_scheme}://s3.example.com:81/photos/a%20b/%C3%A4")
        );
        server.stop().await;
    }
}

#[tokio::test]
async fn form_response_has_object_location() {
    let server = start_server_with_bucket(HttpConfig::default()).await;
    let future_time = OffsetDateTime::now_utc() + Duration::HOUR;
    let expected_location = "http://s3.example.com:81/photos/a%20b/%C3%A4";
    let etag = "\"5d41402abc4b2a76b9719d911017c592\"";
    for (success_action_status, expected_status) in [("200", 200), ("201", 201), ("", 204)] {
        let status_field = [("success_action_status", success_action_status)];
        let extra_fields = if success_action_status.is_empty() {
            &[][..]
        } else {
            &status_field
        };
        let response = send_on_new_connection(
            server.address,
            sigv2_form_request(ALICE, future_time, extra_fields),
        )
        .await;
        assert_eq!(
            response.status.as_u16(),
            expected_status,
            "{}",
            response.text()
        );
        assert_eq!(
            (&response.headers["location"], &response.headers["etag"]),
            (&expected_location.parse().unwrap(), &etag.parse().unwrap())
        );
        if expected_status == 201 {
            let response_xml = response.text();
            for xml_fragment in [
                &format!("<Location>{expected_location}</Location>"),
                "<Bucket>photos</Bucket>",
                "<Key>a b/ä</Key>",
                &format!("<ETag>{}</ETag>", etag.replace('"', "&quot;")),
            ] {
                assert!(
                    response_xml.contains(xml_fragment),
                    "{xml_fragment}: {response_xml}"
                );
            }
        }
    }
    let redirect_fields = [("success_action_redirect", "http://example.com/done")];
    let response = send_on_new_connection(
        server.address,
        sigv2_form_request(ALICE, future_time, &redirect_fields),
    )
    .await;
    assert_eq!(response.status, StatusCode::SEE_OTHER);
    assert!(
        response.headers["location"]
            .to_str()
            .unwrap()
            .starts_with("http://example.com/done?bucket=photos&")
    );
    assert_eq!(response.headers["etag"], etag);
    server.stop().await;
}

/// Writes a self-signed certificate and its key to `dir`. The certificate is marked as a CA, like
/// those from `openssl req -x509`.
fn write_certificate(dir: &std::path::Path) -> TlsFiles {
    let key_pair = rcgen::KeyPair::generate().unwrap();
    let mut certificate_params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    certificate_params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let tls_files = TlsFiles {
        certificate: dir.join("cert.pem"),
        key: dir.join("key.pem"),
    };
    std::fs::write(
        &tls_files.certificate,
        certificate_params.self_signed(&key_pair).unwrap().pem(),
    )
    .unwrap();
    std::fs::write(&tls_files.key, key_pair.serialize_pem()).unwrap();
    tls_files
}

#[tokio::test]
async fn benchmark_client_supports_tls() {
    let dir = tempfile::tempdir().unwrap();
    let other_dir = tempfile::tempdir().unwrap();
    let tls_files = write_certificate(dir.path());
    let model = Model::default();
    model.add_user(ALICE.0, ALICE.1, false);
    let server = ModelServer::start_with_model(
        model,
        HttpConfig {
            tls: Some(tls_files.clone()),
            ..HttpConfig::default()
        },
    )
    .await;
    let client_for = |host: &str, ca_bundle: &std::path::Path| {
        let endpoint_url = format!("https://{host}:{}", server.address.port());
        S3::with_ca_bundle(
            &endpoint_url,
            "us-east-1",
            "photos",
            ALICE.0,
            ALICE.1,
            Some(ca_bundle),
        )
    };
    let trusting_client = client_for("127.0.0.1", &tls_files.certificate).unwrap();
    trusting_client.create_bucket().await.unwrap();
    trusting_client
        .put("k", Bytes::from("hello"))
        .await
        .unwrap();
    assert_eq!(trusting_client.get_bytes("k", None).await.unwrap(), "hello");
    let wrong_ca_client = client_for(
        "127.0.0.1",
        &write_certificate(other_dir.path()).certificate,
    )
    .unwrap();
    assert!(
        wrong_ca_client
            .create_bucket()
            .await
            .unwrap_err()
            .to_string()
            .contains("certificate")
    );
    let wrong_host_client = client_for("localhost", &tls_files.certificate).unwrap();
    assert!(
        wrong_host_client
            .create_bucket()
            .await
            .unwrap_err()
            .to_string()
            .contains("certificate")
    );
    assert!(
        client_for("127.0.0.1", &tls_files.key)
            .err()
            .unwrap()
            .to_string()
            .contains(&format!(
                "no trusted certificates found in {}",
                tls_files.key.display()
            ))
    );
    server.stop().await;
}
