//! Integration tests of placement.

mod difference;
mod growth;
mod hosts;
mod properties;
