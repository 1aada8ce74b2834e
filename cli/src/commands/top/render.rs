//! Terminal output of `tenfour top`. Control characters in client-supplied text are replaced, so
//! that clients cannot inject terminal escape sequences.

use super::rates::{DiskRate, OperationRate, Rates, ReplicaRate};
use crate::commands::session::{Session, outln};
use tenfour_ops::counters::SlowRequest;
use tenfour_report::units::ByteSize;

const SHOWN_DISKS_MAX: usize = 10;
/// Request paths are truncated to this many characters.
const PATH_CHARS_MAX: usize = 60;

pub(super) fn print_rates(session: &Session, rates: &Rates) {
    match rates.gateways.as_slice() {
        [] => outln!(
            session,
            "requests: no gateway on this machine exposes its counters (set the `counters` option \
             to a socket path)"
        ),
        gateway_names => outln!(
            session,
            "requests to {} in the last {:.0} s",
            gateway_names.join(", "),
            rates.seconds
        ),
    }
    if !rates.operations.is_empty() {
        session.print_table(
            &[
                "operation",
                "requests/s",
                "errors/s",
                "first byte p50 ms",
                "first byte p99 ms",
                "total p99 ms",
                "in/s",
                "out/s",
            ],
            &rates
                .operations
                .iter()
                .map(operation_row)
                .collect::<Vec<_>>(),
        );
    }
    if !rates.slowest_requests.is_empty() {
        outln!(session, "\nslowest requests of the last two minutes");
        session.print_table(
            &[
                "ms",
                "first byte ms",
                "status",
                "operation",
                "request id",
                "path",
            ],
            &rates
                .slowest_requests
                .iter()
                .map(request_row)
                .collect::<Vec<_>>(),
        );
    }
    outln!(session, "\n{}", slow_disk_summary(&rates.disks));
    session.print_table(
        &[
            "disk", "node", "writes/s", "write ms", "flush ms", "reads/s", "read ms", "busy ms",
            "waiting", "errors",
        ],
        &rates
            .disks
            .iter()
            .take(SHOWN_DISKS_MAX)
            .map(disk_row)
            .collect::<Vec<_>>(),
    );
    outln!(session, "\nmetadata replicas");
    session.print_table(
        &["replica", "flushes/s", "flush ms", "commit ms", ""],
        &rates.replicas.iter().map(replica_row).collect::<Vec<_>>(),
    );
}

fn slow_disk_summary(disks: &[DiskRate]) -> String {
    let slow_disks: Vec<_> = disks.iter().filter(|disk| disk.is_slow).collect();
    match slow_disks.as_slice() {
        [] => format!(
            "disks ({} in total, slowest first): none is much slower than the others",
            disks.len()
        ),
        slow_disks => {
            let slow_disk_names = slow_disks
                .iter()
                .map(|disk| format!("t{} of n{}", disk.disk, disk.node));
            format!(
                "SLOW compared with the others: {}",
                slow_disk_names.collect::<Vec<_>>().join(", ")
            )
        }
    }
}

fn format_ms(seconds: Option<f64>) -> String {
    seconds.map_or_else(|| "-".to_owned(), |seconds| format!("{:.1}", seconds * 1e3))
}

fn format_byte_rate(bytes_per_second: f64) -> String {
    ByteSize(bytes_per_second as u64).to_string()
}

fn operation_row(rate: &OperationRate) -> Vec<String> {
    vec![
        rate.operation.clone(),
        format!("{:.1}", rate.per_second),
        format!("{:.1}", rate.errors_per_second),
        format_ms(rate.first_byte_p50_seconds),
        format_ms(rate.first_byte_p99_seconds),
        format_ms(rate.p99_seconds),
        format_byte_rate(rate.received_bytes_per_second),
        format_byte_rate(rate.sent_bytes_per_second),
    ]
}

fn request_row(request: &SlowRequest) -> Vec<String> {
    vec![
        format_ms(Some(request.seconds)),
        format_ms(request.first_byte_seconds),
        request
            .status
            .map_or_else(|| "-".to_owned(), |status| status.to_string()),
        request.operation.clone(),
        request.id.clone(),
        sanitize_path(&request.path),
    ]
}

/// Replaces control characters, and truncates to `PATH_CHARS_MAX` characters.
fn sanitize_path(path: &str) -> String {
    let mut sanitized_path: String = path
        .chars()
        .take(PATH_CHARS_MAX)
        .map(|character| {
            if character.is_control() {
                '\u{fffd}'
            } else {
                character
            }
        })
        .collect();
    if path.chars().nth(PATH_CHARS_MAX).is_some() {
        sanitized_path.push('…');
    }
    sanitized_path
}

fn disk_row(rate: &DiskRate) -> Vec<String> {
    vec![
        format!("t{}", rate.disk),
        format!("n{}", rate.node),
        format!("{:.1}", rate.writes_per_second),
        format_ms(rate.write_seconds),
        format_ms(rate.flush_seconds),
        format!("{:.1}", rate.reads_per_second),
        format_ms(rate.read_seconds),
        format_ms(Some(rate.busy_seconds)),
        rate.waiting.to_string(),
        rate.errors.to_string(),
    ]
}

fn replica_row(rate: &ReplicaRate) -> Vec<String> {
    vec![
        rate.replica.to_string(),
        format!("{:.1}", rate.flushes_per_second),
        format_ms(rate.flush_seconds),
        format_ms(rate.commit_seconds),
        if rate.is_slow {
            "slow".to_owned()
        } else {
            String::new()
        },
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_sanitized_and_truncated() {
        assert_eq!(
            sanitize_path("/b/\u{1b}[2Jé\u{9b}m"),
            "/b/\u{fffd}[2Jé\u{fffd}m"
        );
        assert_eq!(
            sanitize_path(&"é".repeat(100)).chars().count(),
            PATH_CHARS_MAX + 1
        );
    }
}
