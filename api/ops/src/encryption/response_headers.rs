//! Response headers that describe an object's encryption.

use super::request_headers::{
    AES256, BUCKET_KEY, CONTEXT, KEY_ID, KMS, METHOD, OBJECT_KEY_HEADERS, key_md5,
};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use tenfour_kms::CustomerKey;
use tenfour_types::{Encryption, EncryptionKind};

/// A header and its value.
pub type Header = (&'static str, String);

/// Returns the headers common to all responses. For SSE-C, the key's MD5 comes from the request.
pub fn for_object(
    encryption: Option<&Encryption>,
    customer_key: Option<&CustomerKey>,
) -> Vec<Header> {
    let Some(encryption) = encryption else {
        return Vec::new();
    };
    match encryption.kind {
        EncryptionKind::S3 => vec![(METHOD, AES256.to_owned())],
        EncryptionKind::Kms => {
            let bucket_key = encryption
                .bucket_key
                .then(|| (BUCKET_KEY, "true".to_owned()));
            let kms_headers = [
                (METHOD, KMS.to_owned()),
                (KEY_ID, encryption.key_id.clone()),
            ];
            kms_headers.into_iter().chain(bucket_key).collect()
        }
        EncryptionKind::Customer => {
            let md5 = customer_key.map(|key| (OBJECT_KEY_HEADERS.md5, key_md5(key)));
            [(OBJECT_KEY_HEADERS.algorithm, AES256.to_owned())]
                .into_iter()
                .chain(md5)
                .collect()
        }
    }
}

/// Returns the context header, which only responses to writes include.
pub fn context(encryption: &Encryption) -> Option<Header> {
    encryption
        .context
        .as_ref()
        .map(|json| (CONTEXT, BASE64.encode(json)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_headers_match_s3_for_each_mode() {
        let encryption = |kind| Encryption {
            kind,
            data_key: vec![1],
            key_id: "k".into(),
            context: Some("{}".into()),
            bucket_key: true,
        };
        let names = |kind| {
            for_object(Some(&encryption(kind)), None)
                .into_iter()
                .map(|(name, _)| name)
        };
        assert_eq!(names(EncryptionKind::S3).collect::<Vec<_>>(), [METHOD]);
        assert_eq!(
            names(EncryptionKind::Kms).collect::<Vec<_>>(),
            [METHOD, KEY_ID, BUCKET_KEY]
        );
        assert_eq!(
            names(EncryptionKind::Customer).collect::<Vec<_>>(),
            [OBJECT_KEY_HEADERS.algorithm]
        );
        assert_eq!(
            context(&encryption(EncryptionKind::Kms)),
            Some((CONTEXT, "e30=".into()))
        );
        assert!(for_object(None, None).is_empty());
    }
}
