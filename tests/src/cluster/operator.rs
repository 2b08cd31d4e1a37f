//! Runs the `mtxfleet` command line as an operator would, and parses the tables that it prints.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::programs;
use super::wait::TIMEOUT;

/// The timeout for one command. It is long enough for a command that waits for a drain.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `mtxfleet` with the admin token. Returns whether it succeeded, and its standard output
/// followed by its standard error.
///
/// # Errors
/// Fails if the command cannot be started or times out.
pub async fn mtxfleet(token: &str, args: &[&str]) -> Result<(bool, String)> {
    let mut run = tokio::process::Command::new(programs::of_workspace("mtxfleet")?);
    let run = run
        .args(args)
        .env("MTXFLEET_TOKEN", token)
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(COMMAND_TIMEOUT, run)
        .await
        .with_context(|| format!("{args:?} hangs"))??;
    let text = [output.stdout, output.stderr].concat();
    Ok((
        output.status.success(),
        String::from_utf8_lossy(&text).into_owned(),
    ))
}

/// A table that a subcommand printed.
#[derive(Debug)]
pub struct Listing {
    pub text: String,
    /// Each row maps column headings to cells.
    pub rows: Vec<BTreeMap<String, String>>,
}

impl Listing {
    /// Runs `mtxfleet SUBCOMMAND` against the agent at `url` and parses its table.
    ///
    /// # Errors
    /// Fails if the command fails or times out, or a row has more cells than the heading.
    pub async fn from_command(subcommand: &str, url: &str) -> Result<Self> {
        let mut run = tokio::process::Command::new(programs::of_workspace("mtxfleet")?);
        let run = run
            .args([subcommand, "--agent", url])
            .args(matches!(subcommand, "status" | "streams").then_some("--nodes"))
            .kill_on_drop(true)
            .output();
        let output = tokio::time::timeout(TIMEOUT, run)
            .await
            .with_context(|| format!("{subcommand} hangs"))??;
        ensure!(output.status.success(), "{output:?}");
        Self::parse(String::from_utf8(output.stdout)?)
    }

    fn parse(text: String) -> Result<Self> {
        let cells = |line: &str| -> Vec<String> {
            line.split("  ")
                .map(str::trim)
                .filter(|cell| !cell.is_empty())
                .map(str::to_owned)
                .collect()
        };
        let mut lines = text.lines().map(cells);
        let heading = lines.next().context("the command printed nothing")?;
        let mut rows = Vec::new();

        // A line with a single cell is a note below the table.
        for mut row in lines.take_while(|row| row.len() > 1) {
            ensure!(
                row.len() <= heading.len(),
                "a row has more cells than the heading:\n{text}"
            );
            // The last cells of a row may be empty.
            row.resize(heading.len(), String::new());
            rows.push(heading.iter().cloned().zip(row).collect());
        }
        Ok(Self { rows, text })
    }

    /// Returns the row whose `column` equals `cell`.
    ///
    /// # Errors
    /// Fails unless exactly one row matches.
    pub fn row(&self, column: &str, cell: &str) -> Result<&BTreeMap<String, String>> {
        let mut found = self
            .rows
            .iter()
            .filter(|row| row.get(column).is_some_and(|found| found == cell));
        let row = found
            .next()
            .with_context(|| format!("no row has {cell} under {column}:\n{}", self.text))?;
        ensure!(
            found.next().is_none(),
            "several rows have {cell} under {column}:\n{}",
            self.text
        );

        Ok(row)
    }
}
