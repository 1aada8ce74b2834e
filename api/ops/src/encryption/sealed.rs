//! Wrappers that add encryption to a write: `SourceWithDataKey` wraps its data source, and
//! `EncryptionGuard` wraps its authorizer.

use super::bucket_default::DefaultEncryptionRule;
use super::permission::KeyAuthorization;
use crate::transfer::{
    AccessError, Authorize, BodySummary, ComputedDigests, EventOrigin, ObjectSource, SourceError,
};
use std::sync::atomic::{AtomicBool, Ordering};
use tenfour_encryption::DataKey;
use tenfour_metadata_client::api::{Bucket, Config};
use tenfour_rdma::Buffer;
use tenfour_types::{BucketName, Encryption, EncryptionKind};

/// A write's data, and the key to encrypt it with.
pub struct SourceWithDataKey<'a> {
    pub(super) source: &'a mut dyn ObjectSource,
    pub(super) data_key: Option<(&'a DataKey, EncryptionKind)>,
}

#[async_trait::async_trait]
impl ObjectSource for SourceWithDataKey<'_> {
    fn size(&self) -> u64 {
        self.source.size()
    }

    fn is_size_exact(&self) -> bool {
        self.source.is_size_exact()
    }

    async fn wait_for_data(&mut self) -> Result<(), SourceError> {
        self.source.wait_for_data().await
    }

    async fn prefetch(&mut self, bytes: usize) -> Result<(), SourceError> {
        self.source.prefetch(bytes).await
    }

    async fn read(&mut self, buffer: &mut [u8]) -> Result<usize, SourceError> {
        self.source.read(buffer).await
    }

    fn receives_in_place(&self) -> bool {
        self.source.receives_in_place()
    }

    async fn offer_buffer(&mut self, offset: u64, buffer: Buffer) -> bool {
        self.source.offer_buffer(offset, buffer).await
    }

    async fn receive_in_place(&mut self) -> Result<Buffer, SourceError> {
        self.source.receive_in_place().await
    }

    fn wants_md5(&self) -> bool {
        self.source.wants_md5()
    }

    fn wants_fast_etag(&self) -> bool {
        self.source.wants_fast_etag()
    }

    fn wants_crc64(&self) -> bool {
        self.source.wants_crc64()
    }

    fn data_key(&self) -> Option<&DataKey> {
        self.data_key.map(|(key, _)| key)
    }

    /// True for SSE-KMS and SSE-C, where the ETag must not be the MD5 of the plaintext. Someone
    /// without the key could use that MD5 to confirm a guess of the contents.
    fn needs_random_etag(&self) -> bool {
        self.data_key
            .is_some_and(|(_, kind)| kind != EncryptionKind::S3)
    }

    async fn finish(&mut self, digests: ComputedDigests) -> Result<BodySummary, SourceError> {
        self.source.finish(digests).await
    }
}

/// Wraps a write's authorizer, and rejects the write if the bucket's default encryption has changed
/// since the write started. Without this check, a gateway with a stale configuration could store
/// plaintext after a `PutBucketEncryption` request has succeeded.
///
/// The guard also rechecks that the SSE-KMS key is usable, and that the requester may use it.
pub struct EncryptionGuard<'a> {
    authorizer: &'a dyn Authorize,
    bucket_rule_at_start: Option<&'a Option<DefaultEncryptionRule>>,
    key_authorization: Option<(&'a KeyAuthorization, &'a Encryption)>,
    has_encryption_changed: AtomicBool,
}

impl<'a> EncryptionGuard<'a> {
    pub(super) fn new(
        authorizer: &'a dyn Authorize,
        bucket_rule_at_start: Option<&'a Option<DefaultEncryptionRule>>,
        key_authorization: Option<(&'a KeyAuthorization, &'a Encryption)>,
    ) -> Self {
        Self {
            authorizer,
            bucket_rule_at_start,
            key_authorization,
            has_encryption_changed: AtomicBool::new(false),
        }
    }

    /// Whether the last check failed because the bucket's default encryption changed or the key
    /// became unusable.
    pub(crate) fn has_encryption_changed(&self) -> bool {
        self.has_encryption_changed.load(Ordering::Relaxed)
    }
}

