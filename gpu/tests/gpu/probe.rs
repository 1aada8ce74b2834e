//! Tests the probe that detects the CUDA driver and devices. Runs on any machine, with or without a
//! GPU.

use tenfour_gpu::{CUDA_LIBRARIES, probe};

#[test]
fn probe_is_repeatable_on_any_machine() {
    let first_probe = probe();
    println!("{first_probe}");
    let report_text = first_probe.to_string();
    match &first_probe.driver {
        Ok((major_version, _)) => assert!(*major_version >= 11, "{report_text}"),
        Err(reason) => {
            assert!(first_probe.devices.is_empty());
            assert!(!reason.is_empty() && report_text.contains(reason.as_str()));
        }
    }
    assert!(
        report_text.contains(CUDA_LIBRARIES[1])
            && report_text.contains(&format!("devices: {}", first_probe.devices.len()))
    );
    assert_eq!(probe(), first_probe);
}
