//! Workload that imports one bucket and replicates another, through a remote store that misbehaves.
//! It checks invariant I17: neither loses or changes a version.

mod store;

use crate::cluster::{ROOT_CREDENTIALS, harness_gateway_config};
use crate::violation::Violation;
use anyhow::{Context, Result, bail, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use store::RemoteStore;
use tenfour_daemon::config::ClusterSection;
use tenfour_gateway::{Gateway, GatewayConfig};
use tenfour_remote::client::{Endpoint, ListQuery, Method, RemoteClient, RemoteError};
use tenfour_remote::import::{Import, ImportSettings, disable_tombstones};
use tenfour_remote::remotes::Remote;
use tenfour_types::BucketName;
use tokio::time::{Instant, sleep, timeout, timeout_at};

const REMOTE_NAME: &str = "unreliable";
const IMPORT_SOURCE: &str = "import-source";
const IMPORTED: &str = "imported";
const REPLICATED: &str = "replicated";
const REPLICA: &str = "replica";
const IMPORTED_KEY_COUNT: usize = 30;
const REPLICATED_KEY_COUNT: usize = 8;
const OPERATIONS_PER_RUN: u32 = 60;
/// How long the import and the replication may take once all faults have ended.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The data of a version, or `None` for a delete marker.
type Content = Option<Vec<u8>>;
/// The versions of each key, newest first.
type Histories = BTreeMap<String, Vec<Content>>;

pub struct RemoteWorkload {
    store: RemoteStore,
    /// If so, the remote assigns its own version ids to replicas.
    is_store_disguised: bool,
    clients: Vec<RemoteClient>,
    gateway_config: GatewayConfig,
    rng: StdRng,
    source_histories: Histories,
    /// The one change that was sent for a key of the imported bucket, and whether it was
    /// acknowledged.
    changes: BTreeMap<String, (Content, bool)>,
    violations: Vec<Violation>,
}

/// Returns a key that stores encode in listings.
fn key_name(index: usize) -> String {
    format!("day {index:02}/a+b%41")
}

impl RemoteWorkload {
    /// Fills the import's source, and starts the import and the replication. The remote store
    /// listens on `store_port`.
    pub async fn start(
        section: &ClusterSection,
        gateway_config_path: &Path,
        gateway_urls: &[String],
        store_port: u16,
        seed: u64,
    ) -> Result<Self> {
        let (access_key, secret_key) = ROOT_CREDENTIALS;
        let connect = |url: &String| {
            RemoteClient::new(Endpoint::new(url, "us-east-1", access_key)?, secret_key)
        };
        let gateway_config = harness_gateway_config(section, gateway_config_path)?;
        let is_store_disguised = seed % 2 == 1;
        let mut workload = Self {
            store: RemoteStore::start(gateway_urls, store_port, is_store_disguised, seed).await?,
            is_store_disguised,
            clients: gateway_urls.iter().map(connect).collect::<Result<_, _>>()?,
            gateway_config,
            rng: StdRng::seed_from_u64(seed),
            source_histories: Histories::new(),
            changes: BTreeMap::new(),
            violations: Vec::new(),
        };
        for bucket in [IMPORT_SOURCE, IMPORTED, REPLICATED, REPLICA] {
            workload.clients[0]
                .request(Method::PUT, bucket, "")
                .send()
                .await?;
            let xml = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
            workload
                .put_setting(bucket, "versioning", xml.to_owned())
                .await?;
        }
        for index in 0..IMPORTED_KEY_COUNT {
            for _ in 0..workload.rng.random_range(1..=3) {
                let key = key_name(index);
                let content = workload.random_content();
                workload.write(IMPORT_SOURCE, &key, &content).await?;
                workload
                    .source_histories
                    .entry(key)
                    .or_default()
                    .insert(0, content);
                // An import orders versions by their times.
                sleep(Duration::from_millis(2)).await;
            }
        }
        let gateway = Gateway::start(workload.gateway_config.clone()).await?;
        let result = workload.link_buckets(&gateway).await;
        gateway.shutdown().await;
        result.map(|()| workload)
    }

    async fn link_buckets(&self, gateway: &Gateway) -> Result<()> {
        let (access_key, secret_key) = ROOT_CREDENTIALS;
        let config = gateway.metadata().refresh_config().await?;
        let endpoint = Endpoint::new(&self.store.url, "us-east-1", access_key)?;
        let remote = Remote::new(
            REMOTE_NAME,
            endpoint,
            secret_key,
            gateway.key_manager(),
            &config,
        )
        .await?;
        remote.save(gateway.metadata()).await?;
        let xml = format!(
            "<ReplicationConfiguration><Role>{REMOTE_NAME}</Role><Rule><Status>Enabled</Status><Priority>1</Priority><Filter/>\
             <DeleteMarkerReplication><Status>Enabled</Status></DeleteMarkerReplication>\
             <Destination><Bucket>arn:aws:s3:::{REPLICA}</Bucket></Destination></Rule></ReplicationConfiguration>"
        );
        self.put_setting(REPLICATED, "replication", xml).await?;
        self.store.set_faults(true);
        Ok(import_pass(gateway, 1).await?.start().await?)
    }

    async fn put_setting(&self, bucket: &str, subresource: &str, xml: String) -> Result<()> {
        let request = self.clients[0]
            .request(Method::PUT, bucket, "")
            .query(subresource, "");
        request.body(xml).send().await?;
        Ok(())
    }

    fn random_content(&mut self) -> Content {
        let mut data = vec![0; self.rng.random_range(16..20_000)];
        self.rng.fill(&mut data[..]);
        self.rng.random_bool(0.8).then_some(data)
    }

    async fn write(
        &mut self,
        bucket: &str,
        key: &str,
        content: &Content,
    ) -> Result<(), RemoteError> {
        let client = &self.clients[self.rng.random_range(0..self.clients.len())];
        let request = match content {
            Some(data) => client.request(Method::PUT, bucket, key).body(data.clone()),
            None => client.request(Method::DELETE, bucket, key),
        };
        request.send().await.map(drop)
    }

    /// Uses both buckets until `deadline`.
    pub async fn run(mut self, deadline: Instant) -> Self {
        let pause = deadline.saturating_duration_since(Instant::now()) / OPERATIONS_PER_RUN;
        while timeout_at(deadline, self.use_buckets(pause)).await.is_ok() {}
        self
    }

    async fn use_buckets(&mut self, pause: Duration) {
        sleep(pause).await;
        let key = key_name(self.rng.random_range(0..REPLICATED_KEY_COUNT));
        let content = self.random_content();
        // Whatever the outcome, the replica must end up with the versions that this bucket has.
        drop(self.write(REPLICATED, &key, &content).await);
        // Leave the odd keys to the background copy.
        let key = key_name(2 * self.rng.random_range(0..IMPORTED_KEY_COUNT / 2));
        if self.rng.random_bool(0.1) && !self.changes.contains_key(&key) {
            self.changes.insert(key.clone(), (content.clone(), false));
            let is_acknowledged = self.write(IMPORTED, &key, &content).await.is_ok();
            self.changes.insert(key, (content, is_acknowledged));
            return;
        }
        let client = &self.clients[self.rng.random_range(0..self.clients.len())];
        let Ok(found) = read(client, IMPORTED, &key, None).await else {
            return;
        };
        if !self
            .possible_histories(&key)
            .iter()
            .any(|history| history[0] == found)
        {
            let size = found.map(|data| data.len());
            let text = format!(
                "a GET of {key:?} during the import returned the wrong data (size {size:?})"
            );
            self.violations.push(Violation::new("I17", text));
        }
    }

    /// Returns the histories that a key of the imported bucket may end up with.
    fn possible_histories(&self, key: &str) -> Vec<Vec<Content>> {
        let original = self.source_histories[key].clone();
        let Some((change, is_acknowledged)) = self.changes.get(key) else {
            return vec![original];
        };
        let changed = [std::slice::from_ref(change), &original].concat();
        if *is_acknowledged {
            vec![changed]
        } else {
            vec![changed, original]
        }
    }

    /// Waits for the import and the replication, and checks their results. Call this once the
    /// cluster's faults have ended.
    pub async fn finish(mut self) -> Vec<Violation> {
        let check = async {
            let gateway = Gateway::start(self.gateway_config.clone()).await?;
            let catch_up = async {
                self.check_import(&gateway).await?;
                self.check_replication(&gateway).await
            };
            let result = timeout(CATCH_UP_TIMEOUT, catch_up).await;
            gateway.shutdown().await;
            result.context("the import or the replication did not finish")?
        };
        if let Err(error) = check.await {
            self.violations
                .push(Violation::new("I17", format!("{error:#}")));
        }
        self.violations
    }

    async fn check_import(&self, gateway: &Gateway) -> Result<()> {
        let mut import = import_pass(gateway, 1).await?;
        let failed_key_count = wait_for_pass(&import).await;
        self.store.set_faults(false);
        if failed_key_count > 0 {
            import = import_pass(gateway, 2).await?;
            import.start().await?;
            wait_for_pass(&import).await;
        }
        let comparison = import.compare_with_source(true, |_| {}).await?;
        if let Some(problem) = comparison.problems.first() {
            bail!(
                "verify reports {} problems, such as {problem:?}",
                comparison.problems.len()
            );
        }
        import.detach_from_source().await?;
        disable_tombstones(gateway, gateway.metadata(), import.bucket.id).await?;
        let histories = self.read_histories(IMPORTED).await?;
        for key in self.source_histories.keys() {
            let is_right = histories
                .get(key)
                .is_some_and(|found| self.possible_histories(key).contains(found));
            ensure!(
                is_right,
                "the imported versions of {key:?} are wrong, and verify did not notice"
            );
        }
        Ok(())
    }

    async fn check_replication(&self, gateway: &Gateway) -> Result<()> {
        loop {
            let queues = tenfour_report::replication::fetch_by_bucket(gateway.metadata()).await?;
            if queues
                .iter()
                .all(|(_, queue)| queue.as_json()["pending_versions"] == 0)
            {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        let mut replica_histories = self.read_histories(REPLICA).await?;
        for (key, originals) in self.read_histories(REPLICATED).await? {
            let replicas = replica_histories.remove(&key).unwrap_or_default();
            // Another store gets a second copy if it completes a write that the source gave up on.
            let mut remaining_replicas = replicas.iter();
            let has_all_in_order = originals
                .iter()
                .all(|original| remaining_replicas.any(|replica| replica == original));
            ensure!(
                has_all_in_order && (self.is_store_disguised || replicas.len() == originals.len()),
                "the replicas of {key:?} differ from its versions; their sizes are {:?} and {:?}",
                sizes(&replicas),
                sizes(&originals)
            );
        }
        Ok(())
    }

    async fn read_histories(&self, bucket: &str) -> Result<Histories> {
        let query = ListQuery {
            with_versions: true,
            max_keys: 1000,
            ..ListQuery::default()
        };
        let mut histories = Histories::new();
        for version in self.clients[0].list(bucket, &query).await?.versions {
            let content = match version.is_delete_marker {
                true => None,
                false => {
                    read(
                        &self.clients[0],
                        bucket,
                        &version.key,
                        Some(&version.version_id),
                    )
                    .await?
                }
            };
            histories.entry(version.key).or_default().push(content);
        }
        Ok(histories)
    }
}

fn sizes(history: &[Content]) -> Vec<Option<usize>> {
    history
        .iter()
        .map(|content| content.as_ref().map(Vec::len))
        .collect()
}

async fn import_pass(gateway: &Gateway, pass: u64) -> Result<Import> {
    let settings = ImportSettings {
        pass,
        remote: REMOTE_NAME.to_owned(),
        bucket: IMPORT_SOURCE.to_owned(),
        is_versioned: true,
        has_opaque_etags: false,
        // Slow enough for the first pass to overlap the faults.
        bytes_per_second: (pass == 1).then_some(100_000),
        concurrency: 2,
        started: None,
    };
    let config = gateway.metadata().refresh_config().await?;
    let bucket = config.buckets.get(&BucketName::new(IMPORTED)?);
    let import = bucket.and_then(|bucket| gateway.import_with_settings(bucket.id, settings));
    import.context("the imported bucket has disappeared")
}

/// Returns the number of keys that failed.
async fn wait_for_pass(import: &Import) -> u64 {
    loop {
        match import.current_pass_progress().await {
            Ok(progress) if progress.copy_scan.is_done => return progress.failed_key_count,
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

async fn read(
    client: &RemoteClient,
    bucket: &str,
    key: &str,
    version_id: Option<&str>,
) -> Result<Content, RemoteError> {
    let request = client
        .request(Method::GET, bucket, key)
        .optional_query("versionId", version_id);
    let mut response = match request.send().await {
        Err(error) if error.status() == Some(404) => return Ok(None),
        result => result?,
    };
    let mut data = Vec::new();
    while let Some(chunk) = response.next_chunk().await? {
        data.extend_from_slice(&chunk);
    }
    Ok(Some(data))
}
