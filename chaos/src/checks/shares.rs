//! Workload and checks for a user with a weight and a ceiling (invariant I21 in `docs/TESTING.md`).
//! Its share turns scheduling on for the other workloads too, so their checks cover that.

use crate::checks::Violation;
use crate::load::value::{OBJECT_BYTES_MIN, Value};
use crate::load::versioned::error_code;
use anyhow::{Context, Result, bail, ensure};
use futures::future::try_join_all;
use std::time::Duration;
use tenfour_client::S3;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::IdentityChange;
use tenfour_metadata_client::api::{ClusterCommand, User};
use tenfour_ops::share::Share;
use tokio::time::{Instant, sleep, timeout};

const BUCKET: &str = "chaos-tenant";
const ACCESS_KEY: &str = "chaos-tenant";
const SECRET_KEY: &str = "chaos-tenant-secret";
const REQUESTS_PER_SECOND: u32 = 4;
/// A gateway allows one second's requests at once, and does so again if it restarts unnoticed.
const BURST_SECONDS: f64 = 2.0;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub struct ShareWorkload {
    gateways: Vec<S3>,
}

impl ShareWorkload {
    /// Must finish before other workloads change any user.
    pub async fn start(metadata: &Metadata, gateway_urls: &[String]) -> Result<Self> {
        let share = Share {
            weight: Some(3),
            bytes_per_second: Some(1 << 20),
            requests_per_second: Some(REQUESTS_PER_SECOND.into()),
        };
        let user = User {
            display_name: ACCESS_KEY.to_owned(),
            access_key: ACCESS_KEY.to_owned(),
            secret_key: SECRET_KEY.to_owned(),
            enabled: true,
            root: false,
        };
        let change = IdentityChange {
            expected_revision: metadata.refresh_config().await?.identities.revision,
            documents: vec![share.to_document(ACCESS_KEY)],
            put_users: vec![user],
            ..IdentityChange::default()
        };
        metadata
            .cluster_command(ClusterCommand::ChangeIdentities { change })
            .await??;
        let connect = |url: &String| S3::new(url, "us-east-1", BUCKET, ACCESS_KEY, SECRET_KEY);
        let gateways: Vec<S3> = gateway_urls.iter().map(connect).collect::<Result<_, _>>()?;
        let first_gateway = gateways.first().context("the cluster has no gateway")?;
        first_gateway.create_bucket().await?;
        Ok(Self { gateways })
    }

    /// Runs one client per gateway, as fast as it is allowed. Returns the number of objects that
    /// were stored and read back.
    pub async fn run(self, deadline: Instant) -> Result<u32, Violation> {
        let clients = (0..)
            .zip(&self.gateways)
            .map(|(client, gateway)| run_client(client, gateway, deadline));
        match try_join_all(clients).await {
            Ok(counts) => Ok(counts.into_iter().sum()),
            Err(error) => Err(Violation::new("I21", format!("{error:#}"))),
        }
    }
}

async fn run_client(client: u16, gateway: &S3, deadline: Instant) -> Result<u32> {
    let mut verified_count = 0;
    // A failure may be a restart of the gateway, which forgets what the user has had.
    let mut counted_since = Instant::now();
    let mut request_count = 0_u32;
    for sequence_number in 1.. {
        if Instant::now() >= deadline {
            break;
        }
        let value = Value::new(client, sequence_number, OBJECT_BYTES_MIN);
        let key = format!("{client}/{sequence_number}");
        if !store_and_verify(gateway, &key, &value).await? {
            sleep(RETRY_DELAY).await;
            counted_since = Instant::now();
            request_count = 0;
            continue;
        }
        verified_count += 1;
        request_count += 2;
        let seconds = counted_since.elapsed().as_secs_f64();
        ensure!(
            f64::from(request_count) <= f64::from(REQUESTS_PER_SECOND) * (seconds + BURST_SECONDS),
            "gateway {client} served {request_count} requests in {seconds:.2} s to a user whose \
             ceiling is {REQUESTS_PER_SECOND} a second"
        );
    }
    Ok(verified_count)
}

/// Returns `false` if a request failed in a way that faults explain.
async fn store_and_verify(gateway: &S3, key: &str, value: &Value) -> Result<bool> {
    let Ok(Ok(_)) = timeout(REQUEST_TIMEOUT, gateway.put(key, value.pattern())).await else {
        return Ok(false);
    };
    match timeout(REQUEST_TIMEOUT, gateway.get_bytes(key, None)).await {
        Ok(Ok(bytes)) if value.pattern().to_bytes() == bytes => Ok(true),
        Ok(Ok(_)) => bail!("GET {key} returned wrong bytes"),
        Ok(Err(error)) if error_code(&error) == "NoSuchKey" => bail!("GET {key}: {error}"),
        _ => Ok(false),
    }
}
