//! Tests XML parsing and escaping, the decoding of the `x-amz-copy-source` header, and the
//! verification of client checksums.

use crate::support::client::{TestRequest, TestResponse};
use crate::support::{ALICE, ModelServer};
use aws_lc_rs::digest::SHA512;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::StatusCode;
use proptest::strategy::Strategy as _;
use proptest::test_runner::{Config, TestCaseError, TestRunner};
use quick_xml::Reader;
use quick_xml::escape::resolve_xml_entity;
use quick_xml::events::Event;

async fn start_server_with_bucket() -> ModelServer {
    let server = ModelServer::start().await;
    send_ok(&server, TestRequest::new("PUT", "/photos", ALICE)).await;
    server
}

/// Sends a request, and asserts that it succeeds.
async fn send_ok(server: &ModelServer, request: TestRequest) -> TestResponse {
    let method_and_path = format!("{} {}", request.method, request.path);
    let response = request.send(server.address).await;
    assert!(
        response.status.is_success(),
        "{method_and_path}: {}",
        response.text()
    );
    response
}

fn percent_encode(key: &str) -> String {
    let encode_byte = |byte: u8| match byte {
        b'/' | b'-' | b'_' | b'.' | b'~' | b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' => {
            char::from(byte).to_string()
        }
        other => format!("%{other:02X}"),
    };
    key.bytes().map(encode_byte).collect()
}

fn percent_decode(text: &str) -> String {
    let mut escaped_segments = text.split('%');
    let mut bytes = escaped_segments.next().unwrap().as_bytes().to_vec();
    for segment in escaped_segments {
        bytes.push(u8::from_str_radix(&segment[..2], 16).unwrap());
        bytes.extend_from_slice(&segment.as_bytes()[2..]);
    }
    String::from_utf8(bytes).unwrap()
}

/// Extracts the object keys from a response as an XML 1.0 parser would, or returns that parser's
/// error. If `allows_illegal_char_references` is set, a reference such as `&#x1;` is accepted even
/// though XML 1.0 forbids the character.
fn parse_keys(xml: &str, allows_illegal_char_references: bool) -> Result<Vec<String>, String> {
    let check_character = |character: char| match character {
        '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'.. => Ok(character),
        other => Err(format!("the character {other:?} is not allowed in XML 1.0")),
    };
    let mut keys = Vec::new();
    let mut reader = Reader::from_str(xml);
    let mut text = String::new();
    loop {
        match reader.read_event().map_err(|error| error.to_string())? {
            Event::Start(_) => text.clear(),
            Event::End(tag) if tag.name().as_ref() == b"Key" => {
                keys.push(std::mem::take(&mut text));
            }
            Event::Text(text_event) => {
                for character in text_event.xml10_content().unwrap().chars() {
                    text.push(check_character(character)?);
                }
            }
            Event::GeneralRef(reference) => match reference.decode().unwrap().strip_prefix("#x") {
                Some(digits) => {
                    let character =
                        char::from_u32(u32::from_str_radix(digits, 16).unwrap()).unwrap();
                    text.push(if allows_illegal_char_references {
                        character
                    } else {
                        check_character(character)?
                    });
                }
                None => {
                    text.push_str(resolve_xml_entity(&reference.decode().unwrap()).unwrap());
                }
            },
            Event::Eof => return Ok(keys),
            _ => {}
        }
    }
}

/// Returns the first key of a listing, still XML-escaped.
fn first_escaped_key(xml: &str) -> &str {
    xml.split_once("<Key>")
        .unwrap()
        .1
        .split_once("</Key>")
        .unwrap()
        .0
}

/// Stores an object and lists it. Then deletes it, using the key exactly as it appears in the
/// listing's XML.
async fn put_list_and_delete(server: &ModelServer, key: &str) -> Result<(), String> {
    let path = format!("/photos/{}", percent_encode(key));
    send_ok(server, TestRequest::new("PUT", &path, ALICE).body("x")).await;
    let url_encoded_listing = send_ok(
        server,
        TestRequest::new("GET", "/photos?encoding-type=url&list-type=2", ALICE),
    )
    .await
    .text();
    let listed_keys = parse_keys(&url_encoded_listing, false)?;
    if listed_keys.len() != 1 || percent_decode(&listed_keys[0]) != key {
        return Err(format!(
            "the URL-encoded listing has unexpected keys: {listed_keys:?}"
        ));
    }
    let unencoded_listing = send_ok(
        server,
        TestRequest::new("GET", "/photos?list-type=2", ALICE),
    )
    .await
    .text();
    if parse_keys(&unencoded_listing, true)? != [key] {
        return Err(format!(
            "the unencoded listing has unexpected keys: {unencoded_listing}"
        ));
    }
    let delete_xml = format!(
        "<Delete><Object><Key>{}</Key></Object></Delete>",
        first_escaped_key(&unencoded_listing)
    );
    let delete_response_xml = send_ok(
        server,
        TestRequest::new("POST", "/photos?delete", ALICE).body(delete_xml),
    )
    .await
    .text();
    let deleted_keys = parse_keys(&delete_response_xml, false)?;
    if !delete_response_xml.contains("<Deleted>")
        || deleted_keys.iter().any(|deleted_key| deleted_key != key)
    {
        return Err(format!(
            "unexpected DeleteObjects response: {delete_response_xml}"
        ));
    }
    match server.model.object_and_upload_counts() {
        (0, 0) => Ok(()),
        object_and_upload_counts => Err(format!(
            "objects and uploads remain after the deletion: {object_and_upload_counts:?}"
        )),
    }
}

