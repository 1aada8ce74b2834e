//! Parses and verifies the signed JSON Web Tokens of identity providers (RFC 7515, 7519), and
//! parses the providers' keys (RFC 7517).
//!
//! A token's header names its signature algorithm. That algorithm is accepted only if the
//! verification key supports it. An attacker therefore cannot make the gateway use a public RSA key
//! as an HMAC secret. No key supports the algorithm `none`, so unsigned tokens are rejected too.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::dangerous::insecure_decode_claims;
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey};
use serde::Deserialize;
use serde_json::{Map, Value};

/// Maximum token length. Matches the AWS limit.
pub const TOKEN_BYTES_MAX: usize = 20_000;
/// Maximum number of keys per provider. Further keys are ignored.
const KEYS_MAX: usize = 100;

pub type Claims = Map<String, Value>;

/// A parsed token whose signature has not been verified.
pub struct UnverifiedToken<'a> {
    signing_input: &'a str,
    signature_base64: &'a str,
    header: Header,
    claims: Claims,
}

/// A token's header. Unlike `jsonwebtoken::Header`, accepts any algorithm name, such as `Ed25519`
/// (RFC 9864).
#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    /// Critical extensions. No extension is supported, so a token with this field is rejected.
    crit: Option<Value>,
}

impl<'a> UnverifiedToken<'a> {
    /// Parses a token, or returns `None` if it is malformed.
    pub fn parse(token: &'a str) -> Option<Self> {
        let (signing_input, signature_base64) = token
            .rsplit_once('.')
            .filter(|_| token.len() <= TOKEN_BYTES_MAX)?;
        let (header_base64, _) = signing_input.split_once('.')?;
        let header: Header =
            serde_json::from_slice(&URL_SAFE_NO_PAD.decode(header_base64).ok()?).ok()?;
        let claims = insecure_decode_claims(token).ok()?;
        let is_valid = header.crit.is_none() && URL_SAFE_NO_PAD.decode(signature_base64).is_ok();
        is_valid.then_some(Self {
            signing_input,
            signature_base64,
            header,
            claims,
        })
    }

    /// Returns the `iss` claim, which has not been verified.
    pub fn issuer(&self) -> Option<&str> {
        self.string_claim("iss")
    }

    /// Returns the value of a string claim, which has not been verified.
    pub fn string_claim(&self, name: &str) -> Option<&str> {
        self.claims.get(name)?.as_str()
    }

    /// Verifies the signature, and returns the claims. Returns `None` if no key matches the token's
    /// key id and algorithm, which may mean that the provider has rotated its keys.
    pub fn verify(&self, keys: &[VerificationKey]) -> Option<Result<&Claims, InvalidSignature>> {
        let matches_key_id = |key: &&VerificationKey| match (&self.header.kid, &key.key_id) {
            (Some(token_key_id), Some(key_id)) => token_key_id == key_id,
            (Some(_), None) => false,
            (None, _) => true,
        };
        let algorithm_name = self.header.alg.as_str();
        let algorithm = if algorithm_name == "Ed25519" {
            Algorithm::EdDSA
        } else {
            algorithm_name.parse().ok()?
        };
        let mut candidate_keys = keys
            .iter()
            .filter(matches_key_id)
            .filter(|key| key.supports_algorithm(algorithm_name, algorithm))
            .peekable();
        candidate_keys.peek()?;
        let is_valid = candidate_keys.any(|key| {
            jsonwebtoken::crypto::verify(
                self.signature_base64,
                self.signing_input.as_bytes(),
                &key.decoding_key,
                algorithm,
            )
            .unwrap_or(false)
        });
        Some(is_valid.then_some(&self.claims).ok_or(InvalidSignature))
    }
}

/// A matching key exists, but the signature is invalid.
#[derive(Debug, PartialEq, Eq)]
pub struct InvalidSignature;

/// A public key of a provider.
pub struct VerificationKey {
    key_id: Option<String>,
    /// The only algorithm that the key may be used with, if the provider specifies one.
    required_algorithm: Option<String>,
    /// The algorithms that the key's type and curve support.
    supported_algorithms: &'static [Algorithm],
    decoding_key: DecodingKey,
}

/// A key in JSON Web Key format.
#[derive(Deserialize)]
struct Jwk {
    kty: String,
    kid: Option<String>,
    alg: Option<String>,
    #[serde(rename = "use")]
    purpose: Option<String>,
    crv: Option<String>,
    n: Option<String>,
    e: Option<String>,
    x: Option<String>,
    y: Option<String>,
}

/// Parses a JSON Web Key Set. Skips keys of unsupported types and keys that are not meant for
/// signatures. Returns `None` if the set itself is malformed.
pub fn parse_key_set(jwks_json: &[u8]) -> Option<Vec<VerificationKey>> {
    #[derive(Deserialize)]
    struct JwkSet {
        keys: Vec<Value>,
    }
    let jwk_set: JwkSet = serde_json::from_slice(jwks_json).ok()?;
    let keys = jwk_set
        .keys
        .into_iter()
        .filter_map(|key| VerificationKey::from_jwk(serde_json::from_value(key).ok()?));
    Some(keys.take(KEYS_MAX).collect())
}

