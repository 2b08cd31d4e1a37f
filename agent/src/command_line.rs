//! Defines the command line and dispatches to the subcommands.
//!
//! This code is in the library because a future is compiled in the crate that polls it. In the
//! binary crate, every subcommand's future would be compiled a second time.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::{CommandFactory as _, FromArgMatches as _, Parser};
use mtxfleet_config::ConfigErrors;
use mtxfleet_sys::tls;

use crate::command::api::{Listing, NodeArgs};
use crate::command::exit::{self, ExitError};
use crate::command::hooks;
use crate::command::machine::shutdown;
use crate::command::machine::unit::Unit;
use crate::command::up;
use crate::command::{
    agent, apply, auth_fallback, availability, backup, balancer, camera, check_config, clip,
    control, decisions, drain, expire, forget, import, init, local_cloud, man, node_relay,
    prepare_recordings, recordings, relay, reload, render, require_auth, restore, settings,
    simulate, status, streams, undrain, user, workers,
};
use crate::terminal::output::{print_json, print_text};

mod help;

/// Run a fleet of MediaMTX servers, and take any of them out of service without losing a video
/// frame.
#[derive(Debug, Parser)]
#[command(version)]
pub(crate) enum Command {
    /// Start a complete fleet on this machine, replace a MediaMTX server, or join a fleet.
    Up(up::Up),
    /// Drain this machine because it is shutting down.
    BeforeShutdown(shutdown::BeforeShutdown),
    /// Return to service what `before-shutdown` drained.
    AfterBoot(shutdown::AfterBoot),
    /// Move the clients that depend on a systemd unit, because it is about to stop.
    BeforeStop {
        /// The name of the unit.
        unit: Unit,
    },
    /// Return to service what `before-stop` drained.
    AfterStart {
        /// The name of the unit.
        unit: Unit,
    },
    /// Exit with 0 if a balancer is ready. keepalived uses this as its health check.
    BalancerReady {
        /// The balancer's --health-bind address.
        address: std::net::SocketAddr,
    },
    /// Move the connections of the floating address for the balancer, which lacks the privilege to
    /// do so.
    SocketMover(crate::command::socket_mover::SocketMover),
    /// Set this machine up as a node by writing its configuration, secrets and mediamtx.yml.
    Init(init::Init),
    /// Print an invitation with which another machine joins this fleet.
    ///
    /// Pass the output to `mtxfleet up --join -` or `mtxfleet init --from -`. It contains the
    /// fleet's secrets.
    Invite(init::Invite),
    /// Import cameras, users and retention from a mediamtx.yml, or cameras from a spreadsheet.
    Import(import::Import),
    /// Write the fleet's settings and keys to a file from which the fleet can be rebuilt.
    Backup(backup::BackupArgs),
    /// Replace the fleet settings with those from a backup.
    Restore(restore::Restore),
    /// Run the agent for the MediaMTX server on this machine.
    Agent(agent::Agent),
    /// Run MediaMTX in a container of its own, and restart it when the agent requests that.
    RunMediamtx(crate::command::run_mediamtx::RunMediamtx),
    /// Correct a mediamtx.yml from before 0.3.0, with which MediaMTX deletes recordings too early.
    StopCleaner(crate::command::stop_cleaner::StopCleaner),
    /// Generate the credentials of a Helm release and set its replica counts.
    #[command(hide = true)]
    HelmHook(crate::command::helm_hook::HelmHook),
    /// Run the relay of a distribution node in a container of its own.
    NodeRelay(node_relay::NodeRelay),
    /// Move the clients of a node or balancer elsewhere and take it out of service.
    Drain(drain::Drain),
    /// Cancel a drain, or return a drained node or balancer to service.
    Undrain(undrain::Undrain),
    /// Apply pending MediaMTX settings or a new binary by draining and undraining one node at a
    /// time.
    Apply(apply::Apply),
    /// Show the health of the fleet and its machines.
    Status(status::Status),
    /// List the streams, with the nodes that carry them and their viewers.
    Streams(streams::Streams),
    /// List when a stream was recorded, on which nodes, and where the gaps are.
    Recordings(recordings::Recordings),
    /// Save a time range of a stream's recordings as an MP4 file.
    Clip(clip::Clip),
    /// List AI workers with their handovers, lost frames and backlog.
    Workers(Listing),
    /// Show recent autoscaling decisions and their reasons.
    Decisions(decisions::Decisions),
    /// Pause autoscaling for a role. Decisions are still recorded but not carried out.
    Pause(control::RoleArgs),
    /// Resume autoscaling for a role.
    Resume(control::RoleArgs),
    /// Drain and replace cloud instances one at a time, for example to roll out a new image.
    Renew(control::Renew),
    /// Prevent autoscaling from draining a node.
    Protect(NodeArgs),
    /// Allow autoscaling to drain a protected node again.
    Unprotect(NodeArgs),
    /// Show the uptime of roles, nodes and streams over the last day, week and month.
    Availability(Listing),
    /// Stop reporting a decommissioned camera, node or load balancer as missing.
    Forget(forget::Forget),
    /// Delete the recordings that exceed a shortened retention now, instead of after 24 hours.
    Expire(expire::Expire),
    /// Make the recording directory private, and let the agent keep its retention ledger there.
    PrepareRecordings(prepare_recordings::PrepareRecordings),
    /// Run a local RTSP server whose streams continue through drains, for clients such as ffmpeg or
    /// OpenCV.
    Relay(relay::Relay),
    /// Run a load balancer that keeps RTSP clients connected while nodes join, drain or fail.
    Balancer(Box<balancer::Balancer>),
    #[command(hide = true)]
    BalancerRtsp(balancer::BalancerRtsp),
    #[command(hide = true)]
    Hook(hooks::Hook),
    #[command(hide = true)]
    ClientHooks(hooks::ClientHooks),
    /// Generate mediamtx.yml or haproxy.cfg.
    Render(render::Render),
    /// Simulate a scaling policy over weeks of load and compare it with other autoscalers.
    Simulate(simulate::Simulate),
    /// Emulate cloud autoscaling groups by running nodes on this machine.
    LocalCloud(local_cloud::LocalCloud),
    /// Print the user data of this AWS instance.
    // Queries the metadata service at its default address or at
    // `AWS_EC2_METADATA_SERVICE_ENDPOINT`. Retries while the service does not respond, which can
    // happen early in boot.
    UserData,
    /// Print a secret from AWS Secrets Manager, using this instance's IAM role.
    // This keeps secrets out of the user data. The role and region come from the metadata service.
    Secret {
        /// Name or ARN of the secret.
        id: String,
    },
    /// Stream this machine's systemd journal to CloudWatch Logs.
    // The log stream is named after the instance. The command fails if AWS accepts no entries for
    // several minutes.
    SendLogs {
        /// Name of an existing CloudWatch Logs group.
        group: String,
        /// File that stores the journal position, so that a restart continues from there.
        #[arg(long)]
        cursor: Option<PathBuf>,
    },
    /// Validate a configuration file and report all errors.
    CheckConfig(check_config::CheckConfig),
    /// Show and change the fleet settings, which apply to all nodes.
    #[command(subcommand)]
    Settings(settings::Settings),
    /// Manage the users that may publish and watch streams.
    #[command(subcommand)]
    User(user::User),
    /// Manage the cameras that the fleet pulls.
    #[command(subcommand)]
    Camera(camera::Camera),
    /// Require authentication for all new connections.
    #[command(alias = "close")]
    RequireAuth(require_auth::RequireAuth),
    /// Reload an agent's configuration.
    Reload(NodeArgs),
    /// Print a shell completion script.
    Completions {
        /// The shell for which to print the script.
        shell: clap_complete::Shell,
    },
    /// Generate manual pages for all commands.
    Man(man::Man),
    /// Print the OpenAPI document of the agent's HTTP API.
    #[command(name = "openapi")]
    OpenApi,
    /// Hash a camera's or viewer's password for use in agent.toml.
    HashPassword,
    /// Authenticate clients for MediaMTX while the agent is down.
    #[command(alias = "doorman")]
    AuthFallback(auth_fallback::AuthFallback),
}

