//! The report of `tenfour bench hardware`.
//!
//! Invariant: it is safe to publish. It is made without reading any configuration, and addresses
//! and the host's name are removed from its text.

use super::Measurement;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;
use tenfour_daemon::table;
use tenfour_rdma::RdmaPort;

pub(super) struct Report {
    machine: String,
    host_findings: String,
    /// The name and outcome of each check.
    outcomes: Vec<(String, String)>,
    measurement_rows: Vec<Vec<String>>,
}

impl Report {
    pub(super) fn new(version: &str, port: Option<&RdmaPort>) -> Self {
        let system = rustix::system::uname();
        let core_count = std::thread::available_parallelism().map_or(1, usize::from);
        let machine = format!(
            "tenfour {version}\nLinux {} on {}, {core_count} cores\nRDMA port: {}\n{}",
            system.release().to_string_lossy(),
            system.machine().to_string_lossy(),
            port.map_or("none".to_owned(), describe_port),
            tenfour_gpu::probe(),
        );
        Self {
            machine,
            host_findings: tenfour_doctor::describe_host(),
            outcomes: Vec::new(),
            measurement_rows: Vec::new(),
        }
    }

    pub(super) fn start(&mut self, check: &str) {
        self.outcomes.push((
            check.to_owned(),
            "FAILED: the process ended during this check".to_owned(),
        ));
    }

    /// Sets the outcome of the check that was started last.
    pub(super) fn finish(&mut self, outcome: String) {
        if let Some((_, last_outcome)) = self.outcomes.last_mut() {
            *last_outcome = outcome;
        }
    }

    pub(super) fn pass(&mut self, check: &str, measurements: &[Measurement]) {
        self.finish("passed".to_owned());
        for measurement in measurements {
            let format_time = |time: Duration| match measurement.bytes {
                Some(bytes) => format!("{:.3} GB/s", bytes as f64 / 1e9 / time.as_secs_f64()),
                None => format!("{:.1} µs", time.as_secs_f64() * 1e6),
            };
            let floor = measurement.floor_time;
            self.measurement_rows.push(vec![
                format!("{check}: {}", measurement.operation),
                format_time(measurement.time),
                measurement.floor_name.to_owned(),
                floor.map_or("unknown".to_owned(), format_time),
                floor.map_or("-".to_owned(), |floor| {
                    format!("{:.2}", measurement.time.div_duration_f64(floor))
                }),
            ]);
        }
    }

    pub(super) fn to_markdown(&self) -> String {
        let outcomes = self
            .outcomes
            .iter()
            .map(|(check, outcome)| format!("{check}: {outcome}"));
        let notices = tenfour_rdma::current_notices()
            .into_iter()
            .map(|notice| format!("note: {}", notice.text));
        let titles = [
            "operation",
            "measured",
            "floor",
            "its value",
            "times slower",
        ];
        let sections = [
            ("Machine", self.machine.clone()),
            (
                "Checks",
                outcomes.chain(notices).collect::<Vec<_>>().join("\n"),
            ),
            (
                "Measurements",
                if self.measurement_rows.is_empty() {
                    "none".to_owned()
                } else {
                    table::render(&titles, &self.measurement_rows)
                },
            ),
            ("Host", self.host_findings.clone()),
        ];
        let sections = sections
            .map(|(title, text)| format!("## {title}\n\n```text\n{}\n```\n", text.trim_end()));
        let text = format!("# tenfour hardware report\n\n{}", sections.join("\n"));
        redact(&text, &rustix::system::uname().nodename().to_string_lossy())
    }
}

fn describe_port(port: &RdmaPort) -> String {
    let read = |name: &str| {
        std::fs::read_to_string(
            Path::new("/sys/class/infiniband")
                .join(&port.device)
                .join(name),
        )
        .ok()
    };
    let details = [
        ("model", "hca_type"),
        ("board", "board_id"),
        ("firmware", "fw_ver"),
    ];
    let details = details.iter().filter_map(|(label, file)| {
        Some(format!(
            ", {label} {}",
            read(file).filter(|text| !text.trim().is_empty())?.trim()
        ))
    });
    format!(
        "{}, {:?}{}",
        port.name(),
        port.kind,
        details.collect::<String>()
    )
}

/// Replaces IP addresses, GIDs, the host's name, and interface names that contain a MAC address.
fn redact(text: &str, host_name: &str) -> String {
    let is_in_word = |character: char| character.is_alphanumeric() || ".:-_".contains(character);
    let is_address =
        |word: &str| word.parse::<IpAddr>().is_ok() || word.parse::<SocketAddr>().is_ok();
    let mut redacted = String::new();
    for chunk in text.split_inclusive(|character| !is_in_word(character)) {
        let word = chunk.trim_end_matches(|character| !is_in_word(character));
        let bare_word = word.trim_end_matches(['.', ':']);
        let without_transport = bare_word.strip_prefix("verbs:").unwrap_or(bare_word);
        if is_address(word) || is_address(without_transport) || bare_word.starts_with("enx") {
            redacted += "[address]";
            redacted += &chunk[bare_word.len()..];
        } else if !bare_word.is_empty() && bare_word == host_name {
            redacted += "[host]";
            redacted += &chunk[bare_word.len()..];
        } else {
            redacted += chunk;
        }
    }
    redacted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_the_host_name_are_removed() {
        let text = "gpu-17: mlx5_0 (enx0c42a1b2c3d4) has 10.0.0.4/24, fe80::1 and verbs:[2001:db8::4]:0; \
                    verbs:10.0.0.4:9100: firmware 28.39.1002, 1.250 GB/s at 10.0.0.5.";
        assert_eq!(
            redact(text, "gpu-17"),
            "[host]: mlx5_0 ([address]) has [address]/24, [address] and verbs:[[address]]:0; \
             [address]: firmware 28.39.1002, 1.250 GB/s at [address]."
        );
    }
}
