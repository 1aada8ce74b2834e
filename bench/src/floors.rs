//! `tenfour bench floors`: measures, in isolation, the basic operations that serving an S3 request
//! needs: round trips, disk I/O, copies and hashes. Their costs are lower bounds (floors) for the
//! cost of a request on this machine.

use crate::output::write_json;
use anyhow::{Context, Result};
use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::{Mode, OFlags};
use rustix::time::{ClockId, clock_gettime};
use serde::Serialize;
use std::fs::File;
use std::hint::black_box;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tenfour_daemon::table;
use tenfour_erasure::{Md5, crc64};

const MIB: usize = 1 << 20;
const BLOCK_BYTES: usize = 4096;
/// Size of the test file, and of the memory buffer that is copied and hashed. Chosen to exceed the
/// CPU's caches.
const DATA_SET_MIB: usize = 256;
/// Number of concurrent reads or writes when measuring disk throughput. It is close to the number
/// of shards in an erasure-coded stripe.
const DISK_THREADS: usize = 16;
const MEASUREMENT_DURATION: Duration = Duration::from_millis(200);

const WRITE_NAME: &str = "1 MiB written and flushed, 16 at once";
const READ_NAME: &str = "1 MiB read directly, 16 at once";
const COPY_NAME: &str = "1 MiB copied";
const CRC_NAME: &str = "CRC-64 of 1 MiB";

/// Options of `tenfour bench floors`.
#[derive(clap::Args, Clone, Debug)]
pub struct FloorsArguments {
    /// A directory on the disk to measure. A temporary file of 256 MiB is created in it.
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Also write the results to this file as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// The cost of one operation.
#[derive(Serialize)]
struct OperationCost {
    name: &'static str,
    elapsed_us: f64,
    cpu_us: f64,
}

/// The least CPU time that the servers need for a MiB, in microseconds. A copy stands for each
/// transfer, as over `shm`, and encoding with its CRCs counts as one CRC.
#[derive(Clone, Copy, Serialize)]
pub(crate) struct RequestFloors {
    /// Copy + CRC + 1.4 × (copy + CRC + write).
    pub(crate) put_us_per_mib: f64,
    /// Read + 2 × copy + CRC, for data that is not cached.
    pub(crate) get_us_per_mib: f64,
}

impl RequestFloors {
    pub(crate) fn measure(dir: &Path) -> io::Result<Self> {
        let mut costs = measure_disk(dir)?;
        costs.extend(measure_memory()?);
        let [copy, crc, write, read] = [COPY_NAME, CRC_NAME, WRITE_NAME, READ_NAME].map(|name| {
            costs
                .iter()
                .find(|cost| cost.name == name)
                .map_or(f64::NAN, |cost| cost.cpu_us)
        });
        Ok(Self {
            put_us_per_mib: copy + crc + 1.4 * (copy + crc + write),
            get_us_per_mib: read + 2.0 * copy + crc,
        })
    }
}

pub fn run(arguments: &FloorsArguments) -> Result<()> {
    let mut costs = measure_round_trips()?;
    let dir = &arguments.dir;
    costs.extend(
        measure_disk(dir)
            .with_context(|| format!("failed to measure direct I/O in {}", dir.display()))?,
    );
    costs.extend(measure_memory()?);
    let format_row = |cost: &OperationCost| {
        vec![
            cost.name.to_owned(),
            format!("{:.1}", cost.elapsed_us),
            format!("{:.1}", cost.cpu_us),
        ]
    };
    table::print(
        &["operation", "elapsed µs", "CPU µs"],
        &costs.iter().map(format_row).collect::<Vec<_>>(),
    );
    if let Some(path) = &arguments.json {
        let json_report = serde_json::json!({ "rows": costs });
        write_json(path, &json_report)?;
    }
    Ok(())
}

/// Times `run_operations`, which returns the number of operations that it ran. Returns the mean
/// cost of one operation.
fn measure_mean_cost(
    name: &'static str,
    run_operations: impl FnOnce() -> io::Result<usize>,
) -> io::Result<OperationCost> {
    let read_process_cpu_us = || {
        let time = clock_gettime(ClockId::ProcessCPUTime);
        time.tv_sec as f64 * 1e6 + time.tv_nsec as f64 / 1e3
    };
    let start_time = Instant::now();
    let initial_cpu_us = read_process_cpu_us();
    let operation_count = run_operations()? as f64;
    Ok(OperationCost {
        name,
        elapsed_us: start_time.elapsed().as_secs_f64() * 1e6 / operation_count,
        cpu_us: (read_process_cpu_us() - initial_cpu_us) / operation_count,
    })
}

/// Calls `operation` repeatedly for `MEASUREMENT_DURATION`, passing it the iteration number.
/// Returns the mean cost per call.
fn measure_repeatedly(
    name: &'static str,
    mut operation: impl FnMut(usize) -> io::Result<()>,
) -> io::Result<OperationCost> {
    measure_mean_cost(name, || {
        let start_time = Instant::now();
        let mut iteration_count = 0;
        while iteration_count == 0 || start_time.elapsed() < MEASUREMENT_DURATION {
            operation(iteration_count)?;
            iteration_count += 1;
        }
        Ok(iteration_count)
    })
}

fn measure_round_trips() -> io::Result<Vec<OperationCost>> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let client = TcpStream::connect(listener.local_addr()?)?;
    let (server, _) = listener.accept()?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let new_eventfd = || eventfd(0, EventfdFlags::CLOEXEC).map(File::from);
    let request_eventfd = new_eventfd()?;
    let response_eventfd = new_eventfd()?;
    Ok(vec![
        measure_ping_pong("TCP round trip", (&client, &client), (&server, &server), 8)?,
        measure_ping_pong(
            "eventfd round trip",
            (&response_eventfd, &request_eventfd),
            (&request_eventfd, &response_eventfd),
            8,
        )?,
        measure_ping_pong(
            "1 MiB over TCP",
            (&client, &client),
            (&server, &server),
            MIB,
        )?,
    ])
}