impl Authorize for EncryptionGuard<'_> {
    fn check(&self, config: &Config) -> Result<Bucket, AccessError> {
        self.has_encryption_changed.store(false, Ordering::Relaxed);
        let bucket = self.authorizer.check(config)?;
        let mut has_changed = self
            .bucket_rule_at_start
            .is_some_and(|bucket_rule_at_start| {
                DefaultEncryptionRule::from_settings(&config.bucket_settings(bucket.id))
                    != *bucket_rule_at_start
            });
        if let Some((key_authorization, encryption)) = self.key_authorization {
            key_authorization.reauthorize(config, encryption)?;
            has_changed |= key_authorization.is_key_unusable(config, encryption);
        }
        if has_changed {
            self.has_encryption_changed.store(true, Ordering::Relaxed);
            return Err(AccessError::Denied);
        }
        Ok(bucket)
    }

    fn bucket_name(&self) -> Option<&BucketName> {
        self.authorizer.bucket_name()
    }

    fn fair_queue_name(&self, config: &Config) -> String {
        self.authorizer.fair_queue_name(config)
    }

    fn event_origin(&self) -> EventOrigin {
        self.authorizer.event_origin()
    }

    fn writer(&self, config: &Config) -> Option<String> {
        self.authorizer.writer(config)
    }
}

#[cfg(test)]
mod tests {
    use super::super::bucket_default::DOCUMENT_NAME;
    use super::super::permission::WRITE_ACTIONS;
    use super::*;
    use crate::requester::Requester;
    use std::sync::Arc;
    use tenfour_metadata_client::api::BucketState;
    use tenfour_metadata_client::api::cluster::{BucketSettings, Identities};
    use tenfour_types::BucketId;

    struct AllowAll;

    impl Authorize for AllowAll {
        fn check(&self, _: &Config) -> Result<Bucket, AccessError> {
            let name = BucketName::new("photos").unwrap();
            Ok(Bucket {
                id: BucketId(1),
                name,
                owner: "a".into(),
                created_ms: 0,
                state: BucketState::Open,
            })
        }
    }

    #[test]
    fn write_is_rejected_if_bucket_default_changes() {
        let mut config = Config::default();
        let no_default = None;
        let sse_s3_default = Some(DefaultEncryptionRule::default());
        let guard = EncryptionGuard::new(&AllowAll, Some(&no_default), None);
        assert!(guard.check(&config).is_ok() && !guard.has_encryption_changed());
        let documents = [(
            DOCUMENT_NAME.to_owned(),
            DefaultEncryptionRule::default().to_json(),
        )]
        .into_iter()
        .collect();
        config.settings.insert(
            BucketId(1),
            Arc::new(BucketSettings {
                documents,
                ..Default::default()
            }),
        );
        assert!(guard.check(&config).is_err() && guard.has_encryption_changed());
        assert!(
            EncryptionGuard::new(&AllowAll, Some(&sse_s3_default), None)
                .check(&config)
                .is_ok()
        );
        assert!(
            EncryptionGuard::new(&AllowAll, None, None)
                .check(&config)
                .is_ok(),
            "explicit encryption must not depend on the default"
        );
    }

    #[test]
    fn write_is_rejected_if_key_is_disabled_before_commit() {
        let requester = Requester::new("alice", "secret");
        let key_authorization = KeyAuthorization {
            key_manager: Arc::default(),
            requester,
            kms_actions: WRITE_ACTIONS,
        };
        let kind = EncryptionKind::Kms;
        let data_key = vec![1];
        let key_id = "a".to_owned();
        let encryption = Encryption {
            kind,
            data_key,
            key_id,
            context: None,
            bucket_key: false,
        };
        for (key_json, is_allowed, expects_encryption_changed) in [
            ("{\"id\":\"a\"}", true, false),
            ("{\"id\":\"a\",\"state\":\"disabled\"}", false, true),
            ("{\"id\":\"a\",\"restricted\":true}", false, false),
        ] {
            let key_documents = [("key/a".to_owned(), key_json.to_owned())]
                .into_iter()
                .collect();
            let identities = Arc::new(Identities {
                documents: key_documents,
                ..Identities::default()
            });
            let config = Config {
                identities,
                ..Config::default()
            };
            let guard =
                EncryptionGuard::new(&AllowAll, None, Some((&key_authorization, &encryption)));
            assert_eq!(
                (guard.check(&config).is_ok(), guard.has_encryption_changed()),
                (is_allowed, expects_encryption_changed),
                "{key_json}"
            );
            assert!(
                guard.check(&Config::default()).is_ok() && !guard.has_encryption_changed(),
                "a successful check must clear the flag set by an earlier check"
            );
        }
    }
}
