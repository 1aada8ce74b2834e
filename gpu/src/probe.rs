//! Detects the CUDA driver, the GPUs (devices) and NVRTC, CUDA's run-time compiler, on this
//! machine.
//!
//! Invariant: [`probe`] never panics, fails or hangs. If the driver or the compiler is missing, the
//! result says so. Probing creates no CUDA context on any device.

use std::fmt;
use std::time::Duration;

use tenfour_types::Scaled;

use crate::device::{DeviceError, call_with_timeout, catch_driver_panic};
use crate::ffi::{self, DeviceInfo};
use crate::selector::STARTUP_TIMEOUT;

/// Display names of the libraries that [`probe`] tries to load. The first is the driver, and the
/// second is the run-time compiler.
pub const CUDA_LIBRARIES: [&str; 2] = [
    "libcuda.so (the NVIDIA driver)",
    "libnvrtc.so (the run-time compiler)",
];

/// The result of probing for CUDA.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    /// The driver's CUDA version as `(major, minor)`, or the reason why no driver is usable.
    pub driver: Result<(i32, i32), String>,
    /// Whether NVRTC, CUDA's run-time compiler, can be loaded.
    pub compiler: bool,
    /// The devices, in the driver's order. The list is empty if no driver is usable.
    pub devices: Vec<DeviceInfo>,
}

/// Detects the driver, the run-time compiler and the devices. Creates no CUDA context on any
/// device. Gives up after one minute. That timeout is multiplied by the process-wide `TimeScale`,
/// which is raised on slow machines.
#[must_use]
pub fn probe() -> Probe {
    probe_with_timeout(STARTUP_TIMEOUT)
}

pub(crate) fn probe_with_timeout(timeout: Duration) -> Probe {
    let failed_probe = |error: DeviceError| Probe {
        driver: Err(error.startup_message()),
        compiler: false,
        devices: Vec::new(),
    };
    call_with_timeout(timeout.scaled(), || Ok(probe_without_timeout())).unwrap_or_else(failed_probe)
}

fn probe_without_timeout() -> Probe {
    let has_compiler =
        catch_driver_panic(|| Ok(ffi::probe::compiler_is_present())).unwrap_or(false);
    if !catch_driver_panic(|| Ok(ffi::probe::driver_is_present())).unwrap_or(false) {
        let reason = format!("the dynamic loader could not find {}", CUDA_LIBRARIES[0]);
        return Probe {
            driver: Err(reason),
            compiler: has_compiler,
            devices: Vec::new(),
        };
    }
    match catch_driver_panic(|| Ok((ffi::probe::driver_version()?, ffi::probe::devices()?))) {
        Ok((driver_version, devices)) => Probe {
            driver: Ok(driver_version),
            compiler: has_compiler,
            devices,
        },
        Err(error) => Probe {
            driver: Err(error.to_string()),
            compiler: has_compiler,
            devices: Vec::new(),
        },
    }
}

impl fmt::Display for Probe {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.driver {
            Ok((major, minor)) => writeln!(formatter, "CUDA driver: {major}.{minor}")?,
            Err(reason) => writeln!(formatter, "CUDA driver: none ({reason})")?,
        }
        writeln!(
            formatter,
            "{}: {}",
            CUDA_LIBRARIES[1],
            if self.compiler { "found" } else { "not found" }
        )?;
        for DeviceInfo {
            ordinal,
            name,
            compute_capability: (major, minor),
            memory_bytes,
        } in &self.devices
        {
            writeln!(
                formatter,
                "device {ordinal}: {name}, sm_{major}{minor}, {} MiB",
                memory_bytes >> 20
            )?;
        }
        write!(formatter, "devices: {}", self.devices.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn display_lists_detected_devices() {
        let device = DeviceInfo {
            ordinal: 0,
            name: "H".into(),
            compute_capability: (9, 0),
            memory_bytes: 80 << 30,
        };
        let probe = Probe {
            driver: Ok((13, 0)),
            compiler: true,
            devices: vec![device],
        };
        assert!(probe.to_string().contains("device 0: H, sm_90, 81920 MiB"));
    }
}
