//! AWS Signature Version 4: signing keys, canonical requests and the strings to sign.
//!
//! Both signing and verifying code use this module. The SDK and the KMS client sign requests. The
//! server verifies IAM and STS calls, browser POST uploads, streamed chunks and the S3 over RDMA
//! login. See <https://docs.aws.amazon.com/AmazonS3/latest/API/sig-v4-header-based-auth.html>.

use crate::rdma_token::HexDisplay;
use aws_lc_rs::{constant_time, digest, hmac};
use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::time::{SystemTime, UNIX_EPOCH};
use zeroize::Zeroizing;

/// The algorithm's name in `Authorization` and `X-Amz-Algorithm`.
pub const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const EMPTY_SHA256: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

/// A SigV4 signing key for one day, region and service. Zeroed when dropped and hidden from
/// `Debug`.
#[derive(Clone)]
pub struct SigningKey(pub(crate) Zeroizing<[u8; 32]>);

impl SigningKey {
    /// Derives the key for the service `s3`. `date` is `YYYYMMDD`.
    pub fn derive_for_s3(secret_key: &str, date: &str, region: &str) -> Self {
        Self::from_scope_parts(secret_key, [date, region, "s3", "aws4_request"].into_iter())
    }

    /// Derives the key for a credential scope: `date/region/service/aws4_request`.
    pub fn derive_for_scope(secret_key: &str, scope: &str) -> Self {
        Self::from_scope_parts(secret_key, scope.split('/'))
    }

    fn from_scope_parts<'a>(secret_key: &str, mut parts: impl Iterator<Item = &'a str>) -> Self {
        let secret = Zeroizing::new([b"AWS4", secret_key.as_bytes()].concat());
        let date = parts.next().unwrap_or_default();
        let date_key = Self(hmac_sha256(&secret, date.as_bytes()).into());
        parts.fold(date_key, |key, part| Self(key.sign(part.as_bytes()).into()))
    }

    /// Returns the HMAC-SHA256 of `text`, keyed with this signing key.
    pub fn sign(&self, text: &[u8]) -> [u8; 32] {
        hmac_sha256(&*self.0, text)
    }

    /// Checks a signature in constant time.
    pub fn verify(&self, text: &[u8], signature: &[u8]) -> bool {
        constant_time::verify_slices_are_equal(&self.sign(text), signature).is_ok()
    }

    #[cfg(test)]
    pub(crate) fn expose_secret(&self) -> [u8; 32] {
        *self.0
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SigningKey(hidden)")
    }
}

/// Converts a Gregorian `YYYYMMDD` date to days since the Unix epoch, using Howard Hinnant's
/// days-from-civil algorithm.
pub fn parse_date_to_epoch_days(date: &str) -> Option<i64> {
    if date.len() != 8 || !date.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let parse_field = |range: std::ops::Range<usize>| date.get(range)?.parse::<i64>().ok();
    let year = parse_field(0..4)?;
    let month = parse_field(4..6)?;
    let day = parse_field(6..8)?;
    if !(1..=12).contains(&month) || !(1..=31).contains(&day) {
        return None;
    }
    let year = if month <= 2 { year - 1 } else { year };
    let era = year.div_euclid(400);
    let year_of_era = year.rem_euclid(400);
    let day_of_year = (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    Some(
        era * 146_097 + year_of_era * 365 + year_of_era / 4 - year_of_era / 100 + day_of_year
            - 719_468,
    )
}

/// Converts days since the Unix epoch to `YYYYMMDD`, using Howard Hinnant's civil-from-days
/// algorithm.
pub fn format_date(epoch_days: i64) -> String {
    let shifted_days = epoch_days + 719_468;
    let era = shifted_days.div_euclid(146_097);
    let day_of_era = shifted_days.rem_euclid(146_097);
    let year_of_era =
        (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let months_since_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * months_since_march + 2) / 5 + 1;
    let month = if months_since_march < 10 {
        months_since_march + 3
    } else {
        months_since_march - 9
    };
    let year = year_of_era + era * 400 + i64::from(month <= 2);
    format!("{year:04}{month:02}{day:02}")
}

fn hmac_sha256(key: &[u8], text: &[u8]) -> [u8; 32] {
    let mut mac = [0; 32];
    mac.copy_from_slice(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text).as_ref());
    mac
}

