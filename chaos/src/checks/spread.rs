//! Checks that every stripe survives the loss of one more host (invariant I15 in
//! `docs/TESTING.md`).
//!
//! A gateway logs each stripe's nodes when the stripe becomes durable, before it acknowledges
//! anything. The check therefore sees the spread at that time, and not after repair has changed it.

use super::Violation;
use std::collections::BTreeMap;

/// Text that identifies such a log line.
pub const LOG_MESSAGE: &str = "stripe is durable";
const PARITY_SHARDS: usize = 4;

/// Checks the logs of the gateways of a cluster with at least three hosts. Metadata backups are
/// exempt if `may_fill_disks` is set. `host_of` maps a node's id to its host.
pub fn check_spread<'a>(
    log_lines: impl Iterator<Item = &'a str>,
    may_fill_disks: bool,
    host_of: impl Fn(usize) -> usize,
) -> Option<Violation> {
    let stripe_lines: Vec<&str> = log_lines
        .filter(|line| line.contains(LOG_MESSAGE))
        .collect();
    if stripe_lines.is_empty() {
        return Some(Violation::new(
            "I15",
            "no gateway has logged a stripe".to_owned(),
        ));
    }
    let is_exempt = |line: &str| may_fill_disks && line.contains("backup=true");
    let crowded_lines: Vec<&str> = stripe_lines
        .iter()
        .copied()
        .filter(|line| !is_exempt(line) && max_shards_per_host(line, &host_of) > PARITY_SHARDS)
        .collect();
    let text = format!(
        "{} of {} stripes would not survive the loss of one host; the first: {}",
        crowded_lines.len(),
        stripe_lines.len(),
        crowded_lines.first()?
    );
    Some(Violation::new("I15", text))
}

/// Returns 0 for a line that is incomplete, because its gateway was killed.
fn max_shards_per_host(line: &str, host_of: impl Fn(usize) -> usize) -> usize {
    let node_list = line
        .split_once("nodes=[")
        .and_then(|(_, rest)| rest.split_once(']'));
    let mut shard_counts: BTreeMap<Option<usize>, usize> = BTreeMap::new();
    for node in node_list.into_iter().flat_map(|(list, _)| list.split(", ")) {
        *shard_counts
            .entry(node.parse().ok().map(&host_of))
            .or_default() += 1;
    }
    shard_counts.into_values().max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn five_shards_on_one_host_violate_the_invariant() {
        let is_violated = |fields: &str, may_fill_disks| {
            let line = format!("DEBUG tenfour_spread: {LOG_MESSAGE} {fields}");
            check_spread(line.lines(), may_fill_disks, |node| node % 10).is_some()
        };
        assert!(!is_violated(
            "backup=false nodes=[1, 1, 1, 1, 2, 2, 2, 2]",
            false
        ));
        assert!(is_violated(
            "backup=false nodes=[1, 1, 1, 2, 2, 2, 2, 2]",
            true
        ));
        assert!(is_violated("backup=true nodes=[7, 7, 7, 7, 7]", false));
        assert!(!is_violated("backup=true nodes=[7, 7, 7, 7, 7]", true));
        assert!(check_spread("".lines(), false, |node| node).is_some());
        assert!(is_violated("nodes=[1, 1, 1, 11, 11, 2]", false));
    }
}
