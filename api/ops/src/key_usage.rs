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
    Bucket, BucketState, Config, IndexCommand, IndexQuery, IndexResponse, Precondition,
};
use tenfour_types::{Body, BucketId, BucketName, CommandId, ETag, Headers, Manifest, ObjectKey, Scaled as _};
use tokio::sync::Semaphore;

/// No bucket of clients: group 0 counts them from 1.
pub const BUCKET: BucketId = BucketId(0);
/// Of a key that is used all the time.
const RECORD_INTERVAL: Duration = Duration::from_mins(15);
/// When it could not be told.
const RETRY_INTERVAL: Duration = Duration::from_mins(1);
/// Keys that are told of at once. Others wait.
const CONCURRENT_WRITES_MAX: usize = 4;
/// Keys that are remembered. When there are more, all are told of anew.
const KEYS_MAX: usize = 100_000;
/// MD5 of nothing.
const EMPTY_ETAG: ETag = ETag {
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
pub struct KeyUsageRecorder {
    backend: Arc<dyn Backend>,
    region: Arc<str>,
    /// When each is to be told of again, at the earliest.
    next_write: Arc<RwLock<HashMap<String, Instant>>>,
    permits: Arc<Semaphore>,
}

impl KeyUsageRecorder {
    /// Of a front in this region.
    pub fn new(backend: Arc<dyn Backend>, region: &str) -> Self {
        let permits = Arc::new(Semaphore::new(CONCURRENT_WRITES_MAX));
        Self { backend, region: region.into(), next_write: Arc::default(), permits }
    }

    /// Where it is told.
    pub fn backend(&self) -> &Arc<dyn Backend> {
        &self.backend
    }

    /// Notes that somebody signed a request to a service, and proved it.
    pub fn record(&self, requester: &Requester, service: &'static str) {
        if requester.is_anonymous() || requester.is_temporary() {
            return;
        }
        let now = Instant::now();
        let is_recorded = |next_write: &HashMap<String, Instant>| {
            next_write.get(&requester.access_key).is_some_and(|next_write| *next_write > now)
        };
        if is_recorded(&self.next_write.read()) {
            return;
        }
        {
            let mut next_write = self.next_write.write();
            if is_recorded(&next_write) {
                return;
            }
            if next_write.len() >= KEYS_MAX {
                next_write.clear();
            }
            next_write.insert(requester.access_key.clone(), now + RECORD_INTERVAL);
        }
        let (recorder, access_key) = (self.clone(), requester.access_key.clone());
        tokio::spawn(async move { recorder.persist(access_key, service).await });
    }

    async fn persist(&self, access_key: String, service: &str) {
        let at_ms = now_ms();
        let Ok(_permit) = self.permits.acquire().await else { return };
        let Ok(key) = ObjectKey::new(&access_key) else { return };
        let command = |bucket: &OpenBucket, version: CommandId| {
            let headers = [(SERVICE, service), (REGION, &*self.region)];
            let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned()));
            let manifest = Manifest {
                version,
                size: 0,
                etag: EMPTY_ETAG,
                modified_ms: at_ms,
                checksums: Vec::new(),
                headers: Headers(headers.into()),
                body: Body::Extents(Vec::new()),
            };
            let (bucket, key, precondition) = (bucket.id, key.clone(), Precondition::None);
            IndexCommand::PutObject { bucket, key, precondition, manifest, stripes: Vec::new() }
        };
        if let Err(error) = self.backend.commit(&KeyUsageAuthoriser, &key, &command).await {
            tracing::debug!(%error, "failed to record the last use of an access key; will retry");
            self.next_write.write().insert(access_key, Instant::now() + RETRY_INTERVAL.scaled());
        }
    }
}

/// The last use of a key; `None` when it was not used since this is kept.
pub async fn last_use(backend: &dyn Backend, access_key: &str) -> Result<Option<LastUse>, OpError> {
    let Ok(key) = ObjectKey::new(access_key) else { return Ok(None) };
    let response =
        backend.query(&KeyUsageAuthoriser, IndexGroup::ForKey(&key), &|_| last_use_query(&key)).await?;
    Ok(parse_last_use(response))
}

/// What the index group of a key's name in [`BUCKET`] is asked.
pub fn last_use_query(key: &ObjectKey) -> IndexQuery {
    IndexQuery::Object { bucket: BUCKET, key: key.clone(), range: None }
}

/// What it answers.
pub fn parse_last_use(response: IndexResponse) -> Option<LastUse> {
    let IndexResponse::Object(Some(known)) = response else { return None };
    let text = |name| known.manifest.headers.get(name).unwrap_or_default().to_owned();
    Some(LastUse { at_ms: known.manifest.modified_ms, service: text(SERVICE), region: text(REGION) })
}

/// Works on the bucket of keys, and no other.
struct KeyUsageAuthoriser;

impl Authorise for KeyUsageAuthoriser {
    fn check(&self, _: &Config) -> Result<Bucket, AccessError> {
        let name = BucketName::new("access-keys").map_err(|_| AccessError::NoSuchBucket)?;
        Ok(Bucket { id: BUCKET, name, owner: String::new(), created_ms: 0, state: BucketState::Open })
    }
}
