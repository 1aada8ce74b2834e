//! Response headers that describe an object's encryption.

use super::request_headers::{
    ALGORITHM_AES256, ALGORITHM_AWS_KMS, BUCKET_KEY_HEADER, ENCRYPTION_CONTEXT_HEADER,
    KMS_KEY_ID_HEADER, SSE_C_HEADERS, SSE_METHOD_HEADER, key_md5_base64,
};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use tenfour_kms::CustomerKey;
use tenfour_types::{Encryption, EncryptionKind};

pub type ResponseHeader = (&'static str, String);

/// Returns the encryption headers for any response about an object. If the request supplied an
/// SSE-C key (`customer_key`), the headers include that key's MD5.
pub fn for_object(
    encryption: Option<&Encryption>,
    customer_key: Option<&CustomerKey>,
) -> Vec<ResponseHeader> {
    let Some(encryption) = encryption else {
        return Vec::new();
    };
    match encryption.kind {
        EncryptionKind::S3 => vec![(SSE_METHOD_HEADER, ALGORITHM_AES256.to_owned())],
        EncryptionKind::Kms => {
            let bucket_key_header = encryption
                .bucket_key
                .then(|| (BUCKET_KEY_HEADER, "true".to_owned()));
            let kms_headers = [
                (SSE_METHOD_HEADER, ALGORITHM_AWS_KMS.to_owned()),
                (KMS_KEY_ID_HEADER, encryption.key_id.clone()),
            ];
            kms_headers.into_iter().chain(bucket_key_header).collect()
        }
        EncryptionKind::Customer => {
            let md5_header = customer_key.map(|key| (SSE_C_HEADERS.md5, key_md5_base64(key)));
            [(SSE_C_HEADERS.algorithm, ALGORITHM_AES256.to_owned())]
                .into_iter()
                .chain(md5_header)
                .collect()
        }
    }
}

/// Returns the header with the SSE-KMS encryption context. Only responses to writes include it.
pub fn context_header(encryption: &Encryption) -> Option<ResponseHeader> {
    encryption
        .context
        .as_ref()
        .map(|json| (ENCRYPTION_CONTEXT_HEADER, BASE64.encode(json)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_headers_match_s3_for_each_method() {
        let make_encryption = |kind| Encryption {
            kind,
            data_key: vec![1],
            key_id: "k".into(),
            context: Some("{}".into()),
            bucket_key: true,
        };
        let header_names = |kind| {
            for_object(Some(&make_encryption(kind)), None)
                .into_iter()
                .map(|(name, _)| name)
        };
        assert_eq!(
            header_names(EncryptionKind::S3).collect::<Vec<_>>(),
            [SSE_METHOD_HEADER]
        );
        assert_eq!(
            header_names(EncryptionKind::Kms).collect::<Vec<_>>(),
            [SSE_METHOD_HEADER, KMS_KEY_ID_HEADER, BUCKET_KEY_HEADER]
        );
        assert_eq!(
            header_names(EncryptionKind::Customer).collect::<Vec<_>>(),
            [SSE_C_HEADERS.algorithm]
        );
        assert_eq!(
            context_header(&make_encryption(EncryptionKind::Kms)),
            Some((ENCRYPTION_CONTEXT_HEADER, "e30=".into()))
        );
        assert!(for_object(None, None).is_empty());
    }
}
