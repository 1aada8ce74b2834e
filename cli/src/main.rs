//! The `tenfour` binary.

/// Replaces glibc's allocator. Requests allocate and free many buffers of a few KiB each, and
/// glibc's allocator spent a sixth of a gateway's CPU time on them.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    tenfour_cli::program::main()
}
