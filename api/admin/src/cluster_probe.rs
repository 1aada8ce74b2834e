//! Evaluates the health checks that concern the whole cluster, from the model that `tenfour status`
//! shows.

use std::time::{Duration, Instant};
use tenfour_ops::AdminHandles;
use tenfour_report::availability::{self, Unavailable};
use tenfour_report::model::{ClusterHealth, HealthTimeLimits};
use tenfour_s3::routes::ClusterProbe;
use tenfour_types::Scaled as _;
use tokio::sync::Mutex;
use tokio::time::timeout;

/// How long a result is reused. The checks are anonymous, so this bounds the load that they cause.
const RESULT_TTL: Duration = Duration::from_secs(1);
const COLLECT_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Default)]
pub struct ClusterProber {
    /// Locked during a collection, so that concurrent checks share its result. The health is `None`
    /// if the metadata service did not respond.
    last_health: Mutex<Option<(Instant, Option<ClusterHealth>)>>,
}

impl ClusterProber {
    pub async fn check(
        &self,
        handles: AdminHandles<'_>,
        probe: ClusterProbe,
    ) -> Result<(), Unavailable> {
        let mut last_health = self.last_health.lock().await;
        let is_fresh = last_health
            .as_ref()
            .is_some_and(|(collected_at, _)| collected_at.elapsed() < RESULT_TTL);
        if !is_fresh {
            let limits = HealthTimeLimits {
                // The full scan only counts degraded stripes.
                full_scan_timeout: Duration::ZERO,
                ..HealthTimeLimits::for_polling()
            };
            let collection = ClusterHealth::collect(handles.metadata, limits);
            let health = timeout(COLLECT_TIMEOUT.scaled(), collection).await;
            *last_health = Some((Instant::now(), health.ok().and_then(Result::ok)));
        }
        let Some((_, Some(health))) = &*last_health else {
            return Err(Unavailable::Metadata);
        };
        availability::check_readable(health)?;
        if probe.needs_writes {
            availability::check_writable(health, handles.gateway_name)?;
        }
        if probe.is_for_maintenance {
            availability::check_readable_without_host(health)?;
        }
        if probe.needs_writes && probe.is_for_maintenance {
            availability::check_writable_without_host(health)?;
        }
        Ok(())
    }
}
