//! libtenfour: the SDK for C, and for languages that call C. `include/tenfour.h` documents the API
//! and its requirements on pointers.
//!
//! Start reading at `client` (a client's lifecycle) and `objects` (PUT and GET).
//!
//! Each exported function takes three steps:
//!
//! 1. It validates its arguments and copies its strings (module `raw`).
//! 2. It runs the Rust SDK's operation (module `call`).
//! 3. It returns results as C structures that own everything they point to (module `views`).
//!
//! Invariants:
//!
//! - A call returns or reports completion only when nothing can access the caller's memory any more
//!   (module `memory`).
//! - Panics never unwind into C. They become errors.

mod append;
mod batches;
mod call;
mod client;
mod error;
mod handles;
mod lists;
mod memory;
mod objects;
mod options;
mod raw;
mod uploads;
mod views;
