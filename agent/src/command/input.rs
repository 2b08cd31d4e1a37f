//! Reads command input from standard input or a file, and prompts for answers and passwords.

use std::io::{self, IsTerminal as _, Read as _};
use std::path::Path;

use anyhow::Context as _;
use mtxfleet_wire::decode_text;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use super::exit::Exit;

/// Reads the text in `file`. The path `-` means standard input.
pub(super) fn text(file: &Path, max_bytes: u64) -> anyhow::Result<String> {
    decode_text(bytes(file, max_bytes)?).with_context(|| format!("cannot read {}", file.display()))
}

/// Reads `file`, and fails if it is larger than `max_bytes`. The path `-` means standard input.
pub fn bytes(file: &Path, max_bytes: u64) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = match file == Path::new("-") {
        true => io::stdin().take(max_bytes + 1).read_to_end(&mut bytes),
        false => std::fs::File::open(file)
            .and_then(|file| file.take(max_bytes + 1).read_to_end(&mut bytes)),
    };
    read.with_context(|| format!("cannot read {}", file.display()))?;
    anyhow::ensure!(
        bytes.len() as u64 <= max_bytes,
        "{} is larger than {} KiB",
        file.display(),
        max_bytes >> 10
    );
    Ok(bytes)
}

/// Asks for confirmation on a terminal, unless `yes` is set.
pub(super) fn confirm(question: &str, yes: bool) -> anyhow::Result<()> {
    if yes {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        return Err(Exit::Refused.with(
            "nothing was changed, because this command needs confirmation and there is no \
             terminal; pass --yes to confirm",
        ));
    }

    match answer(&format!("{question} [y/N] "))?
        .unwrap_or_default()
        .trim()
        .to_lowercase()
        .as_str()
    {
        "y" | "yes" => Ok(()),
        _ => Err(Exit::Refused.with("nothing was changed")),
    }
}

/// Reads one line without its line ending, or returns `None` at the end of input. The prompt is
/// printed only on a terminal.
pub(super) fn answer(question: &str) -> io::Result<Option<String>> {
    if io::stdin().is_terminal() {
        eprint!("{question}");
    }
    io::stdin().lines().next().transpose()
}

/// Reads a non-empty password. `advice` is appended to the error if none is given.
fn password(question: &str, advice: &str) -> anyhow::Result<String> {
    let line = answer(question)
        .context("cannot read the password")?
        .unwrap_or_default();
    let password = line.trim_end_matches('\r');
    anyhow::ensure!(!password.is_empty(), "no password was given; {advice}");
    Ok(password.to_owned())
}

/// Prompts for a password with terminal echo disabled.
pub(super) fn hidden_password(question: &str, advice: &str) -> anyhow::Result<String> {
    let stdin = std::io::stdin();
    // This fails if standard input is not a terminal.
    let before = tcgetattr(&stdin).ok();
    if let Some(mut no_echo) = before.clone() {
        no_echo.local_modes.remove(LocalModes::ECHO);
        tcsetattr(&stdin, OptionalActions::Now, &no_echo)?;
    }

    let password = password(question, advice);
    if let Some(before) = &before {
        tcsetattr(&stdin, OptionalActions::Now, before)?;
        eprintln!();
    }
    password
}
