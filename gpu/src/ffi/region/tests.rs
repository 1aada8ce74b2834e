//! Tests `CudaRegion` (a range of an application's GPU memory) with the mock CUDA driver in
//! `tests/driver/cuda.cpp`. The mock makes the process crash if the CPU accesses device memory
//! directly.
//!
//! The mock replaces `libcuda.so` through `LD_LIBRARY_PATH`, which the dynamic loader reads only at
//! process start. The tests therefore run in a child process.

use std::fs::File;
use std::io::Seek as _;
use std::os::unix::fs::FileExt as _;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use cudarc::driver::result;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::ffi::context::CudaContext;
use crate::ffi::{PinnedMemory, on_host};

/// Device memory that the test allocates and owns, as an application would.
struct DeviceAllocation {
    context: Arc<CudaContext>,
    start_address: u64,
    size_bytes: usize,
    is_freed: Arc<AtomicBool>,
}

impl DeviceAllocation {
    fn new(size_bytes: usize) -> Self {
        let context = CudaContext::open(0).unwrap();
        let _context_guard = context.enter_scoped().unwrap();
        // SAFETY: a context is current.
        let start_address = unsafe { result::malloc_sync(size_bytes) }.unwrap();
        Self {
            context,
            start_address,
            size_bytes,
            is_freed: Arc::default(),
        }
    }

    /// Returns a non-owning view of `range`. The caller must keep the allocation alive while the
    /// view is in use.
    fn borrow_range(&self, range: Range<usize>) -> BorrowedRange {
        BorrowedRange(self.start_address + range.start as u64, range.len())
    }
}

impl Drop for DeviceAllocation {
    fn drop(&mut self) {
        let _context_guard = self.context.enter_scoped().unwrap();
        // SAFETY: allocated in `new`.
        unsafe { result::free_sync(self.start_address) }.unwrap();
        self.is_freed.store(true, Ordering::Release);
    }
}

// SAFETY: the memory stays allocated until the `DeviceAllocation` is dropped.
unsafe impl CudaMemory for DeviceAllocation {
    fn address(&self) -> u64 {
        self.start_address
    }

    fn bytes(&self) -> usize {
        self.size_bytes
    }

    fn is_writable(&self) -> bool {
        true
    }

    fn filled_by(&self) -> Option<u64> {
        Some(1)
    }
}

/// A start address and a length in bytes. The range owns no memory, and need not be valid.
struct BorrowedRange(u64, usize);

// SAFETY: the tests keep any memory at that address allocated.
unsafe impl CudaMemory for BorrowedRange {
    fn address(&self) -> u64 {
        self.0
    }

    fn bytes(&self) -> usize {
        self.1
    }

    fn is_writable(&self) -> bool {
        false
    }
}

fn random_bytes(byte_count: usize) -> Vec<u8> {
    let mut data = vec![0; byte_count];
    StdRng::seed_from_u64(byte_count as u64).fill_bytes(&mut data);
    data
}

#[test]
#[ignore = "needs the mock driver; run by runs_against_mock_driver"]
fn copies_both_ways_and_hashes_on_device() {
    let devices = CudaDevices::default();
    let region_bytes = (64 << 20) + SUBTREE_BYTES + 5;
    let region = devices.region(DeviceAllocation::new(region_bytes)).unwrap();
    let data = random_bytes(region_bytes);
    region.write(0, &data).unwrap();
    let mut read_back = vec![0; region_bytes];
    region.read(0, &mut read_back).unwrap();
    assert!(read_back == data);
    for length in [
        0,
        1,
        1024,
        SUBTREE_BYTES,
        SUBTREE_BYTES + 1,
        3 * SUBTREE_BYTES + 17,
        region_bytes,
    ] {
        let start_offset = (region_bytes - length).min(48);
        let digest = region.blake3(start_offset..start_offset + length).unwrap();
        assert_eq!(
            digest,
            *blake3::hash(&data[start_offset..start_offset + length]).as_bytes(),
            "{length} bytes"
        );
    }
    region.write(7, b"changed").unwrap();
    region.read(6, &mut read_back[..9]).unwrap();
    assert_eq!(
        read_back[..9],
        [&data[6..7], b"changed", &data[14..15]].concat()
    );
}

#[test]
#[ignore = "needs the mock driver; run by runs_against_mock_driver"]
fn non_device_memory_is_rejected() {
    let devices = CudaDevices::default();
    let allocation = DeviceAllocation::new(10_000);
    let host_buffer = [0_u8; 100];
    let start_address = allocation.start_address;
    let pinned_memory = PinnedMemory::new(&allocation.context, 100).unwrap();
    let region_error = |range: BorrowedRange| devices.region(range).unwrap_err();
    let host_address = host_buffer.as_ptr().expose_provenance() as u64;
    assert_eq!(
        region_error(BorrowedRange(host_address, 100)),
        PointerError::Unknown(host_address)
    );
    assert_eq!(region_error(BorrowedRange(0, 0)), PointerError::Unknown(0));
    let pinned_address = pinned_memory.as_ptr().expose_provenance() as u64;
    assert_eq!(
        region_error(BorrowedRange(pinned_address, 100)),
        PointerError::Host(pinned_address)
    );
    let too_long_error = |address, bytes, available_bytes| PointerError::TooLong {
        address,
        bytes,
        room: available_bytes,
    };
    assert_eq!(
        region_error(allocation.borrow_range(0..10_001)),
        too_long_error(start_address, 10_001, 10_000)
    );
    assert_eq!(
        region_error(allocation.borrow_range(9_000..10_001)),
        too_long_error(start_address + 9_000, 1_001, 1_000)
    );
    assert_eq!(
        region_error(BorrowedRange(start_address, usize::MAX)),
        PointerError::Unknown(start_address)
    );

    let region = devices.region(allocation.borrow_range(100..200)).unwrap();
    let out_of_range_error = too_long_error(start_address + 100, 101, 100);
    assert_eq!(
        region.read(1, &mut [0; 100]),
        Err(out_of_range_error.clone())
    );
    assert_eq!(region.blake3(0..101), Err(out_of_range_error));
    assert_eq!(
        region.write(0, b"x"),
        Err(PointerError::ReadOnly(start_address + 100))
    );

    let is_freed = allocation.is_freed.clone();
    let region = devices.region(allocation).unwrap();
    assert!(!is_freed.load(Ordering::Acquire));
    drop(region);
    assert!(is_freed.load(Ordering::Acquire));
    assert_eq!(
        region_error(BorrowedRange(start_address, 1)),
        PointerError::Unknown(start_address),
        "freed memory should be rejected"
    );
}

