//! The checks of a GPU.

use super::card::{Loopback, copy_to_pool};
use super::{BLOCK_BYTES, Measurement, MissingHardware, Setup, compare, random_block};
use anyhow::{Result, bail, ensure};
use std::cell::RefCell;
use std::sync::Arc;
use tenfour_erasure::{Codec, best_codec};
use tenfour_gpu::{Gpu, OffloadPolicy};
use tenfour_rdma::{DeviceMemory, GRANT_TTL_UNLIMITED};
use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS, TOTAL_SHARDS};

fn open_gpu() -> Result<Gpu> {
    Gpu::detect().map_err(|error| MissingHardware(error.reason))?;
    Ok(Gpu::open(best_codec(), OffloadPolicy::Always, 1)?)
}

pub(super) async fn check_gpudirect(setup: &Setup) -> Result<Vec<Measurement>> {
    let gpu = open_gpu()?;
    let loopback = Loopback::connect(setup).await?;
    let Loopback { initiator, target } = &loopback;
    let memory = Arc::new(gpu.allocate_device_memory(BLOCK_BYTES)?.into_region()?);
    let dma_buf = memory.export_dma_buf()?;
    let region = target.pool().adopt_device_memory(DeviceMemory {
        address: memory.address(),
        bytes: BLOCK_BYTES,
        is_writable: true,
        dma_buf_fd: dma_buf.file,
        offset: dma_buf.offset,
        owner: Box::new(memory.clone()),
    });

    let data = random_block();
    let source = copy_to_pool(initiator.pool(), &data).await?;
    let grant = target.grant_device_write(&region, 0..BLOCK_BYTES, GRANT_TTL_UNLIMITED)?;
    let write_time = loopback.time_writes(setup, &source, grant.remote()).await?;
    grant.revoke().await;
    memory.flush_rdma_writes()?;
    let mut written = vec![0; BLOCK_BYTES];
    memory.read(0, &mut written)?;
    compare("a WRITE to GPU memory", &written, &data)?;
    compare(
        "BLAKE3 on the GPU",
        &memory.blake3(0..BLOCK_BYTES)?,
        blake3::hash(&data).as_bytes(),
    )?;

    let data = random_block();
    memory.write(0, &data)?;
    let grant = target.grant_device_read(&region, 0..BLOCK_BYTES, GRANT_TTL_UNLIMITED)?;
    let read_time = loopback.time_reads(setup, grant.remote(), &data).await?;
    grant.revoke().await;
    Ok(vec![
        setup.transfer("WRITE to GPU memory", write_time),
        setup.transfer("READ from GPU memory", read_time),
    ])
}

pub(super) async fn check_encoder(setup: &Setup) -> Result<Vec<Measurement>> {
    let gpu = open_gpu()?;
    let data: [Vec<u8>; DATA_SHARDS] = std::array::from_fn(|_| random_block());
    let data = data.each_ref().map(Vec::as_slice);
    let encode = async |codec: Arc<dyn Codec>| {
        let parity: RefCell<[Vec<u8>; PARITY_SHARDS]> =
            RefCell::new(std::array::from_fn(|_| vec![0; BLOCK_BYTES]));
        let encode_once = async || {
            Ok(codec.encode(
                &data,
                &mut parity.borrow_mut().each_mut().map(Vec::as_mut_slice),
                None,
            )?)
        };
        let time = setup.time(1, encode_once).await?;
        anyhow::Ok((time, parity.into_inner()))
    };
    let (cpu_time, expected_parity) = encode(best_codec()).await?;
    let (gpu_time, parity) = encode(gpu.codec()).await?;
    compare("encoding", &parity.concat(), &expected_parity.concat())?;

    // Lose the first four data shards.
    let mut shards = data.into_iter().chain(parity.iter().map(Vec::as_slice));
    let present: [_; TOTAL_SHARDS] =
        std::array::from_fn(|index| shards.next().filter(|_| index >= PARITY_SHARDS));
    let mut rebuilt = vec![0; PARITY_SHARDS * BLOCK_BYTES];
    let mut outputs: Vec<_> = rebuilt.chunks_mut(BLOCK_BYTES).enumerate().collect();
    gpu.codec().reconstruct(&present, &mut outputs)?;
    compare("reconstruction", &rebuilt, &data[..PARITY_SHARDS].concat())?;

    // The codec silently falls back to the CPU, which would make the comparisons meaningless.
    if let Some(error) = gpu.failure() {
        bail!("the GPU failed, and the CPU took over: {error}");
    }
    let has_offloaded = gpu
        .counters()
        .iter()
        .any(|(name, count)| *name == "gpu_stripes" && *count > 1);
    ensure!(has_offloaded, "the stripes did not run on the GPU");
    Ok(vec![Measurement {
        operation: "encode 10 MiB from host memory",
        bytes: Some(DATA_SHARDS * BLOCK_BYTES),
        time: gpu_time,
        floor_name: "one CPU core",
        floor_time: Some(cpu_time),
    }])
}
