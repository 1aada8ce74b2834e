//! Tests on a real CUDA device (feature `gpu-tests`): the device is used, and its output matches
//! the reference.

use crate::on_device;

#[test]
fn encode_at_many_lengths_from_many_threads() {
    on_device::encode_at_many_lengths_from_many_threads();
}

#[test]
fn every_loss_pattern() {
    on_device::every_loss_pattern();
}

#[test]
fn registered_memory_is_read_where_it_is() {
    on_device::registered_memory_is_read_where_it_is();
}

#[test]
fn memory_of_the_device() {
    on_device::memory_of_the_device();
}

#[test]
fn both_sides_are_measured() {
    on_device::both_sides_are_measured();
}

#[test]
fn rows_for_a_table() {
    on_device::rows_for_a_table();
}
