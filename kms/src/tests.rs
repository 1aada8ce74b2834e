//! What keys promise, over a keyring in memory.

use crate::home::change;
use crate::keyring::{DEFAULT_KEY, Documents, KeyState, Keyring};
use crate::master::MasterKeys;
use crate::*;
use async_trait::async_trait;

const OLD: &str = "0101010101010101010101010101010101010101010101010101010101010101";
const NEW: &str = "0202020202020202020202020202020202020202020202020202020202020202";

/// Gateways with these master keys, over one keyring.
fn gateways<const N: usize>(masters: [&str; N]) -> [Keys; N] {
    let home = Arc::<Transient>::default();
    let keys = |text: &str| {
        let masters = if text.is_empty() { MasterKeys::default() } else { MasterKeys::parse(text).unwrap() };
        Keys { masters, home: home.clone(), ..Keys::default() }
    };
    masters.map(keys)
}

fn kms(key_id: Option<&str>, context: Option<&str>) -> Asked {
    Asked::Kms { key_id: key_id.map(str::to_owned), context: context.map(str::to_owned), bucket_key: false }
}

impl Keys {
    async fn made(&self, asked: &Asked) -> Result<(DataKey, Encryption), KeyError> {
        self.make(&Config::default(), asked).await
    }

    async fn opened(&self, encryption: &Encryption) -> Result<[u8; 32], KeyError> {
        Ok(*self.open(&Config::default(), encryption, None).await?.bytes())
    }

    async fn ring(&self) -> Arc<Keyring> {
        Keyring::of(&self.home.newest().await.unwrap())
    }

    async fn set(&self, id: &str, state: KeyState, delete_at_s: Option<u64>) {
        let set = |ring: &Keyring| {
            let key = ring.find(id)?.clone();
            Ok(ring.put(&keyring::RingKey { state, delete_at_s, ..key }))
        };
        change(&*self.home, set).await.unwrap();
    }
}

#[tokio::test]
async fn the_first_object_makes_the_default_key_for_all_gateways() {
    let [one, other, without, wrong] = gateways([OLD, OLD, "", NEW]);
    assert_eq!(without.made(&Asked::S3).await.unwrap_err(), KeyError::NoMasterKey);
    let (key, encryption) = one.made(&Asked::S3).await.unwrap();
    assert_eq!(other.opened(&encryption).await.unwrap(), *key.bytes());
    let (second, _) = other.made(&Asked::S3).await.unwrap();
    assert_ne!(second.bytes(), key.bytes());
    assert_eq!(other.ring().await.find(DEFAULT_KEY).unwrap().versions.len(), 1);
    assert_eq!(without.opened(&encryption).await, Err(KeyError::NoMasterKey));
    let name = one.masters.iter().next().unwrap().name().to_owned();
    assert_eq!(wrong.opened(&encryption).await, Err(KeyError::WrongMasterKey(name.clone())));
    assert_eq!(wrong.made(&Asked::S3).await.unwrap_err(), KeyError::WrongMasterKey(name));
}

#[tokio::test]
async fn keys_are_named_by_id_or_arn_and_bound_to_their_context() {
    let [keys] = gateways([OLD]);
    let missing = keys.made(&kms(Some("orders"), None)).await.unwrap_err();
    assert_eq!(missing, KeyError::NoSuchKey("orders".to_owned()));
    change(&*keys.home, |ring| ring.create(&keys.masters, "orders", "", 1)).await.unwrap();
    let arn = "arn:aws:kms:us-east-1:000000000000:key/orders";
    let (key, encryption) = keys.made(&kms(Some(arn), Some("{\"a\":\"b\"}"))).await.unwrap();
    assert_eq!((encryption.key_id.as_str(), encryption.kind), ("orders", EncryptionKind::Kms));
    assert_eq!(keys.opened(&encryption).await.unwrap(), *key.bytes());
    for other in [
        Encryption { context: None, ..encryption.clone() },
        Encryption { kind: EncryptionKind::S3, ..encryption.clone() },
    ] {
        assert_eq!(keys.opened(&other).await, Err(KeyError::Damaged));
    }
    assert_eq!(keys.made(&kms(None, None)).await.unwrap().1.key_id, DEFAULT_KEY);
}