/// The parts of a request that a signature covers.
pub struct CanonicalRequest<'a> {
    /// The HTTP method.
    pub method: &'a str,
    /// The path, percent-encoded as it is sent.
    pub path: &'a str,
    /// The result of [`canonical_query`].
    pub query: &'a str,
    /// The signed headers, sorted by lower-case name, with normalized whitespace in their values.
    pub headers: &'a [(&'a str, &'a str)],
    /// The body's SHA-256 in hexadecimal, or `UNSIGNED-PAYLOAD`.
    pub payload_hash: &'a str,
}

impl CanonicalRequest<'_> {
    /// Returns the request's URL at `origin`, such as `http://host:9000`.
    pub fn url(&self, origin: &str) -> String {
        let separator = if self.query.is_empty() { "" } else { "?" };
        format!("{origin}{}{separator}{}", self.path, self.query)
    }

    /// Returns the canonical request as text, whose hash is signed.
    pub fn to_text(&self) -> String {
        let Self {
            method,
            path,
            query,
            headers,
            payload_hash,
        } = self;
        let header_lines: String = headers
            .iter()
            .flat_map(|(name, value)| [*name, ":", *value, "\n"])
            .collect();
        let signed_headers = self.signed_header_names();
        format!("{method}\n{path}\n{query}\n{header_lines}\n{signed_headers}\n{payload_hash}")
    }

    /// Returns the string to sign. `timestamp` is `YYYYMMDDTHHMMSSZ`, as in `x-amz-date`.
    pub fn string_to_sign(&self, timestamp: &str, scope: &str) -> String {
        let canonical_request = self.to_text();
        format!(
            "{ALGORITHM}\n{timestamp}\n{scope}\n{}",
            sha256_hex(canonical_request.as_bytes())
        )
    }

    fn signed_header_names(&self) -> String {
        self.headers
            .iter()
            .map(|(name, _)| *name)
            .collect::<Vec<_>>()
            .join(";")
    }
}

/// Signs requests with one set of credentials, for one region and service.
pub struct Signer<'a> {
    /// The access key ID.
    pub access_key: &'a str,
    /// The secret access key.
    pub secret_key: &'a str,
    /// For example `us-east-1`.
    pub region: &'a str,
    /// For example `s3` or `kms`.
    pub service: &'a str,
}

impl Signer<'_> {
    /// Returns the headers to send: those of `request`, `x-amz-date` and `authorization`. The
    /// request's headers need lower-case names, but may be unsorted, repeated and not normalized.
    pub fn sign(
        &self,
        request: &CanonicalRequest<'_>,
        now: SystemTime,
    ) -> BTreeMap<String, String> {
        let timestamp = format_amz_date(now);
        let mut headers = BTreeMap::from([("x-amz-date".to_owned(), timestamp.clone())]);
        for &(name, value) in request.headers {
            // S3 treats repeated headers as one, with comma-separated values.
            headers
                .entry(name.to_owned())
                .and_modify(|values| *values += &format!(",{value}"))
                .or_insert_with(|| value.to_owned());
        }
        let normalize = |value: &String| value.split_whitespace().collect::<Vec<_>>().join(" ");
        let values: Vec<String> = headers.values().map(normalize).collect();
        let names = headers.keys().map(String::as_str);
        let signed_headers: Vec<_> = names.zip(values.iter().map(String::as_str)).collect();
        let request = CanonicalRequest {
            headers: &signed_headers,
            ..*request
        };
        let authorization = self.authorization_header(&request, &timestamp);
        headers.insert("authorization".to_owned(), authorization);
        headers
    }

    /// Returns the `Authorization` header of a request whose `x-amz-date` is `timestamp`.
    pub fn authorization_header(&self, request: &CanonicalRequest<'_>, timestamp: &str) -> String {
        let Self {
            access_key,
            secret_key,
            region,
            service,
        } = *self;
        let date = timestamp.get(..8).unwrap_or_default();
        let scope_parts = [date, region, service, "aws4_request"];
        let signing_key = SigningKey::from_scope_parts(secret_key, scope_parts.into_iter());
        let scope = scope_parts.join("/");
        let signature = signing_key.sign(request.string_to_sign(timestamp, &scope).as_bytes());
        format!(
            "{ALGORITHM} Credential={access_key}/{scope}, SignedHeaders={}, Signature={}",
            request.signed_header_names(),
            HexDisplay(&signature),
        )
    }
}

