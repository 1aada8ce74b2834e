//! Tests of key management, with an in-memory keyring.

use crate::keyring::{DEFAULT_KEY, DocumentChanges, KeyState, Keyring};
use crate::master::MasterKeys;
use crate::store::change;
use crate::*;
use async_trait::async_trait;

const OLD_MASTER: &str = "0101010101010101010101010101010101010101010101010101010101010101";
const NEW_MASTER: &str = "0202020202020202020202020202020202020202020202020202020202020202";

/// Creates key managers that share one keyring, each with the given master keys.
fn gateways<const N: usize>(masters: [&str; N]) -> [KeyManager; N] {
    let store = Arc::<MemoryStore>::default();
    let keys = |text: &str| {
        let masters = if text.is_empty() {
            MasterKeys::default()
        } else {
            MasterKeys::parse(text).unwrap()
        };
        KeyManager {
            masters,
            store: store.clone(),
            ..KeyManager::default()
        }
    };
    masters.map(keys)
}

fn kms(key_id: Option<&str>, context: Option<&str>) -> EncryptionRequest {
    EncryptionRequest::Kms {
        key_id: key_id.map(str::to_owned),
        context: context.map(str::to_owned),
        bucket_key: false,
    }
}

impl KeyManager {
    async fn generate(
        &self,
        request: &EncryptionRequest,
    ) -> Result<(DataKey, Encryption), KeyError> {
        self.generate_data_key(&Config::default(), request).await
    }

    async fn unwrap_key(&self, encryption: &Encryption) -> Result<[u8; 32], KeyError> {
        Ok(*self
            .unwrap_data_key(&Config::default(), encryption, None)
            .await?
            .bytes())
    }

    async fn ring(&self) -> Arc<Keyring> {
        Keyring::from_config(&self.store.latest().await.unwrap())
    }

    async fn set_key_state(&self, id: &str, state: KeyState, delete_at_s: Option<u64>) {
        let set = |ring: &Keyring| {
            let key = ring.find(id)?.clone();
            Ok(ring.put(&keyring::RingKey {
                state,
                delete_at_s,
                ..key
            }))
        };
        change(&*self.store, set).await.unwrap();
    }
}

#[tokio::test]
async fn first_object_creates_shared_default_key() {
    let [first_gateway, second_gateway, no_master, wrong_master] =
        gateways([OLD_MASTER, OLD_MASTER, "", NEW_MASTER]);
    assert_eq!(
        no_master
            .generate(&EncryptionRequest::S3)
            .await
            .unwrap_err(),
        KeyError::NoMasterKey
    );
    let (key, encryption) = first_gateway
        .generate(&EncryptionRequest::S3)
        .await
        .unwrap();
    assert_eq!(
        second_gateway.unwrap_key(&encryption).await.unwrap(),
        *key.bytes()
    );
    let (second, _) = second_gateway
        .generate(&EncryptionRequest::S3)
        .await
        .unwrap();
    assert_ne!(second.bytes(), key.bytes());
    assert_eq!(
        second_gateway
            .ring()
            .await
            .find(DEFAULT_KEY)
            .unwrap()
            .versions
            .len(),
        1
    );
    assert_eq!(
        no_master.unwrap_key(&encryption).await,
        Err(KeyError::NoMasterKey)
    );
    let name = first_gateway
        .masters
        .iter()
        .next()
        .unwrap()
        .name()
        .to_owned();
    assert_eq!(
        wrong_master.unwrap_key(&encryption).await,
        Err(KeyError::WrongMasterKey(name.clone()))
    );
    assert_eq!(
        wrong_master
            .generate(&EncryptionRequest::S3)
            .await
            .unwrap_err(),
        KeyError::WrongMasterKey(name)
    );
}

#[tokio::test]
async fn keys_are_named_by_id_or_arn_and_bound_to_their_context() {
    let [keys] = gateways([OLD_MASTER]);
    let missing = keys.generate(&kms(Some("orders"), None)).await.unwrap_err();
    assert_eq!(missing, KeyError::NoSuchKey("orders".to_owned()));
    change(&*keys.store, |ring| {
        ring.create(&keys.masters, "orders", "", 1)
    })
    .await
    .unwrap();
    let arn = "arn:aws:kms:us-east-1:000000000000:key/orders";
    let (key, encryption) = keys
        .generate(&kms(Some(arn), Some("{\"a\":\"b\"}")))
        .await
        .unwrap();
    assert_eq!(
        (encryption.key_id.as_str(), encryption.kind),
        ("orders", EncryptionKind::Kms)
    );
    assert_eq!(keys.unwrap_key(&encryption).await.unwrap(), *key.bytes());
    for other in [
        Encryption {
            context: None,
            ..encryption.clone()
        },
        Encryption {
            kind: EncryptionKind::S3,
            ..encryption.clone()
        },
    ] {
        assert_eq!(keys.unwrap_key(&other).await, Err(KeyError::Damaged));
    }
    assert_eq!(
        keys.generate(&kms(None, None)).await.unwrap().1.key_id,
        DEFAULT_KEY
    );
}

