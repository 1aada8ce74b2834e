//! Tests of the log store: a power-cut test, and openraft's storage suite.

mod power_cut;
mod suite;
