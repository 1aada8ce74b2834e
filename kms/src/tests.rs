//! Tests of key management, with an in-memory keyring.

use crate::keyring::{DEFAULT_KEY_ID, DocumentChanges, KeyState, Keyring};
use crate::master::MasterKeys;
use crate::store::update_keyring;
use crate::*;
use async_trait::async_trait;

const OLD_MASTER_KEY_HEX: &str = "0101010101010101010101010101010101010101010101010101010101010101";
const NEW_MASTER_KEY_HEX: &str = "0202020202020202020202020202020202020202020202020202020202020202";

/// Creates one key manager for each string in `master_key_texts`. A string lists that manager's
/// master keys, and may be empty. The managers share one keyring, like the gateways of one cluster.
fn managers_sharing_keyring<const N: usize>(master_key_texts: [&str; N]) -> [KeyManager; N] {
    let store = Arc::<MemoryKeyringStore>::default();
    let new_manager = |master_key_text: &str| {
        let master_keys = if master_key_text.is_empty() {
            MasterKeys::default()
        } else {
            MasterKeys::parse(master_key_text).unwrap()
        };
        KeyManager {
            master_keys,
            store: store.clone(),
            ..KeyManager::default()
        }
    };
    master_key_texts.map(new_manager)
}

fn sse_kms_request(key_id: Option<&str>, encryption_context: Option<&str>) -> EncryptionRequest {
    EncryptionRequest::SseKms {
        key_id: key_id.map(str::to_owned),
        encryption_context: encryption_context.map(str::to_owned),
        is_bucket_key_enabled: false,
    }
}

impl KeyManager {
    async fn generate_with_default_config(
        &self,
        request: &EncryptionRequest,
    ) -> Result<(DataKey, Encryption), KeyError> {
        self.generate_data_key(&Config::default(), request).await
    }

    async fn unwrap_with_default_config(
        &self,
        encryption: &Encryption,
    ) -> Result<[u8; 32], KeyError> {
        Ok(*self
            .unwrap_data_key(&Config::default(), encryption, None)
            .await?
            .bytes())
    }

    async fn latest_keyring(&self) -> Arc<Keyring> {
        Keyring::from_config(&self.store.latest_config().await.unwrap())
    }

    async fn set_key_state(&self, key_id: &str, state: KeyState, delete_at_s: Option<u64>) {
        let set_state = |keyring: &Keyring| {
            let key = keyring.find(key_id)?.clone();
            Ok(keyring.changes_to_store_key(&keyring::KeyringKey {
                state,
                delete_at_s,
                ..key
            }))
        };
        update_keyring(&*self.store, set_state).await.unwrap();
    }
}

#[tokio::test]
async fn first_encryption_creates_default_key_shared_by_all_gateways() {
    let [
        first_gateway,
        second_gateway,
        keyless_gateway,
        wrong_key_gateway,
    ] = managers_sharing_keyring([
        OLD_MASTER_KEY_HEX,
        OLD_MASTER_KEY_HEX,
        "",
        NEW_MASTER_KEY_HEX,
    ]);
    assert_eq!(
        keyless_gateway
            .generate_with_default_config(&EncryptionRequest::S3)
            .await
            .unwrap_err(),
        KeyError::NoMasterKey
    );
    let (data_key, encryption) = first_gateway
        .generate_with_default_config(&EncryptionRequest::S3)
        .await
        .unwrap();
    assert_eq!(
        second_gateway
            .unwrap_with_default_config(&encryption)
            .await
            .unwrap(),
        *data_key.bytes()
    );
    let (second_data_key, _) = second_gateway
        .generate_with_default_config(&EncryptionRequest::S3)
        .await
        .unwrap();
    assert_ne!(second_data_key.bytes(), data_key.bytes());
    assert_eq!(
        second_gateway
            .latest_keyring()
            .await
            .find(DEFAULT_KEY_ID)
            .unwrap()
            .versions
            .len(),
        1
    );
    assert_eq!(
        keyless_gateway
            .unwrap_with_default_config(&encryption)
            .await,
        Err(KeyError::NoMasterKey)
    );
    let master_key_name = first_gateway
        .master_keys
        .iter()
        .next()
        .unwrap()
        .name()
        .to_owned();
    assert_eq!(
        wrong_key_gateway
            .unwrap_with_default_config(&encryption)
            .await,
        Err(KeyError::WrongMasterKey(master_key_name.clone()))
    );
    assert_eq!(
        wrong_key_gateway
            .generate_with_default_config(&EncryptionRequest::S3)
            .await
            .unwrap_err(),
        KeyError::WrongMasterKey(master_key_name)
    );
}