/// Times round trips to another thread. Each request is `request_bytes` long, and each response is
/// 8 bytes.
fn measure_ping_pong<S: Read + Write + Send>(
    name: &'static str,
    (mut client_input, mut client_output): (S, S),
    (mut server_input, mut server_output): (S, S),
    request_bytes: usize,
) -> io::Result<OperationCost> {
    const PING: u8 = 1;
    const STOP: u8 = 2;
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let mut request = vec![0; request_bytes];
            while server_input.read_exact(&mut request).is_ok()
                && request[0] == PING
                && server_output.write_all(&[PING; 8]).is_ok()
            {}
        });
        let request = vec![PING; request_bytes];
        let cost = measure_repeatedly(name, |_| {
            client_output.write_all(&request)?;
            client_input.read_exact(&mut [0; 8])
        });
        client_output.write_all(&vec![STOP; request_bytes])?;
        cost
    })
}

/// Runs `use_buffer` with a block-aligned buffer of 1 MiB.
fn with_aligned_buffer<T>(use_buffer: impl FnOnce(&mut [u8]) -> T) -> T {
    let mut memory = vec![0x5a; MIB + BLOCK_BYTES];
    let aligned_offset = memory.as_ptr().align_offset(BLOCK_BYTES);
    use_buffer(&mut memory[aligned_offset..aligned_offset + MIB])
}

/// Calls `read_or_write` on every 1 MiB chunk of the file, from `DISK_THREADS` threads. Returns the
/// number of chunks.
fn transfer_file_in_parallel(
    read_or_write: impl Fn(&mut [u8], u64) -> io::Result<()> + Sync,
) -> io::Result<usize> {
    let run_thread = |first_chunk_index: usize| {
        let mut offsets = (first_chunk_index..DATA_SET_MIB)
            .step_by(DISK_THREADS)
            .map(|chunk_index| (chunk_index * MIB) as u64);
        with_aligned_buffer(|buffer| offsets.try_for_each(|offset| read_or_write(buffer, offset)))
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..DISK_THREADS)
            .map(|first_chunk_index| scope.spawn(move || run_thread(first_chunk_index)))
            .collect();
        for thread in threads {
            thread
                .join()
                .map_err(|_| io::Error::other("a disk I/O thread of the benchmark panicked"))??;
        }
        Ok(DATA_SET_MIB)
    })
}

fn measure_disk(dir: &Path) -> io::Result<Vec<OperationCost>> {
    let temporary_file = tempfile::NamedTempFile::new_in(dir)?;
    let flags = OFlags::RDWR | OFlags::DIRECT | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(
        temporary_file.path(),
        flags,
        Mode::empty(),
    )?);
    file.set_len((DATA_SET_MIB * MIB) as u64)?;
    let write_and_flush = |buffer: &mut [u8], offset| {
        file.write_all_at(buffer, offset)
            .and_then(|()| file.sync_data())
    };
    let scattered_offset =
        |iteration: usize| (iteration * 7919 * BLOCK_BYTES % (DATA_SET_MIB * MIB)) as u64;
    with_aligned_buffer(|buffer| {
        let block = &mut buffer[..BLOCK_BYTES];
        Ok(vec![
            measure_mean_cost(WRITE_NAME, || transfer_file_in_parallel(write_and_flush))?,
            measure_mean_cost(READ_NAME, || {
                transfer_file_in_parallel(|buffer, offset| file.read_exact_at(buffer, offset))
            })?,
            measure_repeatedly("4 KiB read directly", |count| {
                file.read_exact_at(block, scattered_offset(count))
            })?,
            measure_repeatedly("4 KiB written and flushed", |count| {
                write_and_flush(block, scattered_offset(count))
            })?,
        ])
    })
}

fn measure_memory() -> io::Result<Vec<OperationCost>> {
    let data = vec![0x5a_u8; DATA_SET_MIB * MIB];
    let mut copy_destination = vec![1; MIB];
    let measure_on_chunks = |name, operation: &mut dyn FnMut(&[u8])| {
        measure_repeatedly(name, |iteration| {
            operation(black_box(&data[iteration % DATA_SET_MIB * MIB..][..MIB]));
            Ok(())
        })
    };
    Ok(vec![
        measure_on_chunks(COPY_NAME, &mut |chunk| {
            black_box(&mut copy_destination).copy_from_slice(chunk);
        })?,
        measure_on_chunks(CRC_NAME, &mut |chunk| {
            black_box(crc64(chunk));
        })?,
        measure_on_chunks("MD5 of 1 MiB", &mut |chunk| {
            let mut md5 = Md5::new();
            md5.update(chunk);
            black_box(md5.finish());
        })?,
    ])
}
