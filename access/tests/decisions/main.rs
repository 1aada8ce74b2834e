//! Tests of policies and authorization decisions. Some tests are tables of cases from AWS's
//! documentation. Others generate policies and requests, and compare the decisions with those of a
//! naive reference evaluator.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod condition_keys;
mod conditions;
mod documents;
mod invariants;
mod logic;
mod oracle;
mod principals;
mod scenario;
