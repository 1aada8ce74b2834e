//! Tests on a real CUDA device (feature `gpu-tests`). They check that stripes are offloaded to the
//! device, and that its output matches the reference codec's.

use crate::on_device;

#[test]
fn encodes_many_lengths_from_many_threads() {
    on_device::encodes_many_lengths_from_many_threads();
}

#[test]
fn rebuilds_every_loss_pattern() {
    on_device::rebuilds_every_loss_pattern();
}

#[test]
fn registered_memory_is_read_without_staging() {
    on_device::registered_memory_is_read_without_staging();
}

#[test]
fn device_memory_is_encoded_and_rebuilt_in_place() {
    on_device::device_memory_is_encoded_and_rebuilt_in_place();
}

#[test]
fn cpu_and_device_are_both_measured() {
    on_device::cpu_and_device_are_both_measured();
}

#[test]
fn benchmark_returns_rows() {
    on_device::benchmark_returns_rows();
}
