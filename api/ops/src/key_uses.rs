//! When access keys were last used, and for what.
//!
//! A gateway tells of a key at most every quarter of an hour, so that is how exact it is. What it tells is an object without bytes, named like the key,
//! in a bucket that no client can name: it is in an index group like any object, and group 0, whose changes all gateways follow, hears nothing of it.

use crate::requester::Requester;
use crate::transfer::{AccessError, Authorise, OpenBucket};
use crate::{Backend, IndexGroup, OpError, now_ms};
use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::{
    Bucket, BucketState, Config, IndexAnswer, IndexCommand, IndexQuery, Precondition,
};
use tenfour_types::{Body, BucketId, BucketName, CommandId, ETag, Headers, Manifest, ObjectKey, Scaled as _};
use tokio::sync::Semaphore;

/// No bucket of clients: group 0 counts them from 1.
pub const BUCKET: BucketId = BucketId(0);
/// Of a key that is used all the time.
const TELL_EVERY: Duration = Duration::from_mins(15);
/// When it could not be told.
const TELL_AGAIN: Duration = Duration::from_mins(1);
/// Keys that are told of at once. Others wait.
const AT_ONCE: usize = 4;
/// Keys that are remembered. When there are more, all are told of anew.
const KEYS_MAX: usize = 100_000;
/// MD5 of nothing.
const EMPTY: ETag = ETag {
    md5: [0xd4, 0x1d, 0x8c, 0xd9, 0x8f, 0x00, 0xb2, 0x04, 0xe9, 0x80, 0x09, 0x98, 0xec, 0xf8, 0x42, 0x7e],
    parts: None,
};
const SERVICE: &str = "service";
const REGION: &str = "region";

/// The last use of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LastUse {
    /// When, milliseconds since 1970.
    pub at_ms: u64,
    /// `s3`, `iam` or `sts`.
    pub service: String,
    /// The region that it signed for.
    pub region: String,
}

/// Tells of the keys that one front sees. A clone is the same.
#[derive(Clone)]
pub struct KeyUses {
    backend: Arc<dyn Backend>,
    region: Arc<str>,
    /// When each is to be told of again, at the earliest.
    next: Arc<RwLock<HashMap<String, Instant>>>,
    turns: Arc<Semaphore>,
}

impl KeyUses {
    /// Of a front in this region.
    pub fn new(backend: Arc<dyn Backend>, region: &str) -> Self {
        let turns = Arc::new(Semaphore::new(AT_ONCE));
        Self { backend, region: region.into(), next: Arc::default(), turns }
    }

    /// Where it is told.
    pub fn backend(&self) -> &Arc<dyn Backend> {
        &self.backend
    }

    /// Notes that somebody signed a request to a service, and proved it.
    pub fn note(&self, who: &Requester, service: &'static str) {
        if who.is_anonymous() || who.is_temporary() {
            return;
        }
        let now = Instant::now();
        let is_told =
            |next: &HashMap<String, Instant>| next.get(&who.access_key).is_some_and(|next| *next > now);
        if is_told(&self.next.read()) {
            return;
        }
        {
            let mut next = self.next.write();
            if is_told(&next) {
                return;
            }
            if next.len() >= KEYS_MAX {
                next.clear();
            }
            next.insert(who.access_key.clone(), now + TELL_EVERY);
        }
        let (uses, access_key) = (self.clone(), who.access_key.clone());
        tokio::spawn(async move { uses.tell(access_key, service).await });
    }

    async fn tell(&self, access_key: String, service: &str) {
        let at_ms = now_ms();
        let Ok(_turn) = self.turns.acquire().await else { return };
        let Ok(key) = ObjectKey::new(&access_key) else { return };
        let command = |bucket: &OpenBucket, version: CommandId| {
            let headers = [(SERVICE, service), (REGION, &*self.region)];
            let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned()));
            let manifest = Manifest {
                version,
                size: 0,
                etag: EMPTY,
                modified_ms: at_ms,
                checksums: Vec::new(),
                headers: Headers(headers.into()),
                body: Body::Extents(Vec::new()),
            };
            let (bucket, key, precondition) = (bucket.id, key.clone(), Precondition::None);
            IndexCommand::PutObject { bucket, key, precondition, manifest, stripes: Vec::new() }
        };
        if let Err(error) = self.backend.commit(&Registrar, &key, &command).await {
            tracing::debug!(%error, "the last use of an access key is told later");
            self.next.write().insert(access_key, Instant::now() + TELL_AGAIN.scaled());
        }
    }
}

/// The last use of a key; `None` when it was not used since this is kept.
pub async fn last_use(backend: &dyn Backend, access_key: &str) -> Result<Option<LastUse>, OpError> {
    let Ok(key) = ObjectKey::new(access_key) else { return Ok(None) };
    let answer = backend.query(&Registrar, IndexGroup::OfKey(&key), &|_| question(&key)).await?;
    Ok(read(answer))
}

/// What the index group of a key's name in [`BUCKET`] is asked.
pub fn question(key: &ObjectKey) -> IndexQuery {
    IndexQuery::Object { bucket: BUCKET, key: key.clone(), range: None }
}

/// What it answers.
pub fn read(answer: IndexAnswer) -> Option<LastUse> {
    let IndexAnswer::Object(Some(known)) = answer else { return None };
    let text = |name| known.manifest.headers.get(name).unwrap_or_default().to_owned();
    Some(LastUse { at_ms: known.manifest.modified_ms, service: text(SERVICE), region: text(REGION) })
}

/// Works on the bucket of keys, and no other.
struct Registrar;

impl Authorise for Registrar {
    fn check(&self, _: &Config) -> Result<Bucket, AccessError> {
        let name = BucketName::new("access-keys").map_err(|_| AccessError::NoSuchBucket)?;
        Ok(Bucket { id: BUCKET, name, owner: String::new(), created_ms: 0, state: BucketState::Open })
    }
}