#[tokio::test]
async fn what_older_key_material_wrapped_opens_after_a_rotation() {
    let [keys] = gateways([OLD]);
    let (key, before) = keys.made(&Asked::S3).await.unwrap();
    change(&*keys.home, |ring| ring.rotate(&keys.masters, DEFAULT_KEY, 2)).await.unwrap();
    let (_, after) = keys.made(&Asked::S3).await.unwrap();
    assert_ne!(before.data_key[1..5], after.data_key[1..5], "the newest wraps");
    assert_eq!(keys.opened(&before).await.unwrap(), *key.bytes());
}

#[tokio::test]
async fn a_key_that_is_disabled_or_about_to_go_is_refused_and_one_that_is_gone_stays_gone() {
    let [keys] = gateways([OLD]);
    let (key, encryption) = keys.made(&Asked::S3).await.unwrap();
    let disabled = KeyError::Disabled(DEFAULT_KEY.to_owned());
    for (state, at) in [(KeyState::Disabled, None), (KeyState::PendingDeletion, Some(now_s() + 60))] {
        keys.set(DEFAULT_KEY, state, at).await;
        keys.remove_overdue().await;
        assert_eq!(keys.opened(&encryption).await, Err(disabled.clone()));
        assert_eq!(keys.made(&Asked::S3).await.unwrap_err(), disabled);
        assert_eq!(keys.check(&Config::default(), &encryption).await, Err(disabled.clone()));
    }
    keys.set(DEFAULT_KEY, KeyState::Enabled, None).await;
    assert_eq!(keys.opened(&encryption).await.unwrap(), *key.bytes());
    keys.set(DEFAULT_KEY, KeyState::PendingDeletion, Some(now_s())).await;
    keys.remove_overdue().await;
    let gone = KeyError::NoSuchKey(DEFAULT_KEY.to_owned());
    assert_eq!(keys.opened(&encryption).await, Err(gone.clone()));
    assert_eq!(keys.check(&Config::default(), &encryption).await, Err(gone.clone()));
    keys.made(&Asked::S3).await.unwrap();
    assert_eq!(keys.opened(&encryption).await, Err(gone), "another one of the same id opens nothing of it");
}

/// The keyring as another gateway sees it, which may know an older one, and is told another time or none.
struct Elsewhere {
    home: Arc<dyn Home>,
    known: Arc<Config>,
    time_s: Option<u64>,
}

#[async_trait]
impl Home for Elsewhere {
    fn known(&self) -> Arc<Config> {
        self.known.clone()
    }

    async fn newest(&self) -> Result<Arc<Config>, KeyError> {
        self.home.newest().await
    }

    async fn time_s(&self) -> Result<Option<u64>, KeyError> {
        Ok(self.time_s)
    }

    async fn change(&self, revision: u64, documents: Documents) -> Result<bool, KeyError> {
        self.home.change(revision, documents).await
    }
}

#[tokio::test]
async fn a_key_is_deleted_by_the_clusters_clock_alone() {
    let [keys] = gateways([OLD]);
    keys.made(&Asked::S3).await.unwrap();
    keys.set(DEFAULT_KEY, KeyState::PendingDeletion, Some(1000)).await;
    for (time_s, stays) in [(None, true), (Some(999), true), (Some(1000), false)] {
        let home = Arc::new(Elsewhere { home: keys.home.clone(), known: keys.home.known(), time_s });
        Keys { home, ..Keys::default() }.remove_overdue().await;
        assert_eq!(keys.ring().await.find(DEFAULT_KEY).is_ok(), stays, "{time_s:?}");
    }
}

