//! Tests the probe that detects the CUDA driver and devices. Runs on any machine, with or without a
//! GPU.

use tenfour_gpu::{CUDA_LIBRARIES, probe};

#[test]
fn probe_is_repeatable_on_any_machine() {
    let first_probe = probe();
    println!("{first_probe}");
    let text = first_probe.to_string();
    match &first_probe.driver {
        Ok((major, _)) => assert!(*major >= 11, "{text}"),
        Err(reason) => {
            assert!(first_probe.devices.is_empty());
            assert!(!reason.is_empty() && text.contains(reason.as_str()));
        }
    }
    assert!(
        text.contains(CUDA_LIBRARIES[1])
            && text.contains(&format!("devices: {}", first_probe.devices.len()))
    );
    assert_eq!(probe(), first_probe);
}