impl VerificationKey {
    fn from_jwk(jwk: Jwk) -> Option<Self> {
        if jwk.purpose.is_some_and(|purpose| purpose != "sig") {
            return None;
        }
        let decode_base64 =
            |text: Option<String>| URL_SAFE_NO_PAD.decode(text?.trim_end_matches('=')).ok();
        let build_ec_key = |x: Vec<u8>, y: Vec<u8>, coordinate_len| {
            (x.len() == coordinate_len && y.len() == coordinate_len)
                .then(|| DecodingKey::from_ec_der(&[&[4][..], &x, &y].concat()))
        };
        let (supported_algorithms, decoding_key): (&[Algorithm], _) =
            match (jwk.kty.as_str(), jwk.crv.as_deref()) {
                // Some providers prepend a zero sign byte to the RSA parameters.
                ("RSA", _) => {
                    let modulus = strip_leading_zeros(&decode_base64(jwk.n)?);
                    let exponent = strip_leading_zeros(&decode_base64(jwk.e)?);
                    (
                        AlgorithmFamily::Rsa.algorithms(),
                        DecodingKey::from_rsa_raw_components(&modulus, &exponent),
                    )
                }
                ("EC", Some("P-256")) => (
                    &[Algorithm::ES256],
                    build_ec_key(decode_base64(jwk.x)?, decode_base64(jwk.y)?, 32)?,
                ),
                ("EC", Some("P-384")) => (
                    &[Algorithm::ES384],
                    build_ec_key(decode_base64(jwk.x)?, decode_base64(jwk.y)?, 48)?,
                ),
                ("OKP", Some("Ed25519")) => (
                    &[Algorithm::EdDSA],
                    DecodingKey::from_ed_der(&decode_base64(jwk.x)?),
                ),
                _ => return None,
            };
        Some(Self {
            key_id: jwk.kid,
            required_algorithm: jwk.alg,
            supported_algorithms,
            decoding_key,
        })
    }

    fn supports_algorithm(&self, algorithm_name: &str, algorithm: Algorithm) -> bool {
        self.supported_algorithms.contains(&algorithm)
            && self
                .required_algorithm
                .as_deref()
                .is_none_or(|key_algorithm| key_algorithm == algorithm_name)
    }
}