#[tokio::test]
async fn key_material_is_found_that_is_newer_than_what_is_known_here() {
    let [keys] = gateways([OLD]);
    keys.made(&Asked::S3).await.unwrap();
    let known = keys.home.known();
    change(&*keys.home, |ring| ring.rotate(&keys.masters, DEFAULT_KEY, 2)).await.unwrap();
    let (key, encryption) = keys.made(&Asked::S3).await.unwrap();
    let home = Arc::new(Elsewhere { home: keys.home.clone(), known, time_s: None });
    let behind = Keys { masters: keys.masters.clone(), home, ..Keys::default() };
    assert_eq!(behind.opened(&encryption).await.unwrap(), *key.bytes());

    let home = Arc::new(Elsewhere { home: keys.home.clone(), known: Arc::default(), time_s: None });
    let without_any = Keys { home, ..Keys::default() };
    let config = Config::default();
    let unknown = KeyError::NoSuchKey(DEFAULT_KEY.to_owned());
    assert_eq!(without_any.check_known(&config, &encryption), Err(unknown));
    assert_eq!(without_any.check(&config, &encryption).await, Ok(()), "and no master key is needed");
}

#[tokio::test]
async fn master_keys_are_changed_while_gateways_are_restarted_one_by_one() {
    let both = format!("{OLD}\n{NEW}");
    let [old, changing, new] = gateways([OLD, &both, NEW]);
    let (_, first) = old.made(&Asked::S3).await.unwrap();
    // Who knows both already seals by the one that all know.
    change(&*changing.home, |ring| ring.create(&changing.masters, "b", "", 2)).await.unwrap();
    let (_, second) = old.made(&kms(Some("b"), None)).await.unwrap();
    let by = changing.masters.iter().next_back().unwrap();
    let reseal = |ring: &Keyring| ring.reseal(&changing.masters, by);
    change(&*changing.home, reseal).await.unwrap();
    for encryption in [&first, &second] {
        assert_eq!(new.opened(encryption).await.unwrap(), changing.opened(encryption).await.unwrap());
        assert!(matches!(old.opened(encryption).await, Err(KeyError::WrongMasterKey(_))));
    }
    assert!(changing.ring().await.reseal(&changing.masters, by).unwrap().is_empty(), "nothing is left to do");
    assert!(old.ring().await.reseal(&old.masters, old.masters.iter().next().unwrap()).is_err());
}

#[tokio::test]
async fn a_clients_own_key_needs_nobody_else() {
    let keys = Keys::default();
    let customer = CustomerKey(DataKey::new([5; 32]));
    let (key, encryption) = keys.made(&Asked::Customer(customer.clone())).await.unwrap();
    let open = async |customer: Option<&CustomerKey>| {
        keys.open(&Config::default(), &encryption, customer).await.map(|key| *key.bytes())
    };
    assert_eq!(open(Some(&customer)).await.unwrap(), *key.bytes());
    assert_eq!(open(None).await, Err(KeyError::CustomerKeyNeeded));
    let other = CustomerKey(DataKey::new([6; 32]));
    assert_eq!(open(Some(&other)).await, Err(KeyError::WrongCustomerKey));
}

#[tokio::test]
async fn documents_that_nobody_here_understands_are_left_alone() {
    let [keys] = gateways([OLD]);
    let newer = ("key/default".to_owned(), Some("[\"of a newer version\"]".to_owned()));
    assert!(keys.home.change(0, vec![newer]).await.unwrap());
    assert!(matches!(keys.made(&Asked::S3).await, Err(KeyError::Unavailable(_))));
    let master = keys.masters.iter().next().unwrap();
    assert!(keys.ring().await.reseal(&keys.masters, master).is_err());
    assert!(keys.ring().await.create(&keys.masters, DEFAULT_KEY, "", 1).is_err());
}

#[test]
fn ids_are_found_in_arns() {
    for (named, id) in [
        ("orders", "orders"),
        ("alias/orders", "orders"),
        ("arn:aws:kms:us-east-1:000000000000:key/orders", "orders"),
        ("arn:aws:kms:us-east-1:000000000000:alias/orders", "orders"),
        ("arn:aws:kms:orders", "orders"),
    ] {
        assert_eq!(id_of(named), id);
    }
}
