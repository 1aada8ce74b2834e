//! The `tenfour-sim` binary.

use std::process::ExitCode;

#[cfg(target_arch = "x86_64")]
fn main() -> ExitCode {
    tenfour_sim::main()
}

#[cfg(not(target_arch = "x86_64"))]
fn main() -> ExitCode {
    eprintln!("tenfour-sim: requires x86-64");
    ExitCode::from(2)
}
