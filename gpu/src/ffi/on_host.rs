//! A mock [`Device`] for tests. It runs the CUDA kernels of `kernel/code.cu` on the CPU, after
//! building them with the local C++ compiler.
//!
//! The kernels are compiled on first use, so that building the crate does not need a C++ compiler.
//! Without a compiler, the tests are skipped with a message. If the environment variable `CI` is
//! set, they fail instead.

use std::ffi::c_void;
use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;

use libloading::Library;
use tenfour_types::limits::{DATA_SHARDS, SHARD_BYTES_MAX, TOTAL_SHARDS};

use crate::device::{Device, DeviceError, InputLocation, Slot, StripeJob, group_by_operation};
use crate::host_memory::RegisteredRanges;
use crate::work::{Kernel, KernelLaunch, StripeOperation, split_into_launches};

type HostKernel = unsafe extern "C" fn(u32, u32, *const c_void, *const c_void);

/// The compiled kernels, in the order of [`Kernel::ALL`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct HostKernels([HostKernel; Kernel::ALL.len()]);

/// Returns the kernels, which are compiled on first use. Returns `None` if there is no compiler.
pub(crate) fn host_kernels() -> Option<HostKernels> {
    static HOST_KERNELS: OnceLock<Option<HostKernels>> = OnceLock::new();
    *HOST_KERNELS.get_or_init(|| {
        compile_shared_library("src/kernel/on_host.cpp", "code.so").map(load_kernels)
    })
}

/// Compiles a source file of this crate into a shared library, and returns the temporary directory
/// that holds it. Returns `None` if there is no C++ compiler.
pub(crate) fn compile_shared_library(
    source_file: &str,
    library_name: &str,
) -> Option<tempfile::TempDir> {
    let dir = tempfile::tempdir().unwrap();
    let source_path = Path::new(env!("CARGO_MANIFEST_DIR")).join(source_file);
    let preferred_compiler = std::env::var("CXX").ok();
    for compiler in preferred_compiler
        .as_deref()
        .into_iter()
        .chain(["c++", "g++", "clang++"])
    {
        let mut command = Command::new(compiler);
        command.args([
            "-std=c++17",
            "-O2",
            "-Wall",
            "-Wextra",
            "-Werror",
            "-Wno-unknown-pragmas",
            "-shared",
            "-fPIC",
        ]);
        let Ok(output) = command
            .arg("-o")
            .arg(dir.path().join(library_name))
            .arg(&source_path)
            .output()
        else {
            continue;
        };
        assert!(
            output.status.success(),
            "{compiler} failed to compile the GPU test library: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        return Some(dir);
    }
    assert!(
        std::env::var_os("CI").is_none(),
        "no C++ compiler found: install g++ or clang++, or set CXX"
    );
    eprintln!("skipped: no C++ compiler (g++, clang++ or $CXX) to compile the CUDA kernels");
    None
}

fn load_kernels(library_dir: tempfile::TempDir) -> HostKernels {
    // SAFETY: the library is built from this crate's source, and has no initialisers.
    let library = unsafe { Library::new(library_dir.path().join("code.so")) }.unwrap();
    // Leak the library, so that no function pointer outlives its code.
    let library: &'static Library = Box::leak(Box::new(library));
    HostKernels(Kernel::ALL.map(|kernel| {
        let symbol_name = format!("{}_on_host", kernel.name());
        // SAFETY: on_host.cpp defines a function with this signature for each kernel.
        *unsafe { library.get::<HostKernel>(symbol_name.as_bytes()) }.unwrap()
    }))
}

/// A mock device that runs the kernels on the CPU. All jobs are complete when `launch` returns.
#[derive(Debug)]
pub(crate) struct HostDevice {
    kernels: HostKernels,
}

impl HostDevice {
    pub(crate) fn new(kernels: HostKernels) -> Self {
        Self { kernels }
    }
}

/// The buffer for one stripe (a *slot*). On a GPU, a slot has both host and device memory. Here one
/// allocation serves as both.
#[derive(Debug)]
pub(crate) struct HostSlot {
    pub(crate) memory: Vec<u8>,
    output_range: std::ops::Range<usize>,
}

impl HostSlot {
    pub(crate) fn new() -> Self {
        Self {
            memory: vec![0; TOTAL_SHARDS * SHARD_BYTES_MAX],
            output_range: 0..0,
        }
    }

    /// Sets `output_range` to the part of `memory` that will hold the output shards of `operation`.
    pub(crate) fn set_output_range(&mut self, operation: &StripeOperation, shard_bytes: usize) {
        let start = DATA_SHARDS * shard_bytes;
        self.output_range = start..start + operation.output_indices().len() * shard_bytes;
    }

    pub(crate) fn output_shards_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.output_range.clone()]
    }
}

impl Slot for HostSlot {
    fn inputs(&mut self) -> &mut [u8] {
        &mut self.memory
    }

    fn outputs(&self) -> &[u8] {
        &self.memory[self.output_range.clone()]
    }
}

impl Device for HostDevice {
    type Slot = HostSlot;

    fn name(&self) -> String {
        "host CPU".to_owned()
    }

    fn allocate_slot(&mut self) -> Result<HostSlot, DeviceError> {
        Ok(HostSlot::new())
    }

    fn registrations(&self) -> RegisteredRanges {
        RegisteredRanges::default()
    }

    fn launch(
        &mut self,
        _lane: usize,
        jobs: &mut [StripeJob<HostSlot>],
    ) -> Result<(), DeviceError> {
        let mut slot_addresses = Vec::new();
        for job in jobs.iter_mut() {
            assert!(
                job.source_locations
                    .iter()
                    .all(|input| matches!(input, InputLocation::Staged)),
                "the mock GPU device cannot read source shards from registered memory"
            );
            job.slot.set_output_range(&job.work, job.shard_bytes);
            slot_addresses.push(job.slot.memory.as_mut_ptr().expose_provenance() as u64);
        }
        for (operation, stripes) in
            group_by_operation(jobs, |job_index, _| slot_addresses[job_index])
        {
            let coefficient_words = operation.coefficient_words();
            for KernelLaunch {
                block_count,
                stripes,
                stripes_parameter,
            } in split_into_launches(&stripes)
            {
                let kernel = self.kernels.0[operation.kernel as usize];
                // SAFETY: every stripe is in the slot of one of `jobs`, which are borrowed
                // exclusively. The parameters match the kernel's signature.
                unsafe {
                    kernel(
                        block_count,
                        stripes,
                        (&raw const *stripes_parameter).cast(),
                        coefficient_words.as_ptr().cast(),
                    );
                };
            }
        }
        Ok(())
    }

    fn is_done(&mut self, _lane: usize) -> Result<bool, DeviceError> {
        Ok(true)
    }
}