#[tokio::test]
async fn keys_are_named_by_id_or_arn_and_bound_to_their_context() {
    let [key_manager] = managers_sharing_keyring([OLD_MASTER_KEY_HEX]);
    let error = key_manager
        .generate_with_default_config(&sse_kms_request(Some("orders"), None))
        .await
        .unwrap_err();
    assert_eq!(error, KeyError::NoSuchKey("orders".to_owned()));
    update_keyring(&*key_manager.store, |keyring| {
        keyring.changes_to_create_key(&key_manager.master_keys, "orders", "", 1)
    })
    .await
    .unwrap();
    let arn = "arn:aws:kms:us-east-1:000000000000:key/orders";
    let (data_key, encryption) = key_manager
        .generate_with_default_config(&sse_kms_request(Some(arn), Some("{\"a\":\"b\"}")))
        .await
        .unwrap();
    assert_eq!(
        (encryption.key_id.as_str(), encryption.kind),
        ("orders", EncryptionKind::Kms)
    );
    assert_eq!(
        key_manager
            .unwrap_with_default_config(&encryption)
            .await
            .unwrap(),
        *data_key.bytes()
    );
    for altered_encryption in [
        Encryption {
            context: None,
            ..encryption.clone()
        },
        Encryption {
            kind: EncryptionKind::S3,
            ..encryption.clone()
        },
    ] {
        assert_eq!(
            key_manager
                .unwrap_with_default_config(&altered_encryption)
                .await,
            Err(KeyError::Damaged)
        );
    }
    assert_eq!(
        key_manager
            .generate_with_default_config(&sse_kms_request(None, None))
            .await
            .unwrap()
            .1
            .key_id,
        DEFAULT_KEY_ID
    );
}

#[tokio::test]
async fn old_data_keys_unwrap_after_rotation() {
    let [key_manager] = managers_sharing_keyring([OLD_MASTER_KEY_HEX]);
    let (data_key, old_encryption) = key_manager
        .generate_with_default_config(&EncryptionRequest::S3)
        .await
        .unwrap();
    update_keyring(&*key_manager.store, |keyring| {
        keyring.changes_to_rotate_key(&key_manager.master_keys, DEFAULT_KEY_ID, 2)
    })
    .await
    .unwrap();
    let (_, new_encryption) = key_manager
        .generate_with_default_config(&EncryptionRequest::S3)
        .await
        .unwrap();
    assert_ne!(
        old_encryption.data_key[1..5],
        new_encryption.data_key[1..5],
        "new data keys should be wrapped with the newest key version"
    );
    assert_eq!(
        key_manager
            .unwrap_with_default_config(&old_encryption)
            .await
            .unwrap(),
        *data_key.bytes()
    );
}

#[tokio::test]
async fn keys_that_are_disabled_pending_deletion_or_deleted_are_rejected() {
    let [key_manager] = managers_sharing_keyring([OLD_MASTER_KEY_HEX]);
    let (data_key, encryption) = key_manager
        .generate_with_default_config(&EncryptionRequest::S3)
        .await
        .unwrap();
    let disabled_error = KeyError::Disabled(DEFAULT_KEY_ID.to_owned());
    for (state, delete_at_s) in [
        (KeyState::Disabled, None),
        (KeyState::PendingDeletion, Some(now_s() + 60)),
    ] {
        key_manager
            .set_key_state(DEFAULT_KEY_ID, state, delete_at_s)
            .await;
        key_manager.remove_overdue_keys().await;
        assert_eq!(
            key_manager.unwrap_with_default_config(&encryption).await,
            Err(disabled_error.clone())
        );
        assert_eq!(
            key_manager
                .generate_with_default_config(&EncryptionRequest::S3)
                .await
                .unwrap_err(),
            disabled_error
        );
        assert_eq!(
            key_manager
                .check_key_usable(&Config::default(), &encryption)
                .await,
            Err(disabled_error.clone())
        );
    }
    key_manager
        .set_key_state(DEFAULT_KEY_ID, KeyState::Enabled, None)
        .await;
    assert_eq!(
        key_manager
            .unwrap_with_default_config(&encryption)
            .await
            .unwrap(),
        *data_key.bytes()
    );
    key_manager
        .set_key_state(DEFAULT_KEY_ID, KeyState::PendingDeletion, Some(now_s()))
        .await;
    key_manager.remove_overdue_keys().await;
    let no_such_key_error = KeyError::NoSuchKey(DEFAULT_KEY_ID.to_owned());
    assert_eq!(
        key_manager.unwrap_with_default_config(&encryption).await,
        Err(no_such_key_error.clone())
    );
    assert_eq!(
        key_manager
            .check_key_usable(&Config::default(), &encryption)
            .await,
        Err(no_such_key_error.clone())
    );
    key_manager
        .generate_with_default_config(&EncryptionRequest::S3)
        .await
        .unwrap();
    assert_eq!(
        key_manager.unwrap_with_default_config(&encryption).await,
        Err(no_such_key_error),
        "a recreated key must not unwrap old data keys"
    );
}

