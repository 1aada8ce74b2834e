//! Results of `tenfour bench encryption`, as a table and as JSON.

use super::OperationResults;
use super::cipher::CipherThroughput;
use crate::load::LoadMeasurement;
use crate::processes::GATEWAY_ROLE;
use serde::Serialize;
use tenfour_daemon::table;
use tenfour_report::units::ByteSize;

/// The benchmark's results, as medians over the rounds. If OpenSSL is not installed, the values
/// that depend on it are `None`.
#[derive(Serialize)]
pub(super) struct EncryptionReport {
    object_bytes: u64,
    /// Single-core throughput.
    encrypt_gb_per_s: f64,
    decrypt_gb_per_s: f64,
    openssl_gb_per_s: Option<f64>,
    rows: Vec<ReportRow>,
}

/// One row of the report. The `_ms` fields are CPU time per operation.
///
/// - `plain_ms` and `encrypted_ms` are the gateway's time for each bucket.
/// - `added_ms` is the extra time that encryption costs.
/// - `openssl_ms` is the time that OpenSSL needs to encrypt one object.
/// - `added_by_openssl` is `added_ms` divided by `openssl_ms`.
#[derive(Serialize)]
struct ReportRow {
    operation: &'static str,
    #[serde(rename = "over")]
    transport: String,
    plain_mb_per_s: f64,
    encrypted_mb_per_s: f64,
    plain_ms: f64,
    encrypted_ms: f64,
    added_ms: f64,
    /// First and third quartiles of the added CPU time, over the rounds.
    added_ms_quartiles: [f64; 2],
    openssl_ms: Option<f64>,
    added_by_openssl: Option<f64>,
}

impl EncryptionReport {
    /// `cipher_throughputs` has one entry for each round.
    pub(super) fn new(
        operation_results: &[OperationResults],
        cipher_throughputs: &[CipherThroughput],
        object_size: ByteSize,
    ) -> Self {
        let openssl_rates: Option<Vec<f64>> = cipher_throughputs
            .iter()
            .map(|throughput| throughput.openssl_bytes_per_second)
            .collect();
        let openssl_rates = openssl_rates.as_deref();
        Self {
            object_bytes: object_size.0,
            encrypt_gb_per_s: median(
                cipher_throughputs
                    .iter()
                    .map(|throughput| throughput.encrypt_bytes_per_second / 1e9),
            ),
            decrypt_gb_per_s: median(
                cipher_throughputs
                    .iter()
                    .map(|throughput| throughput.decrypt_bytes_per_second / 1e9),
            ),
            openssl_gb_per_s: openssl_rates
                .map(|rates| median(rates.iter().map(|rate| rate / 1e9))),
            rows: operation_results
                .iter()
                .map(|results| ReportRow::new(results, openssl_rates, object_size.0 as f64))
                .collect(),
        }
    }

    pub(super) fn print(&self) {
        let header = [
            "operation",
            "transport",
            "plain: MB/s",
            "CPU ms",
            "SSE-S3: MB/s",
            "CPU ms",
            "added ms",
            "quartiles",
            "openssl ms",
            "added / openssl",
        ];
        table::print(
            &header,
            &self
                .rows
                .iter()
                .map(ReportRow::to_table_cells)
                .collect::<Vec<_>>(),
        );
        let Self {
            encrypt_gb_per_s: encrypt_rate,
            decrypt_gb_per_s: decrypt_rate,
            ..
        } = self;
        println!(
            "\n  CPU ms: CPU time that the gateway (or the processes given with --pids) spent per \
             {} object.",
            ByteSize(self.object_bytes)
        );
        println!(
            "  One core encrypts at {encrypt_rate:.2} GB/s and decrypts at {decrypt_rate:.2} GB/s."
        );
        match self.openssl_gb_per_s {
            Some(openssl_rate) => println!(
                "  These rates are {:.0} % and {:.0} % of the {openssl_rate:.2} GB/s that \
                 `openssl speed -evp aes-256-gcm` reports.",
                100.0 * encrypt_rate / openssl_rate,
                100.0 * decrypt_rate / openssl_rate
            ),
            None => println!("  Install `openssl` to compare these rates with OpenSSL's."),
        }
    }
}

