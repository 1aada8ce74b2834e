//! Progress and findings of scrub.

use serde_json::{Value, json};
use tenfour_metadata_client::api::cluster::{ClusterStatus, ScrubProgress};

/// Combines the scrub progress of all nodes.
pub fn sum(status: &ClusterStatus) -> ScrubProgress {
    let (fulfilled, ended_seconds_ago) = (u64::MAX, Some(0));
    let mut total = ScrubProgress {
        fulfilled,
        ended_seconds_ago,
        ..ScrubProgress::default()
    };
    for progress in status.scrub.values() {
        total.fulfilled = total.fulfilled.min(progress.fulfilled);
        total.running += progress.running;
        total.bytes_read += progress.bytes_read;
        total.bytes_to_read += progress.bytes_to_read;
        total.ended_seconds_ago = total
            .ended_seconds_ago
            .zip(progress.ended_seconds_ago)
            .map(|(longest, ago)| longest.max(ago));
        total.whole += progress.whole;
        total.damaged += progress.damaged;
        total.unreadable += progress.unreadable;
        total.missing += progress.missing;
        total.left += progress.left;
    }
    total
}

/// Shards that were damaged, unreadable or missing since the nodes started.
pub fn bad_shards(total: &ScrubProgress) -> u64 {
    total.damaged + total.unreadable + total.missing
}

/// Returns the line for `tenfour status`.
pub fn to_text(total: &ScrubProgress) -> String {
    let current = match total.running {
        0 => "resting".to_owned(),
        disks => {
            let percent = 100 * total.bytes_read / total.bytes_to_read.max(1);
            format!("scanning {disks} disks, {percent} % done")
        }
    };
    let last = match total.ended_seconds_ago {
        None => "not every disk has been scanned yet".to_owned(),
        Some(ago) => format!(
            "every disk was fully scanned within the last {}",
            format_age(ago)
        ),
    };
    format!(
        "scrub: {current}; {last}; bad shards since the nodes started: {}, awaiting repair: {}",
        bad_shards(total),
        total.left
    )
}

fn format_age(seconds: u64) -> String {
    match seconds {
        0..=119 => format!("{} s", seconds.max(1)),
        120..=7_199 => format!("{} minutes", seconds.div_ceil(60)),
        7_200..=172_799 => format!("{} hours", seconds.div_ceil(3600)),
        _ => format!("{} days", seconds.div_ceil(86_400)),
    }
}

/// Returns the machine-readable form.
pub fn as_json(total: &ScrubProgress) -> Value {
    json!({
        "disks_reading": total.running, "bytes_read": total.bytes_read, "bytes_to_read": total.bytes_to_read,
        "ended_seconds_ago": total.ended_seconds_ago, "shards_whole": total.whole, "shards_damaged": total.damaged,
        "shards_unreadable": total.unreadable, "shards_missing": total.missing, "shards_left": total.left,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_shows_progress_last_cycle_and_bad_shards() {
        let quiet = ScrubProgress {
            ended_seconds_ago: Some(200_000),
            ..ScrubProgress::default()
        };
        assert_eq!(
            to_text(&quiet),
            "scrub: resting; every disk was fully scanned within the last 3 days; bad shards \
             since the nodes started: 0, awaiting repair: 0"
        );
        let (bytes_read, bytes_to_read) = (50, 200);
        let busy = ScrubProgress {
            running: 2,
            bytes_read,
            bytes_to_read,
            damaged: 2,
            missing: 1,
            left: 1,
            ..quiet
        };
        let text = to_text(&ScrubProgress {
            ended_seconds_ago: None,
            ..busy
        });
        assert_eq!(
            text,
            "scrub: scanning 2 disks, 25 % done; not every disk has been scanned yet; bad shards \
             since the nodes started: 3, awaiting repair: 1"
        );
    }
}