#[test]
#[ignore = "needs the mock driver; run by runs_against_mock_driver"]
fn dma_buf_exposes_the_same_bytes() {
    let devices = CudaDevices::default();
    let whole_region = devices.region(DeviceAllocation::new(20_000)).unwrap();
    let data = random_bytes(20_000);
    whole_region.write(0, &data).unwrap();
    let inner_region = devices
        .region(BorrowedRange(whole_region.address() + 8_208, 9_000))
        .unwrap();
    let dma_buf = inner_region.export_dma_buf().unwrap();
    // The mock driver's DMA-BUF is a file whose current position marks the start of the exported
    // range.
    let mut file = File::from(dma_buf.file);
    let start_offset = file.stream_position().unwrap() + dma_buf.offset;
    let mut read_back = vec![0; 9_000];
    file.read_exact_at(&mut read_back, start_offset).unwrap();
    assert!(read_back == data[8_208..17_208]);
    file.write_all_at(b"by another device", start_offset + 3)
        .unwrap();
    inner_region.flush_rdma_writes().unwrap();
    inner_region.read(3, &mut read_back[..17]).unwrap();
    assert_eq!(&read_back[..17], b"by another device");
    let unaligned_region = devices
        .region(BorrowedRange(whole_region.address() + 1, 9_000))
        .unwrap();
    assert!(
        unaligned_region
            .export_dma_buf()
            .unwrap_err()
            .to_string()
            .contains("aligned to 16")
    );
}

#[test]
#[ignore = "needs the mock driver; run by runs_against_mock_driver"]
fn unshareable_memory_can_still_be_copied() {
    let region = CudaDevices::default()
        .region(DeviceAllocation::new(100))
        .unwrap();
    assert!(
        region
            .export_dma_buf()
            .unwrap_err()
            .to_string()
            .contains("DMA-BUF")
    );
    region.write(0, &[7; 100]).unwrap();
    let mut read_back = [0; 100];
    region.read(0, &mut read_back).unwrap();
    assert_eq!(read_back, [7; 100]);
}

#[test]
#[ignore = "needs the mock driver; run by runs_against_mock_driver"]
fn contiguous_mappings_form_one_region() {
    let devices = CudaDevices::default();
    let allocation = DeviceAllocation::new(10_000);
    drop(
        devices
            .region(allocation.borrow_range(100..10_000))
            .unwrap(),
    );
    let available_bytes = 9_900;
    let error = devices
        .region(allocation.borrow_range(100..10_001))
        .unwrap_err();
    assert_eq!(
        error,
        PointerError::TooLong {
            address: allocation.start_address + 100,
            bytes: 9_901,
            room: available_bytes
        }
    );
}

#[test]
fn missing_driver_is_reported() {
    if driver_is_present() {
        return;
    }
    let error = CudaDevices::default()
        .region(BorrowedRange(4096, 1))
        .unwrap_err();
    assert!(error.to_string().contains("libcuda.so"), "{error}");
}

#[test]
fn runs_against_mock_driver() {
    let Some(mock_driver_dir) =
        on_host::compile_shared_library("tests/driver/cuda.cpp", "libcuda.so")
    else {
        return;
    };
    for (test_name, (mock_env_name, mock_env_value)) in [
        (
            "copies_both_ways_and_hashes_on_device",
            ("TENFOUR_TEST_HANGS", "never"),
        ),
        (
            "non_device_memory_is_rejected",
            ("TENFOUR_TEST_HANGS", "never"),
        ),
        (
            "dma_buf_exposes_the_same_bytes",
            ("TENFOUR_TEST_HANGS", "never"),
        ),
        (
            "unshareable_memory_can_still_be_copied",
            ("TENFOUR_TEST_NO_DMA_BUF", "1"),
        ),
        (
            "contiguous_mappings_form_one_region",
            ("TENFOUR_TEST_MAPPING_BYTES", "4096"),
        ),
    ] {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args(["--ignored", test_name])
            .env("LD_LIBRARY_PATH", mock_driver_dir.path())
            .env(mock_env_name, mock_env_value);
        let process_output = command.output().unwrap();
        let stdout = String::from_utf8_lossy(&process_output.stdout);
        let has_passed = process_output.status.success() && stdout.contains("1 passed; 0 failed");
        assert!(
            has_passed,
            "{test_name} failed with the mock CUDA driver: {stdout}{}",
            String::from_utf8_lossy(&process_output.stderr)
        );
    }
}
