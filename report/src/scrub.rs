//! Reports the progress and findings of the scrub, which periodically reads and verifies all shards
//! on each disk.

use serde_json::{Value, json};
use tenfour_metadata_client::api::cluster::{ClusterStatus, ScrubProgress};

/// Combines the scrub progress of all nodes. The counters are summed. `oldest_cycle_age_seconds` is
/// the maximum over all nodes, or `None` if any node has a disk that was never fully scrubbed.
pub fn total_progress(status: &ClusterStatus) -> ScrubProgress {
    let mut total = ScrubProgress {
        completed_request: u64::MAX,
        oldest_cycle_age_seconds: (!status.scrub.is_empty()).then_some(0),
        ..ScrubProgress::default()
    };
    for progress in status.scrub.values() {
        total.completed_request = total.completed_request.min(progress.completed_request);
        total.disks_in_progress += progress.disks_in_progress;
        total.bytes_read += progress.bytes_read;
        total.bytes_to_read += progress.bytes_to_read;
        total.oldest_cycle_age_seconds = total
            .oldest_cycle_age_seconds
            .zip(progress.oldest_cycle_age_seconds)
            .map(|(max_age, age)| max_age.max(age));
        total.intact_shards += progress.intact_shards;
        total.damaged_shards += progress.damaged_shards;
        total.unreadable_shards += progress.unreadable_shards;
        total.missing_shards += progress.missing_shards;
        total.pending_rebuilds += progress.pending_rebuilds;
    }
    total
}

/// Returns the number of shards found damaged, unreadable or missing since the nodes started.
pub fn bad_shards(total: &ScrubProgress) -> u64 {
    total.damaged_shards + total.unreadable_shards + total.missing_shards
}

/// Returns the line for `tenfour status`.
pub fn to_text(total: &ScrubProgress, is_paused: bool) -> String {
    let activity_text = match total.disks_in_progress {
        _ if is_paused => "paused".to_owned(),
        0 => "idle".to_owned(),
        disk_count => {
            let percent_done = 100 * total.bytes_read / total.bytes_to_read.max(1);
            format!("scanning {disk_count} disks, {percent_done} % done")
        }
    };
    let last_cycle_text = match total.oldest_cycle_age_seconds {
        None => "not every disk has been scanned yet".to_owned(),
        Some(age_seconds) => format!(
            "every disk was fully scanned within the last {}",
            format_age_rounded_up(age_seconds)
        ),
    };
    format!(
        "scrub: {activity_text}; {last_cycle_text}; bad shards since the nodes started: {}, awaiting repair: {}",
        bad_shards(total),
        total.pending_rebuilds
    )
}

fn format_age_rounded_up(seconds: u64) -> String {
    match seconds {
        0..=119 => format!("{} s", seconds.max(1)),
        120..=7_199 => format!("{} minutes", seconds.div_ceil(60)),
        7_200..=172_799 => format!("{} hours", seconds.div_ceil(3600)),
        _ => format!("{} days", seconds.div_ceil(86_400)),
    }
}

pub fn as_json(total: &ScrubProgress) -> Value {
    json!({
        "disks_reading": total.disks_in_progress, "bytes_read": total.bytes_read, "bytes_to_read": total.bytes_to_read,
        "ended_seconds_ago": total.oldest_cycle_age_seconds, "shards_whole": total.intact_shards, "shards_damaged": total.damaged_shards,
        "shards_unreadable": total.unreadable_shards, "shards_missing": total.missing_shards, "shards_left": total.pending_rebuilds,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_scrub_time_is_unknown_until_a_node_reports() {
        assert_eq!(
            total_progress(&ClusterStatus::default()).oldest_cycle_age_seconds,
            None
        );
    }

    #[test]
    fn line_shows_progress_last_cycle_and_bad_shards() {
        let idle_progress = ScrubProgress {
            oldest_cycle_age_seconds: Some(200_000),
            ..ScrubProgress::default()
        };
        assert_eq!(
            to_text(&idle_progress, false),
            "scrub: idle; every disk was fully scanned within the last 3 days; bad shards \
             since the nodes started: 0, awaiting repair: 0"
        );
        let bytes_read = 50;
        let bytes_to_read = 200;
        let busy_progress = ScrubProgress {
            disks_in_progress: 2,
            bytes_read,
            bytes_to_read,
            damaged_shards: 2,
            missing_shards: 1,
            pending_rebuilds: 1,
            ..idle_progress
        };
        let text = to_text(
            &ScrubProgress {
                oldest_cycle_age_seconds: None,
                ..busy_progress
            },
            false,
        );
        assert_eq!(
            text,
            "scrub: scanning 2 disks, 25 % done; not every disk has been scanned yet; bad shards \
             since the nodes started: 3, awaiting repair: 1"
        );
    }
}
