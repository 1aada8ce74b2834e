//! Tests of policies and decisions: tables of cases that cite Amazon's documentation, and a naive
//! reference evaluator for arbitrary policies and requests.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod condition_keys;
mod conditions;
mod documents;
mod invariants;
mod logic;
mod oracle;
mod principals;
mod scenario;