impl ReportRow {
    fn new(results: &OperationResults, openssl_rates: Option<&[f64]>, object_bytes: f64) -> Self {
        let median_of = |bucket_index: usize, read_metric: &dyn Fn(&LoadMeasurement) -> f64| {
            median(
                results
                    .measurements_by_round
                    .iter()
                    .map(|pair| read_metric(&pair[bucket_index])),
            )
        };
        let mb_per_s = |measurement: &LoadMeasurement| {
            measurement.operations_per_second() * object_bytes / 1e6
        };
        let added_ms = || {
            results.measurements_by_round.iter().map(
                |[plain_measurement, encrypted_measurement]| {
                    gateway_cpu_ms(encrypted_measurement) - gateway_cpu_ms(plain_measurement)
                },
            )
        };
        let openssl_ms = || Some(openssl_rates?.iter().map(|rate| object_bytes / rate * 1e3));
        Self {
            operation: results.operation.name(),
            transport: results.transport_name.clone(),
            plain_mb_per_s: median_of(0, &mb_per_s),
            encrypted_mb_per_s: median_of(1, &mb_per_s),
            plain_ms: median_of(0, &gateway_cpu_ms),
            encrypted_ms: median_of(1, &gateway_cpu_ms),
            added_ms: median(added_ms()),
            added_ms_quartiles: [0.25, 0.75].map(|fraction| quantile(added_ms(), fraction)),
            openssl_ms: openssl_ms().map(median),
            added_by_openssl: openssl_ms().map(|openssl_times| {
                median(
                    added_ms()
                        .zip(openssl_times)
                        .map(|(added_ms, openssl_ms)| added_ms / openssl_ms),
                )
            }),
        }
    }

    fn to_table_cells(&self) -> Vec<String> {
        let decimal_places = if self.plain_ms < 10.0 { 3 } else { 1 };
        let format_ms = |ms: f64| format!("{ms:.decimal_places$}");
        vec![
            self.operation.to_owned(),
            self.transport.clone(),
            format!("{:.0}", self.plain_mb_per_s),
            format_ms(self.plain_ms),
            format!("{:.0}", self.encrypted_mb_per_s),
            format_ms(self.encrypted_ms),
            format_ms(self.added_ms),
            self.added_ms_quartiles.map(format_ms).join(" to "),
            self.openssl_ms.map_or("-".to_owned(), format_ms),
            self.added_by_openssl
                .map_or("-".to_owned(), |ratio| format!("{ratio:.2}")),
        ]
    }
}

/// Returns the gateway's CPU time per operation. Nodes and metadata replicas are left out, because
/// they do the same work for both buckets and would only add noise. With `--pids`, no process is
/// known to be a gateway, so all measured processes count.
fn gateway_cpu_ms(measurement: &LoadMeasurement) -> f64 {
    let cpu_seconds = measurement
        .server_cpu_by_role
        .get(GATEWAY_ROLE)
        .copied()
        .unwrap_or_else(|| measurement.total_server_cpu_seconds());
    cpu_seconds * 1e3 / measurement.successful_operation_count().max(1) as f64
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    quantile(values, 0.5)
}

/// Returns the quantile at `probability`, which is between 0 and 1. Interpolates linearly between
/// the two nearest values.
fn quantile(values: impl Iterator<Item = f64>, probability: f64) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let rank = values.len().saturating_sub(1) as f64 * probability;
    let [lower_value, upper_value] =
        [rank.floor(), rank.ceil()].map(|index| values.get(index as usize).copied().unwrap_or(0.0));
    lower_value + (upper_value - lower_value) * rank.fract()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::Operation;

    /// Builds a measurement of four operations in one second, each costing `gateway_ms` of gateway
    /// CPU time.
    fn measurement_with_cpu(gateway_ms: f64) -> LoadMeasurement {
        let mut measurement = LoadMeasurement::empty().unwrap();
        measurement.elapsed_seconds = 1.0;
        measurement.latency_ns.record_n(1, 4).unwrap();
        measurement.server_cpu_by_role = [
            (GATEWAY_ROLE.to_owned(), gateway_ms / 250.0),
            ("node".to_owned(), 9.0),
        ]
        .into();
        measurement
    }

    #[test]
    fn differences_and_ratios_are_taken_within_a_round() {
        // The machine is twice as slow in the second round. In the third, noise affects only the
        // unencrypted load.
        let plain_and_encrypted_ms = [(125.0, 250.0), (250.0, 500.0), (500.0, 250.0)];
        let measurements_by_round = plain_and_encrypted_ms.map(|(plain_ms, encrypted_ms)| {
            [
                measurement_with_cpu(plain_ms),
                measurement_with_cpu(encrypted_ms),
            ]
        });
        let results = OperationResults {
            operation: Operation::Put,
            transport_name: "http".into(),
            measurements_by_round: measurements_by_round.into(),
        };
        let report_row = ReportRow::new(&results, Some(&[4e6, 2e6, 4e6]), 1e6);
        assert_eq!(
            (
                report_row.plain_ms,
                report_row.encrypted_ms,
                report_row.plain_mb_per_s
            ),
            (250.0, 250.0, 4.0)
        );
        assert_eq!(
            (report_row.added_ms, report_row.added_ms_quartiles),
            (125.0, [-62.5, 187.5])
        );
        assert_eq!(
            (report_row.openssl_ms, report_row.added_by_openssl),
            (Some(250.0), Some(0.5))
        );
        assert_eq!(
            ReportRow::new(&results, None, 1e6).to_table_cells()[8..],
            ["-", "-"]
        );
    }
}
