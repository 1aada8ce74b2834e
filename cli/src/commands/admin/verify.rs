//! `tenfour admin verify`: verifies every shard of the objects and of the metadata backups.

use crate::commands::session::{Session, outln};
use anyhow::{Result, bail};
use serde_json::json;
use tenfour_daemon::verify::{verify_all_stripes, verify_backups};
use tenfour_gateway::Gateway;
use tenfour_kms::KeysConfig;
use tenfour_rdma::Fabric;
use tenfour_report::units::counted;

/// Fails if any shard is missing or damaged.
pub(super) async fn run(session: &Session, fabric: Fabric) -> Result<()> {
    let verify = async |gateway: &Gateway| {
        let stripes = verify_all_stripes(gateway).await?;
        Ok((stripes, verify_backups(gateway).await?))
    };
    let (stripes, backups) = session
        .with_gateway(fabric, KeysConfig::default(), verify)
        .await?;
    outln!(
        session,
        "{} stripes; {} with all shards intact; the most degraded is missing {} shards",
        stripes.stripe_count,
        stripes.full_width_stripe_count,
        stripes.max_missing_shards
    );
    match &backups {
        Some(backups) => outln!(
            session,
            "{}; {} with all shards intact",
            counted(backups.count, "metadata backup"),
            backups.count - backups.degraded_numbers.len()
        ),
        None => session.print("metadata backups are verified only from level 6 on"),
    }
    session.set_result(json!({
        "stripes": stripes.stripe_count, "full_width_stripes": stripes.full_width_stripe_count, "max_missing_shards": stripes.max_missing_shards,
        "backups": backups.as_ref().map(|backups| backups.count), "degraded_backups": backups.as_ref().map(|backups| &backups.degraded_numbers),
    }));
    let degraded_counts = [
        (
            stripes.stripe_count - stripes.full_width_stripe_count,
            "stripe",
        ),
        (
            backups.map_or(0, |backups| backups.degraded_numbers.len()),
            "metadata backup",
        ),
    ];
    let degraded: Vec<String> = degraded_counts
        .into_iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, noun)| counted(count, noun))
        .collect();
    if !degraded.is_empty() {
        bail!(
            "shards are missing or damaged in {}",
            degraded.join(" and ")
        );
    }
    Ok(())
}
