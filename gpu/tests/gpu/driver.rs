//! Tests the CUDA driver calls in `src/ffi` without a GPU. The tests run against a mock
//! `libcuda.so` that is compiled from `driver/cuda.cpp`, and that checks how it is called.
//!
//! The mock is loaded through `LD_LIBRARY_PATH`, which the dynamic loader reads only at process
//! start. The tests therefore run in a child process.

use std::path::Path;
use std::process::{Command, Output};

mod without_a_gpu {
    #[test]
    #[ignore = "needs the mock driver; run by runs_against_mock_driver"]
    fn encodes_many_lengths_from_many_threads() {
        crate::on_device::encodes_many_lengths_from_many_threads();
    }

    #[test]
    #[ignore = "needs the mock driver; run by runs_against_mock_driver"]
    fn rebuilds_every_loss_pattern() {
        crate::on_device::rebuilds_every_loss_pattern();
    }

    #[test]
    #[ignore = "needs the mock driver; run by runs_against_mock_driver"]
    fn registered_memory_is_read_without_staging() {
        crate::on_device::registered_memory_is_read_without_staging();
    }

    #[test]
    #[ignore = "needs the mock driver; run by runs_against_mock_driver"]
    fn device_memory_is_encoded_and_rebuilt_in_place() {
        crate::on_device::device_memory_is_encoded_and_rebuilt_in_place();
    }

    #[test]
    #[ignore = "needs the mock driver; run by runs_against_mock_driver"]
    fn cpu_and_device_are_both_measured() {
        crate::on_device::cpu_and_device_are_both_measured();
    }
}

/// Tests in which environment variables change the mock driver's behaviour.
mod with_configured_mock_driver {
    use std::path::PathBuf;
    use std::sync::Arc;
    use std::sync::mpsc::channel;
    use std::thread;
    use std::time::{Duration, Instant};
    use tenfour_erasure::best_codec;
    use tenfour_gpu::{DeviceError, Gpu, OffloadPolicy, OpenError};
    use tenfour_types::TimeScale;

    /// Runs `call`, and fails the test if it hangs.
    fn run_with_timeout<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
        let (sender, receiver) = channel();
        thread::spawn(move || sender.send(call()));
        receiver
            .recv_timeout(Duration::from_secs(120))
            .expect("the call did not return within 120 s; it is probably blocked in the driver")
    }

    /// Shortens the timeouts, because these tests wait for a mock driver that hangs forever.
    fn shorten_timeouts() {
        TimeScale::try_from(0.1).unwrap().set_for_process();
    }

    #[test]
    #[ignore = "needs the mock driver; run by runs_against_mock_driver"]
    fn old_driver_is_reported() {
        let message = Gpu::open(best_codec(), OffloadPolicy::Always, 1)
            .unwrap_err()
            .to_string();
        assert!(
            message.contains("cuModuleLoadData") && message.contains("device 0: no device, sm_90"),
            "{message}"
        );
    }

    #[test]
    #[ignore = "needs the mock driver; run by runs_against_mock_driver"]
    fn hung_driver_counts_as_absent() {
        shorten_timeouts();
        for policy in [OffloadPolicy::Measured, OffloadPolicy::Always] {
            let OpenError { reason, .. } =
                run_with_timeout(move || Gpu::open(best_codec(), policy, 1))
                    .expect_err("opening the GPU must fail when the driver hangs");
            let is_expected_message = reason.starts_with("the GPU timed out after 6000 ms")
                && reason.contains("nvidia-persistenced");
            assert!(is_expected_message, "{reason}");
        }
    }

    #[test]
    #[ignore = "needs the mock driver; run by runs_against_mock_driver"]
    fn hang_during_measurement_disables_device() {
        let gpu = Arc::new(Gpu::open(best_codec(), OffloadPolicy::Measured, 1).unwrap());
        let measure_result = run_with_timeout({
            let gpu = gpu.clone();
            move || gpu.measure()
        });
        assert!(
            matches!(measure_result, Err(DeviceError::Hung(_))),
            "{measure_result:?}"
        );
        assert_eq!(gpu.failure(), measure_result.err());
    }

    #[test]
    #[ignore = "needs the mock driver; run by runs_against_mock_driver"]
    fn hang_during_registration_disables_device() {
        let gpu = Arc::new(Gpu::open(best_codec(), OffloadPolicy::Measured, 1).unwrap());
        shorten_timeouts();
        let (register_result, measure_result) = run_with_timeout({
            let gpu = gpu.clone();
            move || (gpu.register((), 4096, 40 << 30), gpu.measure())
        });
        // The timeout is 60 s plus 1 s for each of the 40 GiB, scaled by 0.1.
        assert_eq!(
            register_result,
            Err(DeviceError::Hung(Duration::from_secs(10)))
        );
        assert_eq!(
            (measure_result.err(), gpu.failure()),
            (register_result.clone().err(), register_result.err())
        );
    }

    #[test]
    #[ignore = "needs the mock driver; run by runs_against_mock_driver"]
    fn release_frees_all_resources() {
        let gpu = Gpu::open(best_codec(), OffloadPolicy::Always, 1).unwrap();
        let host_memory = vec![0_u8; 4096];
        let start_address = host_memory.as_ptr().addr();
        gpu.register(host_memory, start_address, 4096).unwrap();
        let codec = gpu.codec();
        gpu.release();
        let release_marker_file = PathBuf::from(std::env::var_os("TENFOUR_TEST_RELEASED").unwrap());
        let started_at = Instant::now();
        while !release_marker_file.exists() {
            assert!(
                started_at.elapsed() < Duration::from_secs(120),
                "the CUDA context was not released within 120 s"
            );
            thread::sleep(Duration::from_millis(5));
        }
        let data = [const { [7; 64] }; 10];
        let mut parity_by_codec = [const { [[0; 64]; 4] }; 2];
        for (codec, parity) in [codec, best_codec()].iter().zip(&mut parity_by_codec) {
            let mut parity_slices = parity.each_mut().map(|shard| &mut shard[..]);
            codec
                .encode(
                    &data.each_ref().map(|shard| &shard[..]),
                    &mut parity_slices,
                    None,
                )
                .unwrap();
        }
        assert_eq!(parity_by_codec[0], parity_by_codec[1]);
    }
}