/// Returns the string to sign for a chunk of a streamed body. `previous_signature` is the signature
/// of the preceding chunk. For the first chunk, it is the signature of the request's headers.
pub fn chunk_string_to_sign(
    timestamp: &str,
    scope: &str,
    previous_signature: &str,
    chunk_sha256: &[u8],
) -> String {
    let chunk_hash_hex = HexDisplay(chunk_sha256);
    format!(
        "{ALGORITHM}-PAYLOAD\n{timestamp}\n{scope}\n{previous_signature}\n{EMPTY_SHA256}\n{chunk_hash_hex}"
    )
}

/// Returns the string to sign for the trailers of a streamed body. `trailers` must be sorted by
/// name.
pub fn trailer_string_to_sign(
    timestamp: &str,
    scope: &str,
    previous_signature: &str,
    trailers: &[(String, String)],
) -> String {
    let trailer_lines: String = trailers
        .iter()
        .flat_map(|(name, value)| [name.as_str(), ":", value, "\n"])
        .collect();
    format!(
        "{ALGORITHM}-TRAILER\n{timestamp}\n{scope}\n{previous_signature}\n{}",
        sha256_hex(trailer_lines.as_bytes())
    )
}

/// Percent-encodes and sorts query parameters.
pub fn canonical_query<'a>(parameters: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let encoded_pairs = parameters
        .into_iter()
        .map(|(name, value)| (percent_encode(name, b""), percent_encode(value, b"")));
    let mut pairs: Vec<_> = encoded_pairs.collect();
    pairs.sort_unstable();
    pairs
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect::<Vec<_>>()
        .join("&")
}

/// Percent-encodes everything except unreserved characters and slashes.
pub fn encode_path(path: &str) -> String {
    percent_encode(path, b"/")
}

fn percent_encode(text: &str, unescaped_bytes: &[u8]) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric()
            || b"-_.~".contains(&byte)
            || unescaped_bytes.contains(&byte)
        {
            encoded.push(char::from(byte));
        } else {
            // Writing to a string cannot fail.
            let _ = write!(encoded, "%{byte:02X}");
        }
    }
    encoded
}

/// Decodes escapes such as `%41`. If `plus_is_space` is set, also decodes `+` as a space, as in
/// query strings. Returns `None` if an escape is malformed or the result is not UTF-8.
pub fn percent_decode(text: &str, plus_is_space: bool) -> Option<String> {
    let mut out = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        out.push(match byte {
            b'%' => {
                let high = parse_hex_digit(bytes.next()?)?;
                let low = parse_hex_digit(bytes.next()?)?;
                high << 4 | low
            }
            b'+' if plus_is_space => b' ',
            other => other,
        });
    }
    String::from_utf8(out).ok()
}

fn parse_hex_digit(byte: u8) -> Option<u8> {
    char::from(byte)
        .to_digit(16)
        .and_then(|digit| u8::try_from(digit).ok())
}

/// Formats a time as `YYYYMMDDTHHMMSSZ`.
fn format_amz_date(time: SystemTime) -> String {
    let unix_seconds = time
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs();
    let days_since_epoch = unix_seconds / 86_400;
    let second_of_day = unix_seconds % 86_400;
    let date = format_date(i64::try_from(days_since_epoch).unwrap_or_default());
    format!(
        "{date}T{:02}{:02}{:02}Z",
        second_of_day / 3600,
        second_of_day / 60 % 60,
        second_of_day % 60
    )
}