#[tokio::test]
async fn old_data_keys_unwrap_after_rotation() {
    let [keys] = gateways([OLD_MASTER]);
    let (key, before) = keys.generate(&EncryptionRequest::S3).await.unwrap();
    change(&*keys.store, |ring| {
        ring.rotate(&keys.masters, DEFAULT_KEY, 2)
    })
    .await
    .unwrap();
    let (_, after) = keys.generate(&EncryptionRequest::S3).await.unwrap();
    assert_ne!(
        before.data_key[1..5],
        after.data_key[1..5],
        "the newest version should wrap"
    );
    assert_eq!(keys.unwrap_key(&before).await.unwrap(), *key.bytes());
}

#[tokio::test]
async fn disabled_pending_and_deleted_keys_are_rejected() {
    let [keys] = gateways([OLD_MASTER]);
    let (key, encryption) = keys.generate(&EncryptionRequest::S3).await.unwrap();
    let disabled = KeyError::Disabled(DEFAULT_KEY.to_owned());
    for (state, delete_at_s) in [
        (KeyState::Disabled, None),
        (KeyState::PendingDeletion, Some(now_s() + 60)),
    ] {
        keys.set_key_state(DEFAULT_KEY, state, delete_at_s).await;
        keys.remove_overdue().await;
        assert_eq!(keys.unwrap_key(&encryption).await, Err(disabled.clone()));
        assert_eq!(
            keys.generate(&EncryptionRequest::S3).await.unwrap_err(),
            disabled
        );
        assert_eq!(
            keys.check(&Config::default(), &encryption).await,
            Err(disabled.clone())
        );
    }
    keys.set_key_state(DEFAULT_KEY, KeyState::Enabled, None)
        .await;
    assert_eq!(keys.unwrap_key(&encryption).await.unwrap(), *key.bytes());
    keys.set_key_state(DEFAULT_KEY, KeyState::PendingDeletion, Some(now_s()))
        .await;
    keys.remove_overdue().await;
    let no_such_key = KeyError::NoSuchKey(DEFAULT_KEY.to_owned());
    assert_eq!(keys.unwrap_key(&encryption).await, Err(no_such_key.clone()));
    assert_eq!(
        keys.check(&Config::default(), &encryption).await,
        Err(no_such_key.clone())
    );
    keys.generate(&EncryptionRequest::S3).await.unwrap();
    assert_eq!(
        keys.unwrap_key(&encryption).await,
        Err(no_such_key),
        "a recreated key must not unwrap old data keys"
    );
}

/// A view of the keyring with a stale cache and a fixed or unknown cluster time.
struct StaleStore {
    inner: Arc<dyn KeyringStore>,
    cached: Arc<Config>,
    time_s: Option<u64>,
}

#[async_trait]
impl KeyringStore for StaleStore {
    fn cached(&self) -> Arc<Config> {
        self.cached.clone()
    }

    async fn latest(&self) -> Result<Arc<Config>, KeyError> {
        self.inner.latest().await
    }

    async fn time_s(&self) -> Result<Option<u64>, KeyError> {
        Ok(self.time_s)
    }

    async fn change(&self, revision: u64, documents: DocumentChanges) -> Result<bool, KeyError> {
        self.inner.change(revision, documents).await
    }
}

#[tokio::test]
async fn key_deletion_uses_only_cluster_time() {
    let [keys] = gateways([OLD_MASTER]);
    keys.generate(&EncryptionRequest::S3).await.unwrap();
    keys.set_key_state(DEFAULT_KEY, KeyState::PendingDeletion, Some(1000))
        .await;
    for (time_s, survives) in [(None, true), (Some(999), true), (Some(1000), false)] {
        let store = Arc::new(StaleStore {
            inner: keys.store.clone(),
            cached: keys.store.cached(),
            time_s,
        });
        KeyManager {
            store,
            ..KeyManager::default()
        }
        .remove_overdue()
        .await;
        assert_eq!(
            keys.ring().await.find(DEFAULT_KEY).is_ok(),
            survives,
            "{time_s:?}"
        );
    }
}

