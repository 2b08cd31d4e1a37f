//! `mtxfleet-find-server` prints the path of the real MediaMTX, and downloads it first if it is
//! neither configured nor installed. If MediaMTX is unavailable, the program prints why and exits
//! with status 1.
//!
//! `make test` runs this once and passes the path to all tests in `$MEDIAMTX_BIN`.

use std::process::ExitCode;

use mtxfleet_tests::server_binary;

fn main() -> ExitCode {
    match server_binary::find_real() {
        Ok(Ok(found)) => {
            println!("{}", found.path.display());
            ExitCode::SUCCESS
        }
        Ok(Err(reasons)) => {
            eprintln!("MediaMTX is not available: {}", reasons.join("; "));
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::from(2)
        }
    }
}
