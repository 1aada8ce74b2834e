//! Rust programs written against a release must keep compiling. The other files here are run by `check_sdks.py` and the Python package's checks.

#[rustfmt::skip]
#[path = "be64bb09/api.rs"]
mod api;
#[rustfmt::skip]
#[path = "be64bb09/example.rs"]
mod example;
#[rustfmt::skip]
#[path = "d580d240/examples.rs"]
mod examples;
#[rustfmt::skip]
#[path = "f04d70f5/api.rs"]
mod level_5_api;