/// Compiles the mock driver, and returns the temporary directory that holds it. Returns `None` if
/// there is no C++ compiler.
fn compile_mock_driver() -> Option<tempfile::TempDir> {
    let dir = tempfile::tempdir().unwrap();
    let source_path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/driver/cuda.cpp");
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
            "-Wno-unknown-pragmas",
            "-shared",
            "-fPIC",
            "-o",
        ]);
        let Ok(output) = command
            .arg(dir.path().join("libcuda.so"))
            .arg(&source_path)
            .output()
        else {
            continue;
        };
        assert!(
            output.status.success(),
            "{compiler} failed to compile the mock driver: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        return Some(dir);
    }
    assert!(
        std::env::var_os("CI").is_none(),
        "no C++ compiler found: install g++ or clang++, or set CXX"
    );
    eprintln!("skipped: no C++ compiler (g++, clang++ or $CXX) to compile the mock driver");
    None
}

fn run_tests_with_mock(
    driver_dir: &Path,
    test_filter: &str,
    (env_name, env_value): (&str, &str),
) -> Output {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--ignored", test_filter])
        .env("LD_LIBRARY_PATH", driver_dir)
        .env(env_name, env_value);
    command.output().unwrap()
}

#[test]
fn runs_against_mock_driver() {
    let Some(driver_dir) = compile_mock_driver() else {
        return;
    };
    let release_marker_file = driver_dir.path().join("released");
    for (test_filter, env_var, expected_pass_count) in [
        ("without_a_gpu::", ("TENFOUR_TEST_HANGS", "never"), 5),
        (
            "old_driver_is_reported",
            ("TENFOUR_TEST_OLD_DRIVER", "1"),
            1,
        ),
        (
            "hung_driver_counts_as_absent",
            ("TENFOUR_TEST_HANGS", "cuInit"),
            1,
        ),
        (
            "hang_during_measurement_disables_device",
            ("TENFOUR_TEST_HANGS", "cuEventQuery"),
            1,
        ),
        (
            "hang_during_registration_disables_device",
            ("TENFOUR_TEST_HANGS", "cuMemHostRegister"),
            1,
        ),
        (
            "release_frees_all_resources",
            (
                "TENFOUR_TEST_RELEASED",
                release_marker_file.to_str().unwrap(),
            ),
            1,
        ),
    ] {
        let output = run_tests_with_mock(driver_dir.path(), test_filter, env_var);
        let stdout = String::from_utf8_lossy(&output.stdout);
        let all_passed = output.status.success()
            && stdout.contains(&format!("{expected_pass_count} passed; 0 failed"));
        assert!(
            all_passed,
            "tests failed with the mock CUDA driver: {stdout}{}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
}
