//! The `exec` driver, which runs commands that the operator provides. `docs/ref/cloud.md` specifies
//! their input and output.

use std::process::Stdio;

use mtxfleet_leader::cloud::{CloudCall, CloudError, CloudResponse};
use mtxfleet_wire::{ClusterName, Role};
use rustix::process::{Pid, Signal, kill_process_group};
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, Command};

use super::{Driver, Listing};

/// The version of the JSON request format for the operator's commands. Increase it if an existing
/// command would misread a request.
const VERSION: u32 = 1;

/// The maximum size of a command's output, which is enough for several thousand instances.
const MAX_OUTPUT_BYTES: u64 = 1 << 20;
/// The amount of standard error that is kept.
const MAX_STDERR_BYTES: u64 = 16 << 10;

/// `EX_TEMPFAIL` and `EX_NOPERM` of sysexits(3).
const THROTTLED: i32 = 75;
const REFUSED: i32 = 77;

#[derive(Debug, Clone)]
pub(super) struct Exec {
    pub(super) cluster: ClusterName,
    pub(super) list: Vec<String>,
    pub(super) grow: Vec<String>,
    pub(super) end: Vec<String>,
}

/// The JSON request that a command receives on standard input.
#[derive(Debug, Serialize)]
struct CommandRequest<'a> {
    version: u32,
    cluster: &'a ClusterName,
    role: Role,
    #[serde(flatten)]
    call: &'a CloudCall,
}

/// The exit code and output of a command.
struct CommandResult {
    code: Option<i32>,
    output: Vec<u8>,
    error: String,
}

#[async_trait::async_trait]
impl Driver for Exec {
    fn is_slow(&self) -> bool {
        true
    }

    async fn call(&self, role: Role, call: &CloudCall) -> Result<CloudResponse, CloudError> {
        // Name the command by its configuration key, not by its arguments. The arguments may
        // contain a secret, and errors appear in the orchestrator's publicly visible decisions.
        let (shown, command) = match call {
            CloudCall::Describe => ("cloud.list", &self.list),
            CloudCall::SetDesired { .. } => ("cloud.grow", &self.grow),
            CloudCall::End { .. } => ("cloud.terminate", &self.end),
        };
        let asked = CommandRequest {
            version: VERSION,
            cluster: &self.cluster,
            role,
            call,
        };
        let mut line =
            serde_json::to_vec(&asked).map_err(|error| CloudError::Failed(error.to_string()))?;

        line.push(b'\n');
        let ran = run(command, &line)
            .await
            .map_err(|error| CloudError::Failed(format!("{shown}: {error}")))?;
        if !ran.error.is_empty() {
            tracing::warn!(command = shown, "{}", ran.error.trim_end());
        }

        let last = ran
            .error
            .lines()
            .map(str::trim)
            .rfind(|line| !line.is_empty());
        let reason = last.map_or_else(|| format!("{shown} gave no reason"), str::to_owned);
        match ran.code {
            Some(0) => {}
            Some(THROTTLED) => return Err(CloudError::Throttled(reason)),
            Some(REFUSED) => return Err(CloudError::Refused(reason)),
            Some(code) => return Err(CloudError::Failed(format!("{reason} (exit code {code})"))),
            None => return Err(CloudError::Failed(format!("{shown} was killed"))),
        }

        if *call != CloudCall::Describe {
            return Ok(CloudResponse::Done);
        }
        if ran.output.len() as u64 > MAX_OUTPUT_BYTES {
            return Err(CloudError::Failed(format!(
                "{shown} printed more than 1 MiB"
            )));
        }

        // The command was called for one role, so its output may omit the role.
        let mut answer: serde_json::Value =
            serde_json::from_slice(&ran.output).map_err(|error| {
                CloudError::Failed(format!("{shown} printed invalid JSON: {error}"))
            })?;
        if let Some(fields) = answer.as_object_mut() {
            fields.entry("role").or_insert_with(|| role.as_str().into());
        }

        let listing: Listing = serde_json::from_value(answer).map_err(|error| {
            CloudError::Failed(format!(
                "the output of {shown} does not match the format in docs/ref/cloud.md: {error}"
            ))
        })?;
        listing.validate(role)
    }
}

/// Kills the command's whole process group if it is dropped before the command exits, as on a
/// timeout.
struct Guard(Option<Pid>);

impl Drop for Guard {
    fn drop(&mut self) {
        if let Some(pid) = self.0 {
            _ = kill_process_group(pid, Signal::KILL);
        }
    }
}

async fn run(command: &[String], input: &[u8]) -> std::io::Result<CommandResult> {
    let (program, args) = command
        .split_first()
        .ok_or(std::io::ErrorKind::InvalidInput)?;
    let mut child = Command::new(program)
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .kill_on_drop(true)
        .spawn()?;
    let mut guard = Guard(child.id().and_then(|pid| Pid::from_raw(pid.cast_signed())));
    let mut stdin = child.stdin.take();
    let output = child.stdout.take();
    let error = child.stderr.take();
    let send_input = async {
        if let Some(stdin) = &mut stdin {
            // Ignore errors, because a command does not have to read its input.
            _ = stdin.write_all(input).await;
        }
        drop(stdin);
    };

    let ((), output, error, code) = tokio::join!(
        send_input,
        bounded(output, MAX_OUTPUT_BYTES + 1),
        bounded(error, MAX_STDERR_BYTES),
        ended(&mut child, &mut guard)
    );
    Ok(CommandResult {
        code: code?,
        output: output?,
        error: String::from_utf8_lossy(&error?).into_owned(),
    })
}

async fn ended(child: &mut Child, guard: &mut Guard) -> std::io::Result<Option<i32>> {
    let status = child.wait().await?;
    // The command has exited, so its process ID may be reused. The guard must no longer kill it.
    guard.0 = None;
    Ok(status.code())
}

/// Reads to the end of the stream and keeps the first `max_bytes`.
async fn bounded(from: Option<impl AsyncRead + Unpin>, max_bytes: u64) -> std::io::Result<Vec<u8>> {
    let mut kept = Vec::new();
    let Some(mut from) = from else {
        return Ok(kept);
    };
    (&mut from).take(max_bytes).read_to_end(&mut kept).await?;
    // Discard the rest, or the command would block on a full pipe.
    tokio::io::copy(&mut from, &mut tokio::io::sink()).await?;
    Ok(kept)
}