/// Runs the command on a single-threaded runtime, which is enough for an agent and keeps its
/// footprint small.
#[tokio::main(flavor = "current_thread")]
pub async fn main() -> ExitCode {
    let command = Command::from_arg_matches(&help::program().get_matches())
        .unwrap_or_else(|error| error.exit());
    ExitCode::from(exit_code(run(command).await))
}

async fn run(command: Command) -> anyhow::Result<()> {
    tls::install_crypto();
    match command {
        Command::Up(up) => up.run().await,
        Command::BeforeShutdown(command) => command.run().await,
        Command::AfterBoot(command) => command.run().await,
        Command::BeforeStop { unit } => unit.before_stop().await,
        Command::AfterStart { unit } => unit.after_start().await,
        Command::BalancerReady { address } => balancer::check_ready(address).await,
        Command::SocketMover(mover) => mover.run().await,
        Command::Hook(hook) => hook.run().await,
        Command::ClientHooks(hooks) => hooks.run().await,
        Command::Init(init) => init.run(),
        Command::Invite(invite) => invite.run().await,
        Command::Import(import) => import.run().await,
        Command::Backup(backup) => backup.run().await,
        Command::Restore(restore) => restore.run().await,
        Command::Agent(agent) => agent.run().await,
        Command::RunMediamtx(mediamtx) => mediamtx.run().await,
        Command::StopCleaner(command) => command.run(),
        Command::HelmHook(hook) => hook.run().await,
        Command::NodeRelay(relay) => relay.run().await,
        Command::Drain(drain) => drain.run().await,
        Command::Undrain(undrain) => undrain.run().await,
        Command::Apply(apply) => apply.run().await,
        Command::Status(status) => status.run().await,
        Command::Streams(flags) => streams::run(flags).await,
        Command::Recordings(recordings) => recordings.run().await,
        Command::Clip(clip) => clip.run().await,
        Command::Workers(flags) => workers::run(flags).await,
        Command::Decisions(decisions) => decisions.run().await,
        Command::Pause(flags) => control::pause(flags).await,
        Command::Resume(flags) => control::resume(flags).await,
        Command::Renew(renew) => renew.run().await,
        Command::Protect(flags) => control::protect(flags).await,
        Command::Unprotect(flags) => control::unprotect(flags).await,
        Command::Availability(flags) => availability::run(flags).await,
        Command::Expire(expire) => expire.run().await,
        Command::PrepareRecordings(command) => command.run(),
        Command::Forget(forget) => forget.run().await,
        Command::Relay(relay) => relay.run().await,
        Command::Balancer(balancer) => balancer.run().await,
        Command::BalancerRtsp(rtsp) => rtsp.run().await,
        Command::Render(render) => render.run().await,
        Command::Simulate(simulate) => simulate.run(),
        Command::LocalCloud(cloud) => cloud.run().await,
        Command::UserData => {
            let none = "this EC2 instance has no user data; set the user data in the instance's launch \
                 template";
            print_text(mtxfleet_cloud::user_data().await?.context(none)?)
        }
        Command::Secret { id } => print_text(mtxfleet_cloud::secret(&id).await?),
        Command::SendLogs { group, cursor } => {
            mtxfleet_cloud::send_logs(&group, cursor.as_deref()).await
        }
        Command::CheckConfig(check) => check.run(),
        Command::Settings(settings) => settings.run().await,
        Command::User(user) => user.run().await,
        Command::Camera(camera) => camera.run().await,
        Command::RequireAuth(command) => command.run().await,
        Command::Reload(flags) => reload::run(flags).await,
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Command::command(), "mtxfleet", &mut script);
            print_text(String::from_utf8(script)?)
        }
        Command::Man(man) => man.run(help::program()),
        Command::OpenApi => print_json(&mtxfleet_api::document()),
        Command::HashPassword => user::hash_password(),
        Command::AuthFallback(fallback) => fallback.run().await,
    }
}

/// Prints the error, if there is one, and returns the exit code.
fn exit_code(done: anyhow::Result<()>) -> u8 {
    let Err(error) = done else { return 0 };
    eprint!("{}", format_error(&error));
    exit::code_for(&error).map_or(1, |exit| exit as u8)
}

/// Formats an error for standard error.
fn format_error(error: &anyhow::Error) -> String {
    if error
        .downcast_ref::<ExitError>()
        .is_some_and(|ended| ended.text.is_empty())
    {
        return String::new();
    }
    let Some(errors) = error.downcast_ref::<ConfigErrors>() else {
        return format!("mtxfleet: {error:#}\n");
    };

    // Give configuration errors no prefix, because editors jump to a leading file name and line
    // number.
    let contexts = error
        .chain()
        .take_while(|cause| !cause.is::<ConfigErrors>());
    contexts
        .map(|context| format!("mtxfleet: {context}\n"))
        .chain([format!("{errors}\n")])
        .collect()
}

#[cfg(test)]
mod tests;
