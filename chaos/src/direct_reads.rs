//! The `tenfour-chaos direct-reads` benchmark. In a direct read, the storage nodes send the data
//! straight to the client. In a proxied read, the data passes through the gateway. The benchmark
//! compares the two in one cluster, whose second gateway has direct reads turned off.
//!
//! The benchmark is part of the chaos harness because it needs the harness's network setup. With
//! the `tcp` transport, each process has its own network namespace. The byte counters of a
//! gateway's namespace show how much data passes through that gateway.

use crate::cluster::{Cluster, ClusterOptions, ROOT_CREDENTIALS};
use crate::load::direct::{object_content, put_objects};
use crate::run::{find_or_build_binary, remove_cluster_data};
use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use rustix::process::{Pid, Signal, kill_process};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tenfour_client::native::{Buffer, Client, ClientConfig, GetOptions, WireEncryption};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;
use tokio::time::{Instant, sleep};

const BUCKET: &str = "direct-reads";
const OBJECT_BYTES: usize = 64 << 20;
const OBJECT_COUNT: u64 = 4;
/// Number of concurrent GETs in each client process.
const GETS_IN_FLIGHT: u64 = 2;
/// Number of warm-up reads by each of a client's concurrent readers. These reads fault in the
/// memory that the client shares with the servers, so that page faults are not measured.
const WARM_UP_READS: u64 = 4;
/// Number of hosts in the hypothetical cluster that `print_extrapolation` models.
const MODEL_HOST_COUNT: f64 = 14.0;
const MODEL_PORT_BYTES_PER_SECOND: f64 = 400e9 / 8.0;
const BYTES_PER_GIB: f64 = (1u64 << 30) as f64;
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);
/// The benchmark cases of one round: name, index of the gateway, and number of client processes.
const BENCHMARK_CASES: [(&str, usize, usize); 3] = [
    ("through the gateway", 1, 1),
    ("direct", 0, 1),
    ("direct, 8 clients", 0, 8),
];

/// Options of `tenfour-chaos direct-reads`.
#[derive(clap::Args, Clone, Debug)]
pub struct DirectReadsArguments {
    /// Transports to measure. `tcp` runs each process in a network namespace, and requires root.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "tcp,shm", value_parser = ["tcp", "shm"])]
    pub transports: Vec<String>,
    /// Duration of each benchmark case in each round.
    #[arg(long, value_name = "SECONDS", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Number of rounds; each round runs every case once, and the results are summed.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=100))]
    rounds: u16,
    /// Binary under test [default: `tenfour` in the same directory as this program].
    #[arg(long, value_name = "FILE")]
    tenfour: Option<PathBuf>,
}

/// Options of a client process.
#[derive(clap::Args, Clone, Debug)]
pub struct ClientArguments {
    endpoint: String,
    seconds: u64,
}

/// The results of one benchmark case, summed over all rounds.
#[derive(Clone, Copy, Default)]
struct CaseTotals {
    bytes_read: f64,
    elapsed_seconds: f64,
    usage: ResourceUsage,
}

#[derive(Clone, Copy, Default)]
struct ResourceUsage {
    gateway_cpu_seconds: f64,
    node_cpu_seconds: f64,
    client_cpu_seconds: f64,
    /// CPU seconds of all processes, including the metadata replicas.
    total_cpu_seconds: f64,
    /// Bytes received and sent on the gateway's network interface.
    gateway_network_bytes: f64,
}

impl ResourceUsage {
    /// Adds the processes' cumulative CPU and network counters, multiplied by `sign`. To measure
    /// the usage during an interval, call this with -1 at its start and with 1 at its end.
    fn add_process_counters(
        &mut self,
        sign: f64,
        cluster: &Cluster,
        gateway_name: &str,
        client_pids: &[u32],
    ) -> Result<()> {
        for (name, pid) in cluster.running_pids() {
            let signed_cpu_seconds = sign * cpu_seconds(pid as u32)?;
            self.total_cpu_seconds += signed_cpu_seconds;
            if name == gateway_name {
                self.gateway_cpu_seconds += signed_cpu_seconds;
                if cluster.network.is_some() {
                    self.gateway_network_bytes += sign * network_interface_bytes(pid as u32)?;
                }
            } else if name.starts_with("node") {
                self.node_cpu_seconds += signed_cpu_seconds;
            }
        }
        for pid in client_pids {
            let signed_cpu_seconds = sign * cpu_seconds(*pid)?;
            self.total_cpu_seconds += signed_cpu_seconds;
            self.client_cpu_seconds += signed_cpu_seconds;
        }
        Ok(())
    }
}

