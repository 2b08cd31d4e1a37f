//! Calls the registry's Lua scripts and parses their replies. Redis runs each script atomically.

use std::sync::LazyLock;
use std::time::Duration;

use mtxfleet_leader::term_check::FencedResponse;
use mtxfleet_node::sizing::fenced::FencedWrites;
use mtxfleet_wire::{CHECKPOINT_TTL, NodeId, RegistryKeys, SCHEMA};
use redis::aio::MultiplexedConnection;
use redis::{RedisResult, Script, ScriptInvocation};

use super::AdmitRequest;
use super::projection::{Delta, json};

/// How long Redis keeps a node's permission to drain (its drain slot) if it is never released.
///
/// This is far longer than any agent needs to learn from gossip that the node has stopped serving.
const DRAIN_SLOT_TTL: Duration = Duration::from_secs(3_600);

/// The approximate number of orchestrator decisions kept in the log. If consecutive decisions are
/// identical, only the first is logged.
const DECISIONS_KEPT: u64 = 1_000;

/// Node and worker records that have not been refreshed for this long are removed. Otherwise
/// autoscaling would leave a record for every past instance, and a node that died while Redis was
/// unreachable would appear to be alive.
pub(super) const STALE_RECORD_AGE: Duration = Duration::from_secs(24 * 3_600);

static PROJECT: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("project.lua")));
static ADMIT: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("admit.lua")));
static FENCED: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("fenced.lua")));

/// The options for writing this node's changed records to Redis.
#[derive(Debug, Clone, Copy)]
pub(super) struct WriteMode<'a> {
    /// The node record as this agent last wrote it. If Redis holds something else, all records must
    /// be sent again.
    pub expected: &'a str,
    /// If true, this is a full write, and Redis removes those of this node's records that the write
    /// does not include.
    pub full: bool,
    /// Whether to release this node's permission to drain (its drain slot) in the same write.
    pub release: bool,
    /// Whether this node's record is expected to exist. If it is missing, Redis has lost its data.
    pub recorded: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Projected {
    /// Redis does not hold what was last written, so everything must be sent again.
    Resync,
    Ok {
        highest_schema: u64,
        unreadable: u64,
        /// Whether Redis had lost all its data.
        emptied: bool,
        kept_by_others: Vec<String>,
    },
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Admitted {
    Yes,
    Below {
        left: u32,
    },
    /// The scaling plan that requested the drain comes from an orchestrator that has since been
    /// superseded. `epoch` identifies the latest orchestrator term.
    Superseded {
        epoch: u64,
    },
    Late,
    /// This node's record is missing, so Redis may have lost its data, including the list of drains
    /// in progress.
    Emptied,
}

pub(super) async fn project(
    connection: &mut MultiplexedConnection,
    keys: &RegistryKeys,
    node: &NodeId,
    delta: &Delta<'_>,
    mode: WriteMode<'_>,
) -> RedisResult<Projected> {
    let mut call = PROJECT.prepare_invoke();
    call.key(keys.schema())
        .key(keys.nodes())
        .key(keys.streams())
        .key(keys.legs());
    call.key(keys.drains_in_progress())
        .key(keys.workers())
        .key(keys.emptied());
    call.arg(SCHEMA)
        .arg(STALE_RECORD_AGE.as_millis() as u64)
        .arg(node.as_str())
        .arg(mode.expected);
    call.arg(u8::from(mode.full))
        .arg(u8::from(mode.release))
        .arg(u8::from(mode.recorded));
    call.arg(CHECKPOINT_TTL.as_millis() as u64).arg(&delta.node);
    add_records(&mut call, &delta.streams.set);
    call.arg(delta.streams.remove.len())
        .arg(&delta.streams.remove);
    add_records(&mut call, &delta.legs.set);
    call.arg(delta.legs.remove.len()).arg(&delta.legs.remove);
    add_records(&mut call, &delta.offline.set);

    let answer: Vec<String> = call.invoke_async(connection).await?;
    match answer.first().map(String::as_str) {
        Some("ok") => Ok(Projected::Ok {
            highest_schema: number(&answer, 1),
            unreadable: number(&answer, 2),
            emptied: number(&answer, 3) == 1,
            kept_by_others: answer.into_iter().skip(4).collect(),
        }),
        Some("resync") => Ok(Projected::Resync),
        _ => Err(unexpected_reply("projection")),
    }
}

/// Runs the Lua script that admits or refuses a drain.
///
/// `not_after` is the caller's deadline on the Redis clock, in milliseconds since the Unix epoch.
/// `recorded` is true if this node's record should exist in Redis (see [`WriteMode`]).
pub(super) async fn admit(
    connection: &mut MultiplexedConnection,
    keys: &RegistryKeys,
    request: &AdmitRequest,
    not_after: u64,
    recorded: bool,
) -> RedisResult<Admitted> {
    let mut call = ADMIT.key(keys.drains_in_progress());
    call.key(keys.term(request.role)).key(keys.nodes());
    call.arg(request.node.as_str())
        .arg(request.drain.as_str())
        .arg(request.role.as_str());
    call.arg(request.minimum)
        .arg(not_after)
        .arg(DRAIN_SLOT_TTL.as_millis() as u64);

    match request.plan {
        Some(token) => call.arg(token.epoch).arg(token.run.to_string()),
        None => call.arg("").arg(""),
    };
    call.arg(u8::from(recorded));

    for node in &request.serving {
        call.arg(node.as_str());
    }
    let answer: Vec<String> = call.invoke_async(connection).await?;
    match answer.first().map(String::as_str) {
        Some("admitted") => Ok(Admitted::Yes),
        Some("below") => Ok(Admitted::Below {
            left: number(&answer, 1) as u32,
        }),
        Some("late") => Ok(Admitted::Late),
        Some("emptied") => Ok(Admitted::Emptied),
        Some("superseded") => Ok(Admitted::Superseded {
            epoch: number(&answer, 1),
        }),
        _ => Err(unexpected_reply("admission")),
    }
}

pub(super) async fn write_fenced(
    connection: &mut MultiplexedConnection,
    keys: &RegistryKeys,
    writes: &FencedWrites,
) -> RedisResult<FencedResponse> {
    let mut call = FENCED.key(keys.term(writes.role));
    call.key(keys.table("decisions"))
        .arg(writes.token.epoch)
        .arg(writes.token.run.to_string());
    call.arg(DECISIONS_KEPT)
        .arg(writes.decision.as_deref().unwrap_or_default());

    let answer: Vec<String> = call.invoke_async(connection).await?;
    match answer.first().map(String::as_str) {
        Some("written") => Ok(FencedResponse::Written),
        Some("superseded") => Ok(FencedResponse::Superseded {
            epoch: number(&answer, 1),
        }),
        _ => Err(unexpected_reply("fenced write")),
    }
}

fn add_records(call: &mut ScriptInvocation<'_>, records: &[(&str, &impl serde::Serialize)]) {
    call.arg(records.len());
    for (name, record) in records {
        call.arg(*name).arg(json(record));
    }
}

fn number(answer: &[String], at: usize) -> u64 {
    answer
        .get(at)
        .and_then(|text| text.parse().ok())
        .unwrap_or_default()
}

pub(super) fn unexpected_reply(script: &'static str) -> redis::RedisError {
    (
        redis::ErrorKind::UnexpectedReturnType,
        "unexpected reply from a script",
        script.to_owned(),
    )
        .into()
}