#[test]
fn any_stored_key_can_be_listed_and_deleted() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let server = runtime.block_on(start_server_with_bucket());
    for key in [
        "a\u{1}b",
        "a\rb",
        "a\r\nb",
        "\0",
        "\u{fffe}\u{ffff}",
        "a&<>'\"]]>b",
        " a ",
        "\n",
        "\u{85}\u{2028}",
        "a+b c%20d",
        "😀",
    ] {
        assert_eq!(
            runtime.block_on(put_list_and_delete(&server, key)),
            Ok(()),
            "{key:?}"
        );
    }
    let key_strategy = "(\\PC|\\p{Cc}|[<&>\"'\\]+%/\u{fffe}\u{ffff}]){1,40}"
        .prop_filter("keys must not be empty", |key| !key.is_empty());
    let mut runner = TestRunner::new(Config {
        cases: 128,
        failure_persistence: None,
        ..Config::default()
    });
    let result = runner.run(&key_strategy, |key| {
        runtime
            .block_on(put_list_and_delete(&server, &key))
            .map_err(TestCaseError::fail)
    });
    result.unwrap();
    runtime.block_on(server.stop());
}

#[tokio::test]
async fn all_xml_encodings_of_a_key_are_equivalent() {
    let server = start_server_with_bucket().await;
    for (xml_key, decoded_key) in [
        ("a&amp;b", "a&b"),
        ("a&#60;b", "a<b"),
        ("<![CDATA[a&b]]>", "a&b"),
        ("a<![CDATA[&]]>b", "a&b"),
        ("<![CDATA[plain]]>", "plain"),
    ] {
        for stored_key in ["a&b", "a<b", "ab", "plain"] {
            send_ok(
                &server,
                TestRequest::new(
                    "PUT",
                    &format!("/photos/{}", percent_encode(stored_key)),
                    ALICE,
                )
                .body("x"),
            )
            .await;
        }
        let delete_xml = format!("<Delete><Object><Key>{xml_key}</Key></Object></Delete>");
        send_ok(
            &server,
            TestRequest::new("POST", "/photos?delete", ALICE).body(delete_xml),
        )
        .await;
        let listing_xml = send_ok(&server, TestRequest::new("GET", "/photos", ALICE))
            .await
            .text();
        let mut expected_keys = vec!["a&b", "a<b", "ab", "plain"];
        expected_keys.retain(|stored_key| *stored_key != decoded_key);
        assert_eq!(
            parse_keys(&listing_xml, false).unwrap(),
            expected_keys,
            "{xml_key}"
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn xml_is_parsed_like_s3() {
    let server = start_server_with_bucket().await;
    send_ok(
        &server,
        TestRequest::new("PUT", "/photos/k", ALICE).body("x"),
    )
    .await;
    let delete_xml = "\u{feff}<?xml version=\"1.0\"?>\r\n<s3:Delete xmlns:s3=\"http://s3.amazonaws.com/doc/2006-03-01/\">\r\n\
                  \t<s3:Quiet>1</s3:Quiet>\r\n\t<s3:Object><s3:Key>k</s3:Key></s3:Object>\r\n</s3:Delete>\r\n";
    let quiet_response = send_ok(
        &server,
        TestRequest::new("POST", "/photos?delete", ALICE).body(delete_xml),
    )
    .await;
    assert!(
        !quiet_response.text().contains("<Deleted>"),
        "{}",
        quiet_response.text()
    );
    assert_eq!(server.model.object_and_upload_counts(), (0, 0));

    // The key below contains U+0001, which XML 1.0 cannot represent. Responses must still be
    // well-formed, so they omit the `Key` element.
    let create_response_xml = send_ok(
        &server,
        TestRequest::new("POST", "/photos/a%01?uploads", ALICE),
    )
    .await
    .text();
    assert_eq!(parse_keys(&create_response_xml, false), Ok(Vec::new()));
    let upload_id = create_response_xml
        .split_once("<UploadId>")
        .unwrap()
        .1
        .split_once('<')
        .unwrap()
        .0;
    let part_request = TestRequest::new(
        "PUT",
        &format!("/photos/a%01?partNumber=1&uploadId={upload_id}"),
        ALICE,
    )
    .body("hello");
    let etag = send_ok(&server, part_request).await.headers["etag"]
        .to_str()
        .unwrap()
        .to_owned();
    let part_listing = send_ok(
        &server,
        TestRequest::new("GET", &format!("/photos/a%01?uploadId={upload_id}"), ALICE),
    )
    .await
    .text();
    assert_eq!(parse_keys(&part_listing, false), Ok(Vec::new()));
    let complete_request = |part_elements: &str| {
        let complete_xml = format!(
            "<CompletedMultipartUpload><Part>{part_elements}</Part></CompletedMultipartUpload>"
        );
        TestRequest::new("POST", &format!("/photos/a%01?uploadId={upload_id}"), ALICE)
            .body(complete_xml)
    };
    let part_xml =
        |part_number: &str| format!("<PartNumber>{part_number}</PartNumber><ETag>{etag}</ETag>");
    for (invalid_part_elements, expected_code) in [
        (part_xml("1,5"), "MalformedXML"),
        (part_xml("1") + "<Unknown/>", "MalformedXML"),
        (
            part_xml("1") + "<ChecksumSHA512>a</ChecksumSHA512>",
            "InvalidRequest",
        ),
    ] {
        let response = complete_request(&invalid_part_elements)
            .send(server.address)
            .await;
        assert_eq!(
            (response.status, response.code().as_str()),
            (StatusCode::BAD_REQUEST, expected_code),
            "{invalid_part_elements}"
        );
        assert!(response.text().contains("<Message>"), "{}", response.text());
    }
    let complete_response_xml = send_ok(&server, complete_request(&part_xml("\n1\n")))
        .await
        .text();
    assert_eq!(parse_keys(&complete_response_xml, false), Ok(Vec::new()));
    assert_eq!(
        send_ok(&server, TestRequest::new("GET", "/photos/a%01", ALICE))
            .await
            .text(),
        "hello"
    );
    server.stop().await;
}

#[tokio::test]
async fn xml_objects_are_returned_unchanged() {
    let server = start_server_with_bucket().await;
    let put_request =
        TestRequest::new("PUT", "/photos/k", ALICE).header("content-type", "application/xml");
    send_ok(&server, put_request.body("<a>\u{1}\r\u{fffe}</a>")).await;
    assert_eq!(
        send_ok(&server, TestRequest::new("GET", "/photos/k", ALICE))
            .await
            .text(),
        "<a>\u{1}\r\u{fffe}</a>"
    );
    server.stop().await;
}

#[tokio::test]
async fn plus_in_copy_source_is_decoded_as_space() {
    let server = start_server_with_bucket().await;
    for (encoded_key, body) in [("a%20b", "space"), ("a%2Bb", "plus"), ("%C3%A4", "letter")] {
        send_ok(
            &server,
            TestRequest::new("PUT", &format!("/photos/{encoded_key}"), ALICE).body(body),
        )
        .await;
    }
    let create_response_xml = send_ok(
        &server,
        TestRequest::new("POST", "/photos/parts?uploads", ALICE),
    )
    .await
    .text();
    let upload_id = create_response_xml
        .split_once("<UploadId>")
        .unwrap()
        .1
        .split_once('<')
        .unwrap()
        .0;
    for (encoded_source_key, expected_body) in [
        ("a+b", "space"),
        ("a%20b", "space"),
        ("a%2Bb", "plus"),
        ("%C3%A4", "letter"),
    ] {
        let copy_source = format!("/photos/{encoded_source_key}");
        let copy_request = |destination_path: &str| {
            TestRequest::new("PUT", destination_path, ALICE)
                .header("x-amz-copy-source", &copy_source)
        };
        send_ok(&server, copy_request("/photos/copy")).await;
        let get_response = send_ok(&server, TestRequest::new("GET", "/photos/copy", ALICE)).await;
        assert_eq!(get_response.text(), expected_body, "{copy_source}");
        let part_response_xml = send_ok(
            &server,
            copy_request(&format!("/photos/parts?partNumber=1&uploadId={upload_id}")),
        )
        .await
        .text();
        let etag = get_response.headers["etag"].to_str().unwrap();
        assert!(
            part_response_xml.replace("&quot;", "\"").contains(etag),
            "{copy_source}: {part_response_xml}"
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn checksums_of_all_kinds_are_verified() {
    let server = start_server_with_bucket().await;
    let create_response_xml = send_ok(
        &server,
        TestRequest::new("POST", "/photos/parts?uploads", ALICE),
    )
    .await
    .text();
    let upload_id = create_response_xml
        .split_once("<UploadId>")
        .unwrap()
        .1
        .split_once('<')
        .unwrap()
        .0;
    let part_path = format!("/photos/parts?partNumber=1&uploadId={upload_id}");
    let send_for_error_code =
        async |request: TestRequest| request.send(server.address).await.code();
    // Checksums of `hello world`, computed with `awscrt.checksums` and Python's hashlib.
    for (algorithm, checksum) in [
        ("md5", "XrY7u+Ae7tCTyyK7j1rNww==".to_owned()),
        (
            "sha512",
            STANDARD.encode(aws_lc_rs::digest::digest(&SHA512, b"hello world")),
        ),
        ("xxhash64", "RatnNLIeaWg=".to_owned()),
        ("xxhash3", "1Eex6kDmmIs=".to_owned()),
        ("xxhash128", "340J6T+HSQCpm4d1zBW2xw==".to_owned()),
    ] {
        let header_name = format!("x-amz-checksum-{algorithm}");
        for path in ["/photos/k", &part_path] {
            let put_request = |body: &'static str| {
                TestRequest::new("PUT", path, ALICE)
                    .header(&header_name, &checksum)
                    .body(body)
            };
            send_ok(&server, put_request("hello world")).await;
            assert_eq!(
                send_for_error_code(put_request("hello worlds")).await,
                "BadDigest",
                "{algorithm}"
            );
            let put_with_algorithm = put_request("hello world")
                .header("x-amz-sdk-checksum-algorithm", &algorithm.to_uppercase());
            send_ok(&server, put_with_algorithm).await;
        }
        let delete_request =
            TestRequest::new("POST", "/photos?delete", ALICE).header(&header_name, &checksum);
        let delete_xml = "<Delete><Object><Key>k</Key></Object></Delete>";
        assert_eq!(
            send_for_error_code(delete_request.body(delete_xml)).await,
            "BadDigest",
            "{algorithm}"
        );
        // CopyObject, CompleteMultipartUpload and CreateMultipartUpload carry no object data, so
        // the gateway has nothing to verify this checksum against. It must reject such requests.
        let copy_request =
            TestRequest::new("PUT", "/photos/copy", ALICE).header("x-amz-copy-source", "/photos/k");
        let complete_request = TestRequest::new(
            "POST",
            &format!("/photos/parts?uploadId={upload_id}"),
            ALICE,
        )
        .body("<a/>");
        let create_request = TestRequest::new("POST", "/photos/other?uploads", ALICE);
        for request in [
            copy_request.clone(),
            complete_request,
            create_request.clone(),
        ] {
            assert_eq!(
                send_for_error_code(request.header(&header_name, &checksum)).await,
                "InvalidRequest",
                "{algorithm}"
            );
        }
        for request in [copy_request, create_request] {
            assert_eq!(
                send_for_error_code(
                    request.header("x-amz-checksum-algorithm", &algorithm.to_uppercase())
                )
                .await,
                "InvalidRequest"
            );
        }
    }
    let unknown_algorithm_put = TestRequest::new("PUT", "/photos/other", ALICE)
        .header("x-amz-checksum-blake3", "AAAA")
        .body("a");
    assert_eq!(
        send_for_error_code(unknown_algorithm_put).await,
        "InvalidRequest"
    );
    assert_eq!(server.model.object_and_upload_counts(), (1, 1));
    server.stop().await;
}

#[tokio::test]
async fn chunked_xml_body_is_verified_against_trailing_checksum() {
    let server = start_server_with_bucket().await;
    send_ok(
        &server,
        TestRequest::new("PUT", "/photos/k", ALICE).body("x"),
    )
    .await;
    let delete_xml = "<Delete><Object><Key>k</Key></Object></Delete>";
    let delete_request = |checksummed_bytes: &[u8]| {
        let trailing_checksum =
            STANDARD.encode(aws_lc_rs::digest::digest(&SHA512, checksummed_bytes));
        let body = format!(
            "{:x}\r\n{delete_xml}\r\n0\r\nx-amz-checksum-sha512:{trailing_checksum}\r\n\r\n",
            delete_xml.len()
        );
        TestRequest::new("POST", "/photos?delete", ALICE)
            .header(
                "x-amz-decoded-content-length",
                &delete_xml.len().to_string(),
            )
            .header("x-amz-trailer", "x-amz-checksum-sha512")
            .payload_hash("STREAMING-UNSIGNED-PAYLOAD-TRAILER")
            .body(body)
    };
    assert_eq!(
        delete_request(b"other").send(server.address).await.code(),
        "BadDigest"
    );
    assert_eq!(server.model.object_and_upload_counts(), (1, 0));
    send_ok(&server, delete_request(delete_xml.as_bytes())).await;
    assert_eq!(server.model.object_and_upload_counts(), (0, 0));
    server.stop().await;
}
