//! Signatures of version 4 for requests that a gateway sends itself.

use hex::encode;
use hmac::{Hmac, KeyInit as _, Mac as _};
use hyper::HeaderMap;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

/// Who signs, and for what.
pub struct Signer<'a> {
    /// The access key.
    pub access_key: &'a str,
    /// Its secret key.
    pub secret_key: &'a str,
    /// The region.
    pub region: &'a str,
    /// Such as `kms`.
    pub service: &'a str,
}

/// The parts of a request that are signed.
pub struct Signed<'a> {
    /// `POST`.
    pub method: &'a str,
    /// As it is sent, without the query.
    pub path: &'a str,
    /// Without its question mark, its parameters in order.
    pub query: &'a str,
    /// All of them are signed.
    pub headers: &'a HeaderMap,
    /// The body.
    pub body: &'a [u8],
    /// When, as in `20261123T000000Z`.
    pub at: &'a str,
}

impl Signer<'_> {
    /// The value of `Authorization`.
    pub fn sign(&self, request: &Signed<'_>) -> String {
        let mut names: Vec<&str> = request.headers.keys().map(hyper::header::HeaderName::as_str).collect();
        names.sort_unstable();
        let value = |name: &&str| {
            let value = request.headers.get(*name).map(|value| String::from_utf8_lossy(value.as_bytes()));
            format!("{name}:{}\n", value.unwrap_or_default().trim())
        };
        let headers: String = names.iter().map(value).collect();
        let names = names.join(";");
        let Signed { method, path, query, body, at, .. } = request;
        let canonical =
            format!("{method}\n{path}\n{query}\n{headers}\n{names}\n{}", encode(Sha256::digest(body)));
        let date = at.get(..8).unwrap_or_default();
        let scope = format!("{date}/{}/{}/aws4_request", self.region, self.service);
        let text = format!("AWS4-HMAC-SHA256\n{at}\n{scope}\n{}", encode(Sha256::digest(canonical)));
        let secret = Zeroizing::new(format!("AWS4{}", self.secret_key));
        let parts = [self.region, self.service, "aws4_request"];
        let day = hmac(secret.as_bytes(), date.as_bytes());
        let key = parts.iter().fold(day, |key, part| hmac(&*key, part.as_bytes()));
        let signature = encode(*hmac(&*key, text.as_bytes()));
        let Self { access_key, .. } = self;
        format!(
            "AWS4-HMAC-SHA256 Credential={access_key}/{scope}, SignedHeaders={names}, Signature={signature}"
        )
    }
}

#[allow(clippy::expect_used)] // HMAC takes keys of any length.
fn hmac(key: &[u8], text: &[u8]) -> Zeroizing<[u8; 32]> {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("a key of any length");
    mac.update(text);
    Zeroizing::new(mac.finalize().into_bytes().into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header::HeaderValue;

    /// The example of Amazon's manual, "Signature Version 4 signing process".
    #[test]
    fn a_signature_is_that_of_the_manual() {
        let mut headers = HeaderMap::new();
        let form = "application/x-www-form-urlencoded; charset=utf-8";
        headers.insert("content-type", HeaderValue::from_static(form));
        headers.insert("host", HeaderValue::from_static("iam.amazonaws.com"));
        headers.insert("x-amz-date", HeaderValue::from_static("20150830T123600Z"));
        let signer = Signer {
            access_key: "AKIDEXAMPLE",
            secret_key: "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY",
            region: "us-east-1",
            service: "iam",
        };
        let request = Signed {
            method: "GET",
            path: "/",
            query: "Action=ListUsers&Version=2010-05-08",
            headers: &headers,
            body: b"",
            at: "20150830T123600Z",
        };
        assert_eq!(
            signer.sign(&request),
            "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/us-east-1/iam/aws4_request, SignedHeaders=content-type;host;x-amz-date, \
             Signature=5d672d79c15b13162d9279b0855cfba6789a8edb4c82c400e06b5924a6f2b5d7"
        );
    }
}