/// Benchmarks each transport, and prints its results. Returns the number of violations, which is
/// always 0: a missed performance target does not count as one.
pub async fn run_direct_reads_benchmark(
    arguments: DirectReadsArguments,
    namespace_error: Option<anyhow::Error>,
) -> Result<usize> {
    if let Some(error) = namespace_error {
        return Err(error.context("--transports tcp requires network namespaces"));
    }
    for transport in &arguments.transports {
        let dir = tempfile::tempdir()?;
        let options = ClusterOptions {
            tenfour_binary: find_or_build_binary(arguments.tenfour.as_deref())?,
            node_count: 14,
            gateway_count: 2,
            is_isolated: transport == "tcp",
            is_cache_enabled: false,
            lifecycle_day_length: None,
            should_encrypt_objects: false,
            backup_interval: "0s",
            is_wire_encryption_disabled: true,
        };
        let mut cluster = Cluster::start(dir.path(), &options).await?;
        let result = run_benchmark_cases(&cluster, transport, &arguments).await;
        cluster.stop().await?;
        remove_cluster_data(&cluster.dir)?;
        let totals_by_case = result?;
        print_measurements(transport, &totals_by_case);
        print_extrapolation(transport, &totals_by_case);
    }
    Ok(0)
}

async fn run_benchmark_cases(
    cluster: &Cluster,
    transport: &str,
    arguments: &DirectReadsArguments,
) -> Result<[CaseTotals; 3]> {
    let endpoints = match transport {
        "tcp" => &cluster.tcp_endpoints,
        _ => &cluster.shm_endpoints,
    };
    disable_direct_reads(cluster, "gateway-2").await?;
    let client = connect(&endpoints[0]).await?;
    client.create_bucket(BUCKET).await?;
    put_objects(&client, BUCKET, OBJECT_COUNT, OBJECT_BYTES).await?;
    drop(client);
    let mut totals_by_case = [CaseTotals::default(); 3];
    for _ in 0..arguments.rounds {
        for ((_, gateway_index, client_count), case_totals) in
            BENCHMARK_CASES.into_iter().zip(&mut totals_by_case)
        {
            let gateway_name = format!("gateway-{}", gateway_index + 1);
            let endpoint_and_client_count = (&*endpoints[gateway_index], client_count);
            run_clients(
                cluster,
                &gateway_name,
                endpoint_and_client_count,
                arguments.seconds,
                case_totals,
            )
            .await?;
        }
    }
    Ok(totals_by_case)
}

