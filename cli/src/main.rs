//! The `tenfour` binary.

/// Replaces glibc's allocator. Requests allocate and free many buffers of a few KiB. With glibc's
/// allocator, that took a sixth of a gateway's CPU time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    tenfour_cli::program::main()
}
