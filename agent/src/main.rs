//! `mtxfleet`.

use std::process::ExitCode;

/// A quarter of an agent's time went to glibc's allocator: gossip and the server's lists are many short-lived pieces.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // In pages of 2 MiB, which that allocator asks for and Debian gives unasked, a third of an agent's memory would be empty.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    mtxfleet::command_line::main()
}