/// A store that delegates to `inner`, except that its cached configuration and its cluster time are
/// fixed.
struct StaleStore {
    inner: Arc<dyn KeyringStore>,
    stale_config: Arc<Config>,
    cluster_time_s: Option<u64>,
}

#[async_trait]
impl KeyringStore for StaleStore {
    fn cached_config(&self) -> Arc<Config> {
        self.stale_config.clone()
    }

    async fn latest_config(&self) -> Result<Arc<Config>, KeyError> {
        self.inner.latest_config().await
    }

    async fn cluster_time_s(&self) -> Result<Option<u64>, KeyError> {
        Ok(self.cluster_time_s)
    }

    async fn commit_changes(
        &self,
        expected_revision: u64,
        changes: DocumentChanges,
    ) -> Result<bool, KeyError> {
        self.inner.commit_changes(expected_revision, changes).await
    }
}

#[tokio::test]
async fn key_deletion_uses_only_cluster_time() {
    let [key_manager] = managers_sharing_keyring([OLD_MASTER_KEY_HEX]);
    key_manager
        .generate_with_default_config(&EncryptionRequest::S3)
        .await
        .unwrap();
    key_manager
        .set_key_state(DEFAULT_KEY_ID, KeyState::PendingDeletion, Some(1000))
        .await;
    for (cluster_time_s, should_key_remain) in
        [(None, true), (Some(999), true), (Some(1000), false)]
    {
        let store = Arc::new(StaleStore {
            inner: key_manager.store.clone(),
            stale_config: key_manager.store.cached_config(),
            cluster_time_s,
        });
        KeyManager {
            store,
            ..KeyManager::default()
        }
        .remove_overdue_keys()
        .await;
        assert_eq!(
            key_manager
                .latest_keyring()
                .await
                .find(DEFAULT_KEY_ID)
                .is_ok(),
            should_key_remain,
            "{cluster_time_s:?}"
        );
    }
}

#[tokio::test]
async fn key_material_newer_than_cache_is_fetched() {
    let [key_manager] = managers_sharing_keyring([OLD_MASTER_KEY_HEX]);
    key_manager
        .generate_with_default_config(&EncryptionRequest::S3)
        .await
        .unwrap();
    let stale_config = key_manager.store.cached_config();
    update_keyring(&*key_manager.store, |keyring| {
        keyring.changes_to_rotate_key(&key_manager.master_keys, DEFAULT_KEY_ID, 2)
    })
    .await
    .unwrap();
    let (data_key, encryption) = key_manager
        .generate_with_default_config(&EncryptionRequest::S3)
        .await
        .unwrap();
    let store = Arc::new(StaleStore {
        inner: key_manager.store.clone(),
        stale_config,
        cluster_time_s: None,
    });
    let stale_manager = KeyManager {
        master_keys: key_manager.master_keys.clone(),
        store,
        ..KeyManager::default()
    };
    assert_eq!(
        stale_manager
            .unwrap_with_default_config(&encryption)
            .await
            .unwrap(),
        *data_key.bytes()
    );

    let store = Arc::new(StaleStore {
        inner: key_manager.store.clone(),
        stale_config: Arc::default(),
        cluster_time_s: None,
    });
    let empty_cache_manager = KeyManager {
        store,
        ..KeyManager::default()
    };
    let config = Config::default();
    let no_such_key_error = KeyError::NoSuchKey(DEFAULT_KEY_ID.to_owned());
    assert_eq!(
        empty_cache_manager.check_key_usable_cached(&config, &encryption),
        Err(no_such_key_error)
    );
    assert_eq!(
        empty_cache_manager
            .check_key_usable(&config, &encryption)
            .await,
        Ok(()),
        "the check should not need a master key"
    );
}

