//! `tenfour bench encode`: measures every erasure encoder that this machine supports, including the
//! GPU if present. Compares them with the `reed-solomon-erasure` crate, Intel's ISA-L library and
//! the memory bandwidth limit.
//!
//! This module handles only the options and the output. `tenfour_erasure::bench` and
//! `tenfour_gpu::measure` take the measurements.

use anyhow::{Context, Result};
use serde_json::{Value, json};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;
use tenfour_erasure::bench::{Options, ThroughputResult, measure};
use tenfour_gpu::measure::BenchmarkResult as GpuResult;
use tenfour_gpu::{Gpu, OffloadPolicy};
use tenfour_report::units::ByteSize;

/// Each GPU measurement runs this many times longer than a CPU measurement, because the first
/// kernel launches are slow.
const GPU_DURATION_FACTOR: u32 = 25;

/// Options of `tenfour bench encode`.
#[derive(clap::Args, Clone, Debug)]
pub struct EncodeArguments {
    /// Shard payload sizes: multiples of 64 bytes, up to 16 MiB.
    #[arg(
        long,
        value_name = "SIZES",
        value_delimiter = ',',
        default_value = "4KiB,64KiB,1MiB,8MiB"
    )]
    shards: Vec<ByteSize>,
    /// Number of rounds. Every encoder runs once per round, and the median is reported.
    #[arg(long, value_name = "N", default_value_t = 9)]
    rounds: usize,
    /// Duration of each encoder's run within a round, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 8)]
    milliseconds: u64,
    /// Also measure the ISA-L library at this path. On Debian, the package libisal2 installs it as
    /// `/usr/lib/x86_64-linux-gnu/libisal.so.2`.
    #[arg(long, value_name = "PATH")]
    isal: Option<PathBuf>,
    /// Write all results and ratios to this file, as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

pub fn run(arguments: &EncodeArguments) -> Result<()> {
    let options = Options {
        shard_bytes: arguments
            .shards
            .iter()
            .map(|size| size.as_usize())
            .collect(),
        isa_l: arguments.isal.clone(),
        rounds: arguments.rounds,
        slice: Duration::from_millis(arguments.milliseconds),
    };
    let report = measure(&options, |progress_text| eprintln!("{progress_text}"))?;
    println!("{report}");
    let mut machine_description = report.machine.clone();
    let mut json_rows = report.rows.iter().map(cpu_row_json).collect::<Vec<_>>();
    match Gpu::open(tenfour_erasure::best_codec(), OffloadPolicy::Always, 1) {
        Err(error) => println!("{error}"),
        Ok(gpu) => match gpu.bench(&options.shard_bytes, options.slice * GPU_DURATION_FACTOR) {
            // A GPU failure is not fatal, because the CPU results are still valid.
            Err(error) => println!("failed to measure {}: {error}", gpu.device_name()),
            Ok(gpu_rows) => {
                print_gpu_results(gpu.device_name(), &gpu_rows);
                machine_description += &format!(", {}", gpu.device_name());
                json_rows.extend(gpu_rows.iter().map(gpu_row_json));
            }
        },
    }
    if let Some(path) = &arguments.json {
        let text = format!(
            "{:#}\n",
            json!({ "machine": machine_description, "rows": json_rows })
        );
        fs::write(path, text).with_context(|| format!("failed to write {}", path.display()))?;
    }
    Ok(())
}

fn print_gpu_results(device_name: &str, rows: &[GpuResult]) {
    println!("{device_name}: throughput in GB/s of data");
    println!(
        "  {:<14}{:>10}  {:<12}{:>8}{:>9}{:>16}",
        "operation", "shard", "memory", "callers", "GB/s", "vs. memcpy"
    );
    for GpuResult {
        op,
        shard_bytes,
        residency,
        callers,
        gb_per_s,
        of_copy_bandwidth,
    } in rows
    {
        let fraction_text =
            of_copy_bandwidth.map_or("-".to_owned(), |fraction| format!("{fraction:.2}"));
        println!(
            "  {op:<14}{shard_bytes:>10}  {residency:<12}{callers:>8}{gb_per_s:>9.1}{fraction_text:>16}"
        );
    }
    println!(
        "\n  memory = device: the GPU kernel alone, compared with the GPU's own memory copy rate. \
         registered, host: end to end,\n  including transfers, from host memory that the GPU reads \
         in place and from ordinary host memory."
    );
}

fn gpu_row_json(row: &GpuResult) -> Value {
    json!({
        "kernel": "tenfour-cuda",
        "op": row.op,
        "shard_bytes": row.shard_bytes,
        "residency": row.residency,
        "callers": row.callers,
        "gb_per_s": row.gb_per_s,
        "ratio": { "bound": row.of_copy_bandwidth, "reed-solomon-erasure": null, "isa-l": null },
    })
}

fn cpu_row_json(row: &ThroughputResult) -> Value {
    json!({
        "kernel": row.kernel,
        "op": row.operation.name(),
        "shard_bytes": row.shard_bytes,
        "residency": row.residency.name(),
        "gb_per_s": row.gb_per_s,
        "ratio": { "bound": row.to_bound, "reed-solomon-erasure": row.to_reference, "isa-l": row.to_isa_l },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that every encoder runs, produces correct output, and has rows in the JSON file.
    /// Speed is not checked.
    #[test]
    fn json_has_a_row_for_every_encoder() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("encode.json");
        let arguments = EncodeArguments {
            shards: vec!["4KiB".parse().unwrap()],
            rounds: 1,
            milliseconds: 0,
            isal: None,
            json: Some(path.clone()),
        };
        run(&arguments).unwrap();
        let json_report: Value = serde_json::from_str(&fs::read_to_string(&path).unwrap()).unwrap();
        assert!(!json_report["machine"].as_str().unwrap().is_empty());
        let rows = json_report["rows"].as_array().unwrap();
        for codec in tenfour_erasure::all_codecs() {
            let codec_name = codec.name().to_owned();
            let kernel_name = if codec_name == "reed-solomon-erasure" {
                codec_name
            } else {
                format!("tenfour-{codec_name}")
            };
            for operation in ["encode", "encode+crc", "reconstruct1", "reconstruct4"] {
                let matching_rows = rows
                    .iter()
                    .filter(|row| row["kernel"] == kernel_name && row["op"] == operation);
                let cache_states: Vec<_> = matching_rows
                    .map(|row| {
                        assert_eq!(row["shard_bytes"], 4096);
                        assert!(row["gb_per_s"].as_f64().unwrap() > 0.0);
                        assert!(row["ratio"]["reed-solomon-erasure"].as_f64().unwrap() > 0.0);
                        assert!(row["ratio"]["isa-l"].is_null());
                        row["residency"].as_str().unwrap()
                    })
                    .collect();
                assert_eq!(cache_states, ["warm", "cold"], "{kernel_name} {operation}");
            }
        }
    }

    #[test]
    fn invalid_library_and_shard_size_are_reported() {
        let build_arguments = |shard_size: &str, isal_path: Option<&str>| EncodeArguments {
            shards: vec![shard_size.parse().unwrap()],
            rounds: 1,
            milliseconds: 0,
            isal: isal_path.map(PathBuf::from),
            json: None,
        };
        let error = run(&build_arguments("4KiB", Some("/nonexistent/libisal.so")))
            .unwrap_err()
            .to_string();
        assert!(error.contains("/nonexistent/libisal.so"), "{error}");
        let error = run(&build_arguments("100", None)).unwrap_err().to_string();
        assert!(error.contains("invalid shard size 100"), "{error}");
    }
}