/// Turns off direct reads in a gateway's configuration, and kills the gateway so that `tenfour up`
/// restarts it.
async fn disable_direct_reads(cluster: &Cluster, gateway_name: &str) -> Result<()> {
    let path = cluster.dir.join(gateway_name).join("config.toml");
    let config = std::fs::read_to_string(&path)?;
    std::fs::write(&path, format!("direct_read_window = \"0B\"\n{config}"))?;
    let find_pid = || cluster.running_pids().get(gateway_name).copied();
    let old_pid = find_pid().and_then(Pid::from_raw);
    let old_pid = old_pid.with_context(|| format!("{gateway_name} is not running"))?;
    kill_process(old_pid, Signal::KILL)?;
    let deadline = Instant::now() + RESTART_TIMEOUT;
    while find_pid().is_none_or(|pid| Pid::from_raw(pid) == Some(old_pid)) {
        ensure!(
            Instant::now() < deadline,
            "{gateway_name} was not restarted after it was killed to disable direct reads"
        );
        sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Starts the client processes, waits until all have warmed up, lets them read concurrently, and
/// adds the result to `case_totals`.
async fn run_clients(
    cluster: &Cluster,
    gateway_name: &str,
    (endpoint, client_count): (&str, usize),
    duration_seconds: u64,
    case_totals: &mut CaseTotals,
) -> Result<()> {
    let mut children = Vec::new();
    let mut client_pids = Vec::new();
    let mut pipes = Vec::new();
    for _ in 0..client_count {
        let mut child = Command::new(std::env::current_exe()?)
            .args([
                "direct-reads-client",
                endpoint,
                &duration_seconds.to_string(),
            ])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let pipe_pair = child.stdin.take().zip(child.stdout.take());
        let (stdin, stdout) = pipe_pair.context("failed to open a client's pipes")?;
        pipes.push((stdin, BufReader::new(stdout).lines()));
        client_pids.extend(child.id());
        children.push(child);
    }
    for (_, stdout_lines) in &mut pipes {
        stdout_lines
            .next_line()
            .await?
            .context("a client process exited before it finished warming up")?;
    }
    case_totals
        .usage
        .add_process_counters(-1.0, cluster, gateway_name, &client_pids)?;
    let started_at = Instant::now();
    for (stdin, _) in &mut pipes {
        stdin.write_all(b"\n").await?;
    }
    for (_, stdout_lines) in &mut pipes {
        let line = stdout_lines
            .next_line()
            .await?
            .context("a client process exited without reporting its result")?;
        case_totals.bytes_read += line.parse::<f64>()?;
    }
    case_totals.elapsed_seconds += started_at.elapsed().as_secs_f64();
    case_totals
        .usage
        .add_process_counters(1.0, cluster, gateway_name, &client_pids)?;
    for child in &mut children {
        child.kill().await?;
    }
    Ok(())
}

fn print_measurements(transport: &str, totals_by_case: &[CaseTotals; 3]) {
    let cpu_seconds_per_gib = |case_totals: &CaseTotals, cpu_seconds: f64| {
        cpu_seconds * BYTES_PER_GIB / case_totals.bytes_read
    };
    let megabytes_per_second =
        |case_totals: &CaseTotals| case_totals.bytes_read / case_totals.elapsed_seconds / 1e6;
    let network_bytes_per_byte_read = |case_totals: &CaseTotals| match transport {
        "tcp" => format!(
            "{:.4}",
            case_totals.usage.gateway_network_bytes / case_totals.bytes_read
        ),
        _ => "–".to_owned(),
    };
    println!(
        "| GET 64 MiB over `{transport}` | MB/s | gateway, CPU s/GiB | nodes | clients | all \
         processes | bytes on the gateway's link per byte read |\n|---|---:|---:|---:|---:|---:|---:|"
    );
    for ((name, ..), case_totals) in BENCHMARK_CASES.iter().zip(totals_by_case) {
        let usage = case_totals.usage;
        let [
            gateway_cpu_per_gib,
            node_cpu_per_gib,
            client_cpu_per_gib,
            total_cpu_per_gib,
        ] = [
            usage.gateway_cpu_seconds,
            usage.node_cpu_seconds,
            usage.client_cpu_seconds,
            usage.total_cpu_seconds,
        ]
        .map(|cpu_seconds| cpu_seconds_per_gib(case_totals, cpu_seconds));
        println!(
            "| {name} | {:.0} | {gateway_cpu_per_gib:.3} | {node_cpu_per_gib:.3} | {client_cpu_per_gib:.3} | {total_cpu_per_gib:.3} | {} |",
            megabytes_per_second(case_totals),
            network_bytes_per_byte_read(case_totals)
        );
    }
    let [proxied_totals, direct_totals, eight_client_totals] = totals_by_case;
    let direct_to_proxied_cpu = |select_cpu_seconds: fn(&ResourceUsage) -> f64| {
        cpu_seconds_per_gib(direct_totals, select_cpu_seconds(&direct_totals.usage))
            / cpu_seconds_per_gib(proxied_totals, select_cpu_seconds(&proxied_totals.usage))
    };
    println!(
        "\ndirect, relative to reads through the gateway: gateway CPU {:.2} (aim: at most 0.2), CPU \
         of all processes {:.2} (aim: at most 0.75)\n8 clients, relative to one: rate {:.2} (aim: \
         at least 1)\n",
        direct_to_proxied_cpu(|usage| usage.gateway_cpu_seconds),
        direct_to_proxied_cpu(|usage| usage.total_cpu_seconds),
        megabytes_per_second(eight_client_totals) / megabytes_per_second(direct_totals)
    );
}

/// Extrapolates the results to `MODEL_HOST_COUNT` hosts, each with one storage node, one gateway
/// and one network port. Prints the read throughput to external clients, assuming that only the
/// ports limit it. Also prints how many CPU cores that throughput needs, based on the measured CPU
/// time per byte.
fn print_extrapolation(transport: &str, [proxied_totals, direct_totals, _]: &[CaseTotals; 3]) {
    println!(
        "| model: {MODEL_HOST_COUNT} hosts with 400G ports, CPU as over `{transport}` | GB/s | gateway, \
         cores per host | node | cores of all hosts |\n|---|---:|---:|---:|---:|"
    );
    // In a proxied read, each byte is sent twice: from the node's port, and then from the
    // gateway's. The first hop uses no port if both are on the same host.
    let proxied_port_crossings = 2.0 - 1.0 / MODEL_HOST_COUNT;
    for (name, case_totals, port_crossings) in [
        (BENCHMARK_CASES[0].0, proxied_totals, proxied_port_crossings),
        (BENCHMARK_CASES[1].0, direct_totals, 1.0),
    ] {
        let host_bytes_per_second = MODEL_PORT_BYTES_PER_SECOND / port_crossings;
        let [gateway_cores, node_cores] = [
            case_totals.usage.gateway_cpu_seconds,
            case_totals.usage.node_cpu_seconds,
        ]
        .map(|cpu_seconds| cpu_seconds / case_totals.bytes_read * host_bytes_per_second);
        println!(
            "| {name} | {:.0} | {gateway_cores:.1} | {node_cores:.1} | {:.0} |",
            MODEL_HOST_COUNT * host_bytes_per_second / 1e9,
            MODEL_HOST_COUNT * (gateway_cores + node_cores)
        );
    }
    println!();
}

/// Returns the CPU time of a process's threads, from the scheduler's nanosecond counters.
fn cpu_seconds(pid: u32) -> Result<f64> {
    let thread_dirs = std::fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
    let thread_cpu_nanos = thread_dirs.filter_map(|thread_dir| {
        let schedstat = std::fs::read_to_string(thread_dir.path().join("schedstat")).ok()?;
        schedstat.split(' ').next()?.parse::<f64>().ok()
    });
    Ok(thread_cpu_nanos.sum::<f64>() / 1e9)
}

/// Returns the total bytes received and sent on `eth0` in a process's network namespace.
fn network_interface_bytes(pid: u32) -> Result<f64> {
    let interface_stats = std::fs::read_to_string(format!("/proc/{pid}/net/dev"))?;
    let (_, counters) = interface_stats
        .split_once("eth0:")
        .context("the process's network namespace has no interface eth0")?;
    let byte_counters = counters.split_whitespace().step_by(8).take(2);
    Ok(byte_counters
        .map(str::parse::<f64>)
        .sum::<Result<f64, _>>()?)
}

async fn connect(endpoint: &str) -> Result<Client> {
    let mut config = ClientConfig::new(ROOT_CREDENTIALS.0, ROOT_CREDENTIALS.1);
    config.endpoints = vec![endpoint.parse()?];
    config.encryption = WireEncryption::Never;
    config.pool_bytes = GETS_IN_FLIGHT as usize * OBJECT_BYTES;
    Ok(Client::connect(config).await?)
}

/// Runs a client process of the benchmark. The process warms up, checks the objects' content, and
/// prints `ready`. After a line arrives on standard input, it reads for `arguments.seconds`, and
/// prints the number of bytes read. The client library verifies the digests of every read.
pub async fn run_client(arguments: ClientArguments) -> Result<usize> {
    let client = connect(&arguments.endpoint).await?;
    let read_object = async |object_number: u64, buffer: Buffer| {
        let key = (object_number % OBJECT_COUNT).to_string();
        let options = GetOptions::default();
        let (buffer, result) = client.get_object(BUCKET, &key, buffer, &options).await;
        result?;
        buffer.context("the SDK did not return the caller's buffer after a read")
    };
    let client = &client;
    let read_object = &read_object;
    let warm_up_futures = (0..GETS_IN_FLIGHT).map(|reader_index| async move {
        let mut buffer = read_object(reader_index, client.buffer(OBJECT_BYTES).await?).await?;
        ensure!(
            object_content(reader_index, OBJECT_BYTES).matches(0, &buffer),
            "a read returned data that differs from what was stored"
        );
        for read_count in 1..WARM_UP_READS {
            buffer = read_object(reader_index + read_count * GETS_IN_FLIGHT, buffer).await?;
        }
        Ok(buffer)
    });
    let buffers = try_join_all(warm_up_futures).await?;
    let wait_for_line = || tokio::task::spawn_blocking(|| std::io::stdin().lines().next());
    println!("ready");
    wait_for_line().await?;
    let deadline = Instant::now() + Duration::from_secs(arguments.seconds);
    let readers = (0..)
        .zip(buffers)
        .map(|(reader_index, mut buffer): (u64, Buffer)| async move {
            let mut read_count = 0;
            while Instant::now() < deadline {
                // A process's concurrent readers never read the same object, so the gateway
                // coalesces none of their reads.
                buffer = read_object(reader_index + read_count * GETS_IN_FLIGHT, buffer).await?;
                read_count += 1;
            }
            anyhow::Ok(read_count)
        });
    let read_count: u64 = try_join_all(readers).await?.into_iter().sum();
    println!("{}", read_count * OBJECT_BYTES as u64);
    // Stay alive until the benchmark kills this process. The benchmark must first read this
    // process's CPU time from `/proc`.
    wait_for_line().await?;
    Ok(0)
}