#[tokio::test]
async fn key_material_newer_than_cache_is_fetched() {
    let [keys] = gateways([OLD_MASTER]);
    keys.generate(&EncryptionRequest::S3).await.unwrap();
    let cached = keys.store.cached();
    change(&*keys.store, |ring| {
        ring.rotate(&keys.masters, DEFAULT_KEY, 2)
    })
    .await
    .unwrap();
    let (key, encryption) = keys.generate(&EncryptionRequest::S3).await.unwrap();
    let store = Arc::new(StaleStore {
        inner: keys.store.clone(),
        cached,
        time_s: None,
    });
    let stale_manager = KeyManager {
        masters: keys.masters.clone(),
        store,
        ..KeyManager::default()
    };
    assert_eq!(
        stale_manager.unwrap_key(&encryption).await.unwrap(),
        *key.bytes()
    );

    let store = Arc::new(StaleStore {
        inner: keys.store.clone(),
        cached: Arc::default(),
        time_s: None,
    });
    let empty_cache_manager = KeyManager {
        store,
        ..KeyManager::default()
    };
    let config = Config::default();
    let unknown = KeyError::NoSuchKey(DEFAULT_KEY.to_owned());
    assert_eq!(
        empty_cache_manager.check_cached(&config, &encryption),
        Err(unknown)
    );
    assert_eq!(
        empty_cache_manager.check(&config, &encryption).await,
        Ok(()),
        "the check should not need a master key"
    );
}

#[tokio::test]
async fn master_key_rotates_during_rolling_restart() {
    let both = format!("{OLD_MASTER}\n{NEW_MASTER}");
    let [old, with_both_masters, new] = gateways([OLD_MASTER, &both, NEW_MASTER]);
    let (_, first) = old.generate(&EncryptionRequest::S3).await.unwrap();
    // A gateway that has both master keys still seals with the old one, which all gateways have.
    change(&*with_both_masters.store, |ring| {
        ring.create(&with_both_masters.masters, "b", "", 2)
    })
    .await
    .unwrap();
    let (_, second) = old.generate(&kms(Some("b"), None)).await.unwrap();
    let new_master = with_both_masters.masters.iter().next_back().unwrap();
    let reseal = |ring: &Keyring| ring.reseal(&with_both_masters.masters, new_master);
    change(&*with_both_masters.store, reseal).await.unwrap();
    for encryption in [&first, &second] {
        assert_eq!(
            new.unwrap_key(encryption).await.unwrap(),
            with_both_masters.unwrap_key(encryption).await.unwrap()
        );
        assert!(matches!(
            old.unwrap_key(encryption).await,
            Err(KeyError::WrongMasterKey(_))
        ));
    }
    assert!(
        with_both_masters
            .ring()
            .await
            .reseal(&with_both_masters.masters, new_master)
            .unwrap()
            .is_empty(),
        "a second reseal should change nothing"
    );
    assert!(
        old.ring()
            .await
            .reseal(&old.masters, old.masters.iter().next().unwrap())
            .is_err()
    );
}

#[tokio::test]
async fn customer_key_needs_no_master_key() {
    let keys = KeyManager::default();
    let customer = CustomerKey(DataKey::new([5; 32]));
    let (key, encryption) = keys
        .generate(&EncryptionRequest::Customer(customer.clone()))
        .await
        .unwrap();
    let open = async |customer: Option<&CustomerKey>| {
        keys.unwrap_data_key(&Config::default(), &encryption, customer)
            .await
            .map(|key| *key.bytes())
    };
    assert_eq!(open(Some(&customer)).await.unwrap(), *key.bytes());
    assert_eq!(open(None).await, Err(KeyError::CustomerKeyNeeded));
    let other = CustomerKey(DataKey::new([6; 32]));
    assert_eq!(open(Some(&other)).await, Err(KeyError::WrongCustomerKey));
}

#[tokio::test]
async fn unparsable_key_documents_are_preserved() {
    let [keys] = gateways([OLD_MASTER]);
    let newer = (
        "key/default".to_owned(),
        Some("[\"of a newer version\"]".to_owned()),
    );
    assert!(keys.store.change(0, vec![newer]).await.unwrap());
    assert!(matches!(
        keys.generate(&EncryptionRequest::S3).await,
        Err(KeyError::Unavailable(_))
    ));
    let master = keys.masters.iter().next().unwrap();
    assert!(keys.ring().await.reseal(&keys.masters, master).is_err());
    assert!(
        keys.ring()
            .await
            .create(&keys.masters, DEFAULT_KEY, "", 1)
            .is_err()
    );
}

#[test]
fn key_id_is_extracted_from_arn_or_alias() {
    for (key_name, id) in [
        ("orders", "orders"),
        ("alias/orders", "orders"),
        ("arn:aws:kms:us-east-1:000000000000:key/orders", "orders"),
        ("arn:aws:kms:us-east-1:000000000000:alias/orders", "orders"),
        ("arn:aws:kms:orders", "orders"),
    ] {
        assert_eq!(key_id_from_name(key_name), id);
    }
}
