//! Records when each access key was last used, and for which service.
//!
//! A gateway updates an access key's usage record at most every 15 minutes. The recorded time may
//! therefore be up to 15 minutes before the actual last use.
//!
//! A usage record is an empty object named after the access key, in an internal bucket that clients
//! cannot access. Keeping the records in the cluster configuration would be too expensive, because
//! every configuration change is sent to every gateway.

use crate::requester::Requester;
use crate::transfer::{AccessError, Authorize, AuthorizedBucket};
use crate::{Backend, GroupSelector, OpError, now_ms};
use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::{
    Bucket, BucketState, Config, IndexCommand, IndexQuery, IndexResponse, Precondition,
};
use tenfour_types::{
    Body, BucketId, BucketName, CommandId, ETag, Headers, Manifest, ObjectKey, Scaled as _,
};
use tokio::sync::Semaphore;

/// The internal bucket for usage records. The ids of ordinary buckets start at 1.
pub const USAGE_BUCKET_ID: BucketId = BucketId(0);
/// Minimum interval between two updates of an access key's record.
const RECORD_UPDATE_INTERVAL: Duration = Duration::from_mins(15);
/// Minimum delay before a failed write of a usage record is retried. The retry happens the next
/// time that the access key is used.
const RETRY_INTERVAL: Duration = Duration::from_mins(1);
/// Maximum number of usage records that are written concurrently.
const CONCURRENT_WRITES_MAX: usize = 4;
/// Maximum number of access keys that the recorder tracks in memory. At this limit it forgets them
/// all, so the next use of each key is recorded again.
const TRACKED_KEYS_MAX: usize = 100_000;
/// The MD5 of an empty body.
const EMPTY_ETAG: ETag = ETag {
    md5: [
        0xd4, 0x1d, 0x8c, 0xd9, 0x8f, 0x00, 0xb2, 0x04, 0xe9, 0x80, 0x09, 0x98, 0xec, 0xf8, 0x42,
        0x7e,
    ],
    parts: None,
};
const SERVICE_HEADER: &str = "service";
const REGION_HEADER: &str = "region";

/// The last use of an access key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LastUse {
    /// Milliseconds since the Unix epoch.
    pub used_at_ms: u64,
    /// `s3`, `iam` or `sts`.
    pub service: String,
    /// The region of the gateway that served the request.
    pub region: String,
}

/// Records the use of access keys for one protocol front end. Clones share state.
#[derive(Clone)]
pub struct KeyUsageRecorder {
    backend: Arc<dyn Backend>,
    region: Arc<str>,
    /// For each access key, the earliest time at which its use may be recorded again.
    next_write_times: Arc<RwLock<HashMap<String, Instant>>>,
    write_permits: Arc<Semaphore>,
}

impl KeyUsageRecorder {
    pub fn new(backend: Arc<dyn Backend>, region: &str) -> Self {
        let write_permits = Arc::new(Semaphore::new(CONCURRENT_WRITES_MAX));
        Self {
            backend,
            region: region.into(),
            next_write_times: Arc::default(),
            write_permits,
        }
    }

    pub fn backend(&self) -> &Arc<dyn Backend> {
        &self.backend
    }

    /// Records in the background that the requester's access key was used for `service`. Ignores
    /// anonymous requests and temporary credentials.
    pub fn record_use(&self, requester: &Requester, service: &'static str) {
        if requester.is_anonymous() || requester.is_temporary() {
            return;
        }
        let now = Instant::now();
        let is_recently_recorded = |next_write_times: &HashMap<String, Instant>| {
            next_write_times
                .get(&requester.access_key)
                .is_some_and(|next_write_at| *next_write_at > now)
        };
        if is_recently_recorded(&self.next_write_times.read()) {
            return;
        }
        {
            let mut next_write_times = self.next_write_times.write();
            if is_recently_recorded(&next_write_times) {
                return;
            }
            if next_write_times.len() >= TRACKED_KEYS_MAX {
                next_write_times.clear();
            }
            next_write_times.insert(requester.access_key.clone(), now + RECORD_UPDATE_INTERVAL);
        }
        let recorder = self.clone();
        let access_key = requester.access_key.clone();
        tokio::spawn(async move { recorder.write_usage_record(access_key, service).await });
    }

    async fn write_usage_record(&self, access_key: String, service: &str) {
        let used_at_ms = now_ms();
        let Ok(_permit) = self.write_permits.acquire().await else {
            return;
        };
        let Ok(object_key) = ObjectKey::new(&access_key) else {
            return;
        };
        let build_command = |bucket: &AuthorizedBucket, command_id: CommandId| {
            let headers = [(SERVICE_HEADER, service), (REGION_HEADER, &*self.region)];
            let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned()));
            let manifest = Manifest {
                version: command_id,
                size: 0,
                etag: EMPTY_ETAG,
                modified_ms: used_at_ms,
                checksums: Vec::new(),
                headers: Headers(headers.into()),
                body: Body::Extents(Vec::new()),
            };
            let bucket = bucket.id;
            let key = object_key.clone();
            let precondition = Precondition::None;
            IndexCommand::PutObject {
                bucket,
                key,
                precondition,
                manifest,
                stripes: Vec::new(),
            }
        };
        if let Err(error) = self
            .backend
            .commit(&KeyUsageAuthorizer, &object_key, &build_command)
            .await
        {
            tracing::debug!(%error, "failed to record the last use of an access key; will retry");
            self.next_write_times
                .write()
                .insert(access_key, Instant::now() + RETRY_INTERVAL.scaled());
        }
    }
}

/// Returns the last recorded use of an access key, or `None` if there is none.
pub async fn fetch_last_use(
    backend: &dyn Backend,
    access_key: &str,
) -> Result<Option<LastUse>, OpError> {
    let Ok(object_key) = ObjectKey::new(access_key) else {
        return Ok(None);
    };
    let response = backend
        .query(
            &KeyUsageAuthorizer,
            GroupSelector::ForKey(&object_key),
            &|_| last_use_query(&object_key),
        )
        .await?;
    Ok(parse_last_use(response))
}

/// Builds the metadata query for an access key's usage record. `object_key` is the access key id.
pub fn last_use_query(object_key: &ObjectKey) -> IndexQuery {
    IndexQuery::Object {
        bucket: USAGE_BUCKET_ID,
        key: object_key.clone(),
        range: None,
    }
}

/// Parses the response to `last_use_query`.
pub fn parse_last_use(response: IndexResponse) -> Option<LastUse> {
    let IndexResponse::Object(Some(object)) = response else {
        return None;
    };
    let header_value = |name| {
        object
            .manifest
            .headers
            .get(name)
            .unwrap_or_default()
            .to_owned()
    };
    Some(LastUse {
        used_at_ms: object.manifest.modified_ms,
        service: header_value(SERVICE_HEADER),
        region: header_value(REGION_HEADER),
    })
}

/// Grants access to the internal usage bucket only.
struct KeyUsageAuthorizer;

impl Authorize for KeyUsageAuthorizer {
    fn check(&self, _: &Config) -> Result<Bucket, AccessError> {
        let name = BucketName::new("access-keys").map_err(|_| AccessError::NoSuchBucket)?;
        Ok(Bucket {
            id: USAGE_BUCKET_ID,
            name,
            owner: String::new(),
            created_ms: 0,
            state: BucketState::Open,
        })
    }
}