#[tokio::test]
async fn master_key_can_be_rotated_with_rolling_restart() {
    let both_master_keys = format!("{OLD_MASTER_KEY_HEX}\n{NEW_MASTER_KEY_HEX}");
    let [old_gateway, dual_key_gateway, new_gateway] =
        managers_sharing_keyring([OLD_MASTER_KEY_HEX, &both_master_keys, NEW_MASTER_KEY_HEX]);
    let (_, first_encryption) = old_gateway
        .generate_with_default_config(&EncryptionRequest::S3)
        .await
        .unwrap();
    // A gateway that has both master keys still seals (encrypts) new key material with the old
    // master key, because all gateways have that one.
    update_keyring(&*dual_key_gateway.store, |keyring| {
        keyring.changes_to_create_key(&dual_key_gateway.master_keys, "b", "", 2)
    })
    .await
    .unwrap();
    let (_, second_encryption) = old_gateway
        .generate_with_default_config(&sse_kms_request(Some("b"), None))
        .await
        .unwrap();
    let new_master_key = dual_key_gateway.master_keys.iter().next_back().unwrap();
    let reseal = |keyring: &Keyring| {
        keyring.changes_to_reseal(&dual_key_gateway.master_keys, new_master_key)
    };
    update_keyring(&*dual_key_gateway.store, reseal)
        .await
        .unwrap();
    for encryption in [&first_encryption, &second_encryption] {
        assert_eq!(
            new_gateway
                .unwrap_with_default_config(encryption)
                .await
                .unwrap(),
            dual_key_gateway
                .unwrap_with_default_config(encryption)
                .await
                .unwrap()
        );
        assert!(matches!(
            old_gateway.unwrap_with_default_config(encryption).await,
            Err(KeyError::WrongMasterKey(_))
        ));
    }
    assert!(
        dual_key_gateway
            .latest_keyring()
            .await
            .changes_to_reseal(&dual_key_gateway.master_keys, new_master_key)
            .unwrap()
            .is_empty(),
        "a second reseal should change nothing"
    );
    assert!(
        old_gateway
            .latest_keyring()
            .await
            .changes_to_reseal(
                &old_gateway.master_keys,
                old_gateway.master_keys.iter().next().unwrap()
            )
            .is_err()
    );
}

#[tokio::test]
async fn customer_key_needs_no_master_key() {
    let key_manager = KeyManager::default();
    let customer_key = CustomerKey(DataKey::new([5; 32]));
    let (data_key, encryption) = key_manager
        .generate_with_default_config(&EncryptionRequest::SseC(customer_key.clone()))
        .await
        .unwrap();
    let unwrap_with = async |customer_key: Option<&CustomerKey>| {
        key_manager
            .unwrap_data_key(&Config::default(), &encryption, customer_key)
            .await
            .map(|data_key| *data_key.bytes())
    };
    assert_eq!(
        unwrap_with(Some(&customer_key)).await.unwrap(),
        *data_key.bytes()
    );
    assert_eq!(unwrap_with(None).await, Err(KeyError::CustomerKeyNeeded));
    let wrong_key = CustomerKey(DataKey::new([6; 32]));
    assert_eq!(
        unwrap_with(Some(&wrong_key)).await,
        Err(KeyError::WrongCustomerKey)
    );
}

#[tokio::test]
async fn unparsable_key_documents_are_preserved() {
    let [key_manager] = managers_sharing_keyring([OLD_MASTER_KEY_HEX]);
    let newer_format_document = (
        "key/default".to_owned(),
        Some("[\"of a newer version\"]".to_owned()),
    );
    assert!(
        key_manager
            .store
            .commit_changes(0, vec![newer_format_document])
            .await
            .unwrap()
    );
    assert!(matches!(
        key_manager
            .generate_with_default_config(&EncryptionRequest::S3)
            .await,
        Err(KeyError::Unavailable(_))
    ));
    let master_key = key_manager.master_keys.iter().next().unwrap();
    assert!(
        key_manager
            .latest_keyring()
            .await
            .changes_to_reseal(&key_manager.master_keys, master_key)
            .is_err()
    );
    assert!(
        key_manager
            .latest_keyring()
            .await
            .changes_to_create_key(&key_manager.master_keys, DEFAULT_KEY_ID, "", 1)
            .is_err()
    );
}

#[test]
fn key_id_is_extracted_from_arn_or_alias() {
    for (key_name, expected_id) in [
        ("orders", "orders"),
        ("alias/orders", "orders"),
        ("arn:aws:kms:us-east-1:000000000000:key/orders", "orders"),
        ("arn:aws:kms:us-east-1:000000000000:alias/orders", "orders"),
        ("arn:aws:kms:orders", "orders"),
    ] {
        assert_eq!(key_id_from_name(key_name), expected_id);
    }
}
