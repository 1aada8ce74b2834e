//! The `tenfour` binary.

/// Replaces glibc's allocator, which spends a sixth of a gateway's CPU time on the many buffers of
/// a few KiB that requests allocate and free.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    tenfour_cli::program::main()
}
