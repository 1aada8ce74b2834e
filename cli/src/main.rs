//! The `tenfour` binary.

use tenfour_allocator as _;

fn main() -> std::process::ExitCode {
    tenfour_cli::program::main()
}