fn strip_leading_zeros(big_endian_number: &[u8]) -> Vec<u8> {
    big_endian_number
        .iter()
        .copied()
        .skip_while(|byte| *byte == 0)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use aws_lc_rs::rand::SystemRandom;
    use aws_lc_rs::signature::{
        ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _,
    };
    use serde_json::json;

    /// The example token from RFC 7515, appendix A.2. `RSA_MODULUS` is the modulus of its public
    /// key.
    const RS256_TOKEN: &str = "eyJhbGciOiJSUzI1NiJ9.eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGFtcGxlLmNvbS9pc19yb290Ijp0cnVlfQ.cC4hiUPoj9Eetdgtv3hF80EGrhuB__dzERat0XF9g2VtQgr9PJbu3XOiZj5RZmh7AAuHIm4Bh-0Qc_lF5YKt_O8W2Fp5jujGbds9uJdbF9CUAr7t1dnZcAcQjbKBYNX4BAynRFdiuB--f_nZLgrnbyTyWzO75vRK5h6xBArLIARNPvkSjtQBMHlb1L07Qe7K0GarZRmB_eSN9383LcOLn6_dO--xi12jzDwusC-eOkHWEsqtFZESc6BfI7noOPqvhJ1phCnvWh6IeYI2w9QOYEUipUTI8np6LbgGY9Fs98rqVt5AXLIhWkWywlVmtVrBp0igcN_IoypGlUPQGe77Rw";
    const RSA_MODULUS: &str = "ofgWCuLjybRlzo0tZWJjNiuSfb4p4fAkd_wWJcyQoTbji9k0l8W26mPddxHmfHQp-Vaw-4qPCJrcS2mJPMEzP1Pt0Bm4d4QlL-yRT-SFd2lZS-pCgNMsD1W_YpRPEwOWvG6b32690r2jZ47soMZo9wGzjb_7OMg0LOL-bSf63kpaSHSXndS5z5rexMdbBYUsLA9e-KXBdQOS-UTo7WTBEMa2R2CapHg665xsmtdVMTBQY4uDZlxvb3qCo5ZwKh9kG4LT6_I5IhlJH7aGhyxXFvUK-DWNmoudF8NAco9_h9iaGNj8q2ethFkMLs91kzk2PAcDTW9gb54h4FRWyuXpoQ";

    fn keys_from_jwk(jwk_json: Value) -> Vec<VerificationKey> {
        parse_key_set(json!({ "keys": [jwk_json] }).to_string().as_bytes()).unwrap()
    }

    fn build_token(header: &Value, sign: impl Fn(&[u8]) -> Vec<u8>) -> String {
        let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        let signing_input = format!(
            "{}.{}",
            encode(header.to_string().as_bytes()),
            encode(br#"{"sub":"me"}"#)
        );
        let signature = encode(&sign(signing_input.as_bytes()));
        format!("{signing_input}.{signature}")
    }

    /// Returns whether the signature is valid, or `None` if no key matches.
    fn verify_signature(token: &str, keys: &[VerificationKey]) -> Option<bool> {
        UnverifiedToken::parse(token)
            .expect("a well-formed token")
            .verify(keys)
            .map(|result| result.is_ok())
    }

    #[test]
    fn rfc_example_verifies_and_altered_tokens_fail() {
        let keys = keys_from_jwk(json!({ "kty": "RSA", "n": RSA_MODULUS, "e": "AQAB" }));
        assert_eq!(verify_signature(RS256_TOKEN, &keys), Some(true));
        assert_eq!(
            UnverifiedToken::parse(RS256_TOKEN).unwrap().issuer(),
            Some("joe")
        );
        let (signing_input, signature) = RS256_TOKEN.rsplit_once('.').unwrap();
        // Tamper with the token by making it expire one second later.
        let tampered_token = format!(
            "{}.{signature}",
            signing_input.replace("4MTkzODAs", "4MTkzODEs")
        );
        assert_ne!(tampered_token, RS256_TOKEN);
        assert_eq!(verify_signature(&tampered_token, &keys), Some(false));
        assert_eq!(
            verify_signature(&format!("{signing_input}."), &keys),
            Some(false)
        );
        assert_eq!(
            verify_signature(
                RS256_TOKEN,
                &keys_from_jwk(
                    json!({ "kty": "RSA", "n": RSA_MODULUS, "e": "AQAB", "alg": "PS256" })
                )
            ),
            None
        );
        assert_eq!(
            verify_signature(
                RS256_TOKEN,
                &keys_from_jwk(
                    json!({ "kty": "RSA", "n": RSA_MODULUS, "e": "AQAB", "use": "enc" })
                )
            ),
            None
        );
        assert_eq!(verify_signature(RS256_TOKEN, &[]), None);
    }

    #[test]
    fn elliptic_curve_tokens_verify_only_with_matching_key_and_algorithm() {
        let rng = SystemRandom::new();
        let pkcs8 = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &rng).unwrap();
        let key_pair =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8.as_ref()).unwrap();
        let public_key_point = key_pair.public_key().as_ref();
        let [x, y] = [&public_key_point[1..33], &public_key_point[33..]]
            .map(|bytes| URL_SAFE_NO_PAD.encode(bytes));
        let ec_keys =
            keys_from_jwk(json!({ "kty": "EC", "crv": "P-256", "kid": "1", "x": x, "y": y }));
        let sign = |message: &[u8]| key_pair.sign(&rng, message).unwrap().as_ref().to_vec();
        assert_eq!(
            verify_signature(
                &build_token(&json!({ "alg": "ES256", "kid": "1" }), sign),
                &ec_keys
            ),
            Some(true)
        );
        assert_eq!(
            verify_signature(
                &build_token(&json!({ "alg": "ES256", "kid": "1" }), |_| vec![0; 64]),
                &ec_keys
            ),
            Some(false)
        );
        for header in [
            json!({ "alg": "ES256", "kid": "2" }),
            json!({ "alg": "none" }),
            json!({ "alg": "HS256" }),
        ] {
            assert_eq!(
                verify_signature(&build_token(&header, sign), &ec_keys),
                None,
                "{header}"
            );
        }
        let token_with_crit = build_token(
            &json!({ "alg": "ES256", "crit": ["b64"], "b64": false }),
            sign,
        );
        assert!(UnverifiedToken::parse(&token_with_crit).is_none());

        let key_pair = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap();
        let x = URL_SAFE_NO_PAD.encode(key_pair.public_key());
        let ed25519_keys = keys_from_jwk(json!({ "kty": "OKP", "crv": "Ed25519", "x": x }));
        let signed_token = build_token(&json!({ "alg": "EdDSA" }), |text| {
            key_pair.sign(text).as_ref().to_vec()
        });
        assert_eq!(verify_signature(&signed_token, &ed25519_keys), Some(true));
        assert_eq!(verify_signature(&signed_token, &ec_keys), None);
        let signed_token = build_token(&json!({ "alg": "Ed25519" }), |text| {
            key_pair.sign(text).as_ref().to_vec()
        });
        assert_eq!(verify_signature(&signed_token, &ed25519_keys), Some(true));
    }

    #[test]
    fn malformed_tokens_do_not_parse() {
        for text in [
            "",
            ".",
            "..",
            "a.b.c",
            "e30.e30.",
            "e30.e30.e30.e30",
            &"a".repeat(TOKEN_BYTES_MAX + 1),
        ] {
            assert!(UnverifiedToken::parse(text).is_none(), "{text}");
        }
    }
}
