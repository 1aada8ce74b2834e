//! What stands around a write that is encrypted, or might have to be.

use super::by_default::Rule;
use super::permission::KeyUse;
use crate::transfer::{AccessError, Asker, Authorise, Digested, Source, SourceError, Summary};
use std::sync::atomic::{AtomicBool, Ordering};
use tenfour_encryption::DataKey;
use tenfour_metadata_client::api::{Bucket, Config};
use tenfour_types::{BucketName, Encryption, EncryptionKind};

/// The bytes of a write, and the key that they are encrypted with.
pub struct Sealed<'a> {
    pub(super) source: &'a mut dyn Source,
    pub(super) with: Option<(&'a DataKey, EncryptionKind)>,
}

#[async_trait::async_trait]
impl Source for Sealed<'_> {
    fn size(&self) -> u64 {
        self.source.size()
    }

    fn is_size_exact(&self) -> bool {
        self.source.is_size_exact()
    }

    async fn ready(&mut self) -> Result<(), SourceError> {
        self.source.ready().await
    }

    async fn read(&mut self, into: &mut [u8]) -> Result<usize, SourceError> {
        self.source.read(into).await
    }

    fn wants_md5(&self) -> bool {
        self.source.wants_md5()
    }

    fn wants_crc64(&self) -> bool {
        self.source.wants_crc64()
    }

    fn data_key(&self) -> Option<&DataKey> {
        self.with.map(|(key, _)| key)
    }

    /// With its MD5 one could see whether an object is what one guesses, without its key.
    fn hides_md5(&self) -> bool {
        self.with.is_some_and(|(_, kind)| kind != EncryptionKind::S3)
    }

    async fn finish(&mut self, digested: Digested) -> Result<Summary, SourceError> {
        self.source.finish(digested).await
    }
}

/// Who may write, as long as the bucket's default is the one that was followed: a gateway that had not heard of a new one would else store
/// plain text after the change was acknowledged. So would one that had not heard that the key is refused, or not for who writes.
pub struct Unchanged<'a> {
    who: &'a dyn Authorise,
    followed: Option<&'a Option<Rule>>,
    key: Option<(&'a KeyUse, &'a Encryption)>,
    has_changed: AtomicBool,
}

impl<'a> Unchanged<'a> {
    pub(super) fn new(
        who: &'a dyn Authorise,
        followed: Option<&'a Option<Rule>>,
        key: Option<(&'a KeyUse, &'a Encryption)>,
    ) -> Self {
        Self { who, followed, key, has_changed: AtomicBool::new(false) }
    }

    /// Whether it was refused for that when it was decided last.
    pub fn has_changed(&self) -> bool {
        self.has_changed.load(Ordering::Relaxed)
    }
}

impl Authorise for Unchanged<'_> {
    fn check(&self, config: &Config) -> Result<Bucket, AccessError> {
        self.has_changed.store(false, Ordering::Relaxed);
        let bucket = self.who.check(config)?;
        let mut has_changed =
            self.followed.is_some_and(|followed| Rule::of(&config.settings_of(bucket.id)) != *followed);
        if let Some((used, encryption)) = self.key {
            used.check(config, encryption)?;
            has_changed |= used.is_over(config, encryption);
        }
        if has_changed {
            self.has_changed.store(true, Ordering::Relaxed);
            return Err(AccessError::Denied);
        }
        Ok(bucket)
    }

    fn bucket_name(&self) -> Option<&BucketName> {
        self.who.bucket_name()
    }

    fn asker(&self) -> Asker {
        self.who.asker()
    }

    fn writer(&self, config: &Config) -> Option<String> {
        self.who.writer(config)
    }
}

#[cfg(test)]
mod tests {
    use super::super::by_default::DOCUMENT;
    use super::super::permission::TO_STORE;
    use super::*;
    use crate::requester::Requester;
    use std::sync::Arc;
    use tenfour_metadata_client::api::BucketState;
    use tenfour_metadata_client::api::cluster::{BucketSettings, Identities};
    use tenfour_types::BucketId;

    struct Anybody;

    impl Authorise for Anybody {
        fn check(&self, _: &Config) -> Result<Bucket, AccessError> {
            let name = BucketName::new("photos").unwrap();
            Ok(Bucket { id: BucketId(1), name, owner: "a".into(), created_ms: 0, state: BucketState::Open })
        }
    }

    #[test]
    fn a_write_that_followed_an_old_default_is_refused() {
        let mut config = Config::default();
        let (none, s3) = (None, Some(Rule::default()));
        let who = Unchanged::new(&Anybody, Some(&none), None);
        assert!(who.check(&config).is_ok() && !who.has_changed());
        let documents = [(DOCUMENT.to_owned(), Rule::default().to_text())].into_iter().collect();
        config.settings.insert(BucketId(1), Arc::new(BucketSettings { documents, ..Default::default() }));
        assert!(who.check(&config).is_err() && who.has_changed());
        assert!(Unchanged::new(&Anybody, Some(&s3), None).check(&config).is_ok());
        assert!(Unchanged::new(&Anybody, None, None).check(&config).is_ok(), "the request said it itself");
    }

    #[test]
    fn a_write_whose_key_is_refused_meanwhile_is_not_done() {
        let who = Requester::new("alice", "secret");
        let used = KeyUse { keys: Arc::default(), who, actions: TO_STORE };
        let (kind, data_key, key_id) = (EncryptionKind::Kms, vec![1], "a".to_owned());
        let encryption = Encryption { kind, data_key, key_id, context: None, bucket_key: false };
        for (key, is_done, has_changed) in [
            ("{\"id\":\"a\"}", true, false),
            ("{\"id\":\"a\",\"state\":\"disabled\"}", false, true),
            ("{\"id\":\"a\",\"restricted\":true}", false, false),
        ] {
            let documents = [("key/a".to_owned(), key.to_owned())].into_iter().collect();
            let identities = Arc::new(Identities { documents, ..Identities::default() });
            let config = Config { identities, ..Config::default() };
            let who = Unchanged::new(&Anybody, None, Some((&used, &encryption)));
            assert_eq!((who.check(&config).is_ok(), who.has_changed()), (is_done, has_changed), "{key}");
            assert!(
                who.check(&Config::default()).is_ok() && !who.has_changed(),
                "what is decided last counts"
            );
        }
    }
}
