//! The entry point of the `mtxfleet` binary. It sets up the allocator and the open file limit, and
//! calls the command line in the library.

use std::process::ExitCode;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The open file limit to ask for. A container's hard limit can be a thousand times higher, which
/// slows down hook commands that close every possible file descriptor.
const OPEN_FILES: u64 = 1 << 20;

/// Uses mimalloc, because allocation took a quarter of the agent's CPU time with glibc's allocator.
/// Gossip and MediaMTX's listings create many short-lived objects.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // Disable transparent huge pages. mimalloc requests 2 MiB pages and Debian enables them by
    // default, which would waste a third of the agent's memory.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    raise_open_file_limit();
    mtxfleet::command_line::main()
}

/// Raises the soft limit towards the hard limit, as MediaMTX and HAProxy do. Container runtimes and
/// shells set it to 1,024, which is enough for only a few hundred clients.
fn raise_open_file_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.unwrap_or(OPEN_FILES).min(OPEN_FILES);
    if current.is_some_and(|current| current < wanted) {
        let current = Some(wanted);
        let _ = setrlimit(Resource::Nofile, Rlimit { current, maximum });
    }
}
