//! Selects this process's erasure encoder according to the `codec` option, and logs which one was
//! chosen and why.

use anyhow::{Context, Result};
use std::sync::Arc;
use tenfour_erasure::Codec;
use tenfour_gateway::Gateway;
use tenfour_gpu::{Gpu, OffloadPolicy};

/// A gateway's erasure codec, and the GPU that it uses, if any.
pub struct ErasureEncoder {
    codec: Arc<dyn Codec>,
    gpu: Option<Gpu>,
}

/// Checks that the named codec is available on this machine, so that an error is reported before
/// any process is started.
pub fn check_codec_available(codec_name: &str) -> Result<()> {
    match codec_name {
        "auto" | "cpu" => Ok(()),
        "gpu" => Gpu::detect().map(drop).context("cannot use codec = gpu"),
        name => cpu_codec_by_name(name).map(drop),
    }
}

/// Opens the named codec. With `auto`, the GPU is not used until [`ErasureEncoder::calibrate`] has
/// benchmarked it.
pub fn open_encoder(codec_name: &str) -> Result<ErasureEncoder> {
    let best_cpu_codec = tenfour_erasure::best_codec;
    let cpu_count = std::thread::available_parallelism().map_or(1, usize::from);
    let make_gpu_encoder = |gpu: Gpu| ErasureEncoder {
        codec: gpu.codec(),
        gpu: Some(gpu),
    };
    match codec_name {
        "cpu" => Ok(cpu_encoder(best_cpu_codec(), "codec = cpu")),
        "gpu" => Gpu::open(best_cpu_codec(), OffloadPolicy::Always, cpu_count)
            .map(make_gpu_encoder)
            .context("cannot use codec = gpu"),
        "auto" => Ok(
            match Gpu::open(best_cpu_codec(), OffloadPolicy::Measured, cpu_count) {
                Ok(gpu) => make_gpu_encoder(gpu),
                Err(error) => cpu_encoder(best_cpu_codec(), &format!("no GPU: {}", error.reason)),
            },
        ),
        name => Ok(cpu_encoder(
            cpu_codec_by_name(name)?,
            "named in the `codec` option",
        )),
    }
}

fn cpu_codec_by_name(name: &str) -> Result<Arc<dyn Codec>> {
    tenfour_erasure::codec_by_name(name).with_context(|| {
        let names: Vec<_> = tenfour_erasure::all_codecs()
            .iter()
            .map(|codec| codec.name())
            .collect();
        format!(
            "invalid codec = {name:?}: must be auto, cpu, gpu, or one of this machine's encoders: \
             {}",
            names.join(", ")
        )
    })
}

fn cpu_encoder(codec: Arc<dyn Codec>, reason: &str) -> ErasureEncoder {
    tracing::info!(codec = codec.name(), reason, "encoding on the CPU");
    ErasureEncoder { codec, gpu: None }
}

impl ErasureEncoder {
    pub fn codec(&self) -> Arc<dyn Codec> {
        self.codec.clone()
    }

    /// Registers the gateway's buffer pool with the GPU for direct access, and benchmarks the GPU
    /// against the CPU. Takes less than a second. If no operation benefits from the GPU, releases
    /// the GPU for other processes to use.
    pub fn calibrate(&mut self, gateway: &Gateway) {
        let Some(gpu) = &self.gpu else { return };
        let pool = gateway.pool().clone();
        let address_range = pool.address_range();
        if let Err(error) = gpu.register(pool, address_range.start, address_range.len()) {
            tracing::warn!(
                %error,
                "failed to register the buffer pool with the GPU; stripes will need an extra copy"
            );
        }
        match gpu.measure() {
            Ok(costs) if !gpu.is_useful() => {
                tracing::info!(
                    %gpu,
                    %costs,
                    "encoding on the CPU and releasing the GPU: the benchmark showed no benefit \
                     from the GPU for any operation"
                );
            }
            Ok(costs) => {
                tracing::info!(
                    codec = self.codec.name(),
                    %gpu,
                    %costs,
                    "encoding on the GPU and the CPU"
                );
            }
            Err(error) => tracing::warn!(%error, %gpu, "failed to benchmark the GPU"),
        }
        // Do not release a GPU that has failed, so that its counters are still reported.
        let should_release = !gpu.is_useful() && gpu.failure().is_none();
        if let Some(gpu) = self.gpu.take_if(|_| should_release) {
            gpu.release();
        }
    }

    pub fn counters(&self) -> impl Iterator<Item = (String, u64)> {
        let counters = self.gpu.iter().flat_map(Gpu::counters);
        counters.map(|(name, value)| (name.to_owned(), value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codec_names_are_validated() {
        for name in ["auto", "cpu", "scalar"] {
            check_codec_available(name).unwrap();
        }
        assert_eq!(open_encoder("scalar").unwrap().codec().name(), "scalar");
        assert_eq!(
            open_encoder("cpu").unwrap().codec().name(),
            tenfour_erasure::best_codec().name()
        );
        let error = check_codec_available("abacus").unwrap_err().to_string();
        assert!(
            error.contains("auto, cpu, gpu") && error.contains("scalar"),
            "{error}"
        );
    }

    /// Without a GPU, the error must name the libraries that were searched for.
    #[test]
    fn gpu_codec_opens_or_reports_missing_libraries() {
        let has_gpu = Gpu::detect().is_ok();
        assert_eq!(check_codec_available("gpu").is_ok(), has_gpu);
        if let Err(error) = check_codec_available("gpu") {
            let message = format!("{error:#}");
            assert!(
                tenfour_gpu::CUDA_LIBRARIES
                    .iter()
                    .all(|library| message.contains(library)),
                "{message}"
            );
            assert!(open_encoder("gpu").is_err() && open_encoder("auto").is_ok());
        }
    }
}