/// Returns the `x-amz-content-sha256` of a body. Without a digest, the body is not signed.
pub fn payload_hash(sha256: Option<[u8; 32]>) -> String {
    sha256.map_or_else(
        || "UNSIGNED-PAYLOAD".to_owned(),
        |digest| HexDisplay(&digest).to_string(),
    )
}

/// SHA-256 in lower-case hexadecimal.
pub fn sha256_hex(bytes: &[u8]) -> String {
    HexDisplay(digest::digest(&digest::SHA256, bytes).as_ref()).to_string()
}

/// The expected signatures are those of the examples in AWS's documentation.
#[cfg(test)]
mod tests {
    use super::*;

    const S3_SECRET: &str = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY";
    const S3_TIMESTAMP: &str = "20130524T000000Z";

    #[test]
    fn s3_request_matches_the_published_signature() {
        let request = CanonicalRequest {
            method: "GET",
            path: "/test.txt",
            query: "",
            headers: &[
                ("host", "examplebucket.s3.amazonaws.com"),
                ("range", "bytes=0-9"),
                ("x-amz-content-sha256", EMPTY_SHA256),
                ("x-amz-date", S3_TIMESTAMP),
            ],
            payload_hash: EMPTY_SHA256,
        };
        let access_key = "AKIAIOSFODNN7EXAMPLE";
        let signer = Signer {
            access_key,
            secret_key: S3_SECRET,
            region: "us-east-1",
            service: "s3",
        };
        assert_eq!(
            signer.authorization_header(&request, S3_TIMESTAMP),
            "AWS4-HMAC-SHA256 Credential=AKIAIOSFODNN7EXAMPLE/20130524/us-east-1/s3/aws4_request, \
             SignedHeaders=host;range;x-amz-content-sha256;x-amz-date, \
             Signature=f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41"
        );
    }

    #[test]
    fn iam_request_matches_the_published_signature() {
        let request = CanonicalRequest {
            method: "GET",
            path: "/",
            query: &canonical_query([("Version", "2010-05-08"), ("Action", "ListUsers")]),
            headers: &[
                (
                    "content-type",
                    "application/x-www-form-urlencoded; charset=utf-8",
                ),
                ("host", "iam.amazonaws.com"),
                ("x-amz-date", "20150830T123600Z"),
            ],
            payload_hash: &sha256_hex(b""),
        };
        let signer = Signer {
            access_key: "AKIDEXAMPLE",
            secret_key: "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY",
            region: "us-east-1",
            service: "iam",
        };
        assert_eq!(
            signer.authorization_header(&request, "20150830T123600Z"),
            "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/us-east-1/iam/aws4_request, \
             SignedHeaders=content-type;host;x-amz-date, \
             Signature=5d672d79c15b13162d9279b0855cfba6789a8edb4c82c400e06b5924a6f2b5d7"
        );
    }

    #[test]
    fn chunk_matches_the_published_signature() {
        let scope = "20130524/us-east-1/s3/aws4_request";
        let seed_signature = "4f232c4386841ef735655705268965c44a0e4690baa4adea153f7db9fa80a0a9";
        let chunk_sha256 = digest::digest(&digest::SHA256, &vec![b'a'; 65_536]);
        let string_to_sign =
            chunk_string_to_sign(S3_TIMESTAMP, scope, seed_signature, chunk_sha256.as_ref());
        let signing_key = SigningKey::derive_for_scope(S3_SECRET, scope);
        let signature = signing_key.sign(string_to_sign.as_bytes());
        assert_eq!(
            HexDisplay(&signature).to_string(),
            "ad80c730a21e5b8d04586a2213dd63b9a0e99e0e2307b0ade35a65485a288648"
        );
        assert!(signing_key.verify(string_to_sign.as_bytes(), &signature));
        for bad_signature in [&[][..], &signature[..31], &[0; 32]] {
            assert!(!signing_key.verify(string_to_sign.as_bytes(), bad_signature));
        }
    }

    #[test]
    fn slashes_are_encoded_in_queries_but_not_in_paths() {
        assert_eq!(encode_path("a key/ä+"), "a%20key/%C3%A4%2B");
        assert_eq!(canonical_query([("a-b", "x/y"), ("a", "")]), "a=&a-b=x%2Fy");
    }
}
