//! The entry point of the `mtxfleet` binary. It sets up the allocator and calls the command line in
//! the library.

use std::process::ExitCode;

/// Uses mimalloc, because allocation took a quarter of the agent's CPU time with glibc's allocator.
/// Gossip and MediaMTX's listings create many short-lived objects.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // Disable transparent huge pages. mimalloc requests 2 MiB pages and Debian enables them by
    // default, which would waste a third of the agent's memory.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    mtxfleet::command_line::main()
}
