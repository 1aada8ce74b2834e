//! libtenfour: the SDK's client for C, and for what calls C. `include/tenfour.h` is its documentation, and says what pointers must be.
//!
//! Each function checks its arguments and copies its texts (`raw`), and makes the call of the SDK as an own task would (`call`). Results are
//! structures that C reads, with all that they point to behind them (`views`).
//!
//! Invariants: a call has returned, or was told of, only when nothing can touch the caller's memory any more (`memory`). No panic leaves: it is an
//! error like another.

mod call;
mod client;
mod error;
mod lists;
mod memory;
mod objects;
mod options;
mod raw;
mod uploads;
mod views;
