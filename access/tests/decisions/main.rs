//! Policies and decisions: tables of cases, each with the place in Amazon's documentation that it stands for, and an evaluator that is slow
//! and obvious, for any policies and requests.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod condition_keys;
mod conditions;
mod documents;
mod invariants;
mod logic;
mod oracle;
mod principals;
mod scenario;
