//! The program's command line: parse, build, run.
//!
//! In the library, since a future is compiled where it is polled: in the program all of them would be compiled again.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::{CommandFactory as _, Parser};

use crate::command::api::{Listing, OfNode};
use crate::command::exit::{self, Ended};
use crate::command::{
    agent, apply, availability, balancer, camera, check_config, close, control, decisions, doorman, drain, forget,
    init, local_cloud, man, relay, reload, render, settings, simulate, status, streams, undrain, user, workers,
};
use crate::config::ConfigErrors;
use crate::edge::{cloud, http, tls};
use crate::terminal::output::{say, say_json};

/// Takes MediaMTX servers out of service without losing one video frame.
#[derive(Debug, Parser)]
#[command(version)]
pub(crate) enum Command {
    /// Set this machine up as a node: writes its configuration, its secrets and mediamtx.yml.
    Init(init::Init),
    /// Print what another machine needs to join this one's fleet; `mtxfleet init --from -` takes it.
    Invite(init::Invite),
    /// Run beside a MediaMTX server.
    Agent(agent::Agent),
    /// Take a node out of service, in five phases.
    Drain(drain::Drain),
    /// Cancel a drain, or bring a drained node back.
    Undrain(OfNode),
    /// Change settings of MediaMTX that wait until nobody is connected: drain each node, and bring it back.
    Apply(apply::Apply),
    /// Show the fleet.
    Status(status::Status),
    /// Show every stream and who reads it where.
    Streams(Listing),
    /// Show what AI workers say of themselves: moves, losses, how far they are behind.
    Workers(Listing),
    /// Show what the orchestrators decided, and why; also why nothing is done.
    Decisions(decisions::Decisions),
    /// Let a role's orchestrator decide and do nothing, until it is resumed.
    Pause(control::OfRole),
    /// Let a role's orchestrator act again.
    Resume(control::OfRole),
    /// Replace all machines of a role, one at a time, each drained before: for a new image.
    Renew(control::Renew),
    /// Keep a node: no plan drains it.
    Protect(OfNode),
    /// Let plans drain a node again.
    Unprotect(OfNode),
    /// Show how available clusters, nodes and streams were, over a day, a week and a month.
    Availability(Listing),
    /// Miss a camera, or a load balancer, no more that was removed for good.
    Forget(forget::Forget),
    /// Serve streams locally, over URLs that never break, to programs that know nothing of the fleet.
    Relay(relay::Relay),
    /// Stand in front of the fleet: viewers keep one connection while nodes come, drain and die.
    Balancer(balancer::Balancer),
    #[command(hide = true)]
    BalancerRtsp(balancer::BalancerRtsp),
    /// Print the mediamtx.yml or haproxy.cfg that fits a configuration.
    Render(render::Render),
    /// Try a scaling policy on weeks of virtual time, beside its peers.
    Simulate(simulate::Simulate),
    /// Start and end nodes on this machine, as a cloud's autoscaling groups do.
    LocalCloud(local_cloud::LocalCloud),
    /// Print what AWS passed to this machine at its launch.
    // The metadata service is asked at its own address, or at `AWS_EC2_METADATA_SERVICE_ENDPOINT`; and again while it does not answer: a
    // machine that boots may be early.
    UserData,
    /// Print a secret of AWS Secrets Manager, as this machine's role may read it.
    // What its user data must not hold. Its metadata service says which role it has, and in which region it is.
    Secret {
        /// Name or ARN.
        id: String,
    },
    /// Send this machine's journal to CloudWatch Logs, as it is written.
    // Its stream there is named after the instance. It fails where AWS takes nothing for minutes.
    SendLogs {
        /// Of CloudWatch Logs; it has to be there.
        group: String,
        /// A file that keeps how far it has come.
        #[arg(long)]
        cursor: Option<PathBuf>,
    },
    /// Check a configuration file, and say everything that is wrong with it.
    CheckConfig(check_config::CheckConfig),
    /// Show and change what is the same for all nodes.
    #[command(subcommand)]
    Settings(settings::Settings),
    /// Say who may publish and watch, on all nodes.
    #[command(subcommand)]
    User(user::User),
    /// Say which cameras the fleet connects to.
    #[command(subcommand)]
    Camera(camera::Camera),
    /// Let nobody in any more without a login.
    Close(close::Close),
    /// Have an agent read its configuration again.
    Reload(OfNode),
    /// Print what makes a shell complete commands and flags.
    Completions { shell: clap_complete::Shell },
    /// Write the manual pages of all commands.
    Man(man::Man),
    /// Print the OpenAPI document of the agent's HTTP API.
    #[command(name = "openapi")]
    OpenApi,
    /// Hash a viewer's or a camera's password, for agent.toml.
    HashPassword,
    /// Let viewers and cameras in while the agent is away, where MediaMTX has to ask.
    Doorman(doorman::Doorman),
}

/// One thread: an agent has little to do, and must cost little.
#[tokio::main(flavor = "current_thread")]
pub async fn main() -> ExitCode {
    ExitCode::from(ended(run(Command::parse()).await))
}

async fn run(command: Command) -> anyhow::Result<()> {
    tls::install_crypto();
    match command {
        Command::Init(init) => init.run(),
        Command::Invite(invite) => invite.run().await,
        Command::Agent(agent) => agent.run().await,
        Command::Drain(drain) => drain.run().await,
        Command::Undrain(flags) => undrain::run(flags).await,
        Command::Apply(apply) => apply.run().await,
        Command::Status(status) => status.run().await,
        Command::Streams(flags) => streams::run(flags).await,
        Command::Workers(flags) => workers::run(flags).await,
        Command::Decisions(decisions) => decisions.run().await,
        Command::Pause(flags) => control::pause(flags).await,
        Command::Resume(flags) => control::resume(flags).await,
        Command::Renew(renew) => renew.run().await,
        Command::Protect(flags) => control::protect(flags).await,
        Command::Unprotect(flags) => control::unprotect(flags).await,
        Command::Availability(flags) => availability::run(flags).await,
        Command::Forget(forget) => forget.run().await,
        Command::Relay(relay) => relay.run().await,
        Command::Balancer(balancer) => balancer.run().await,
        Command::BalancerRtsp(rtsp) => rtsp.run().await,
        Command::Render(render) => render.run().await,
        Command::Simulate(simulate) => simulate.run(),
        Command::LocalCloud(cloud) => cloud.run().await,
        Command::UserData => {
            let none = "this machine was launched without user data; write it in its launch template";
            say(cloud::user_data().await?.context(none)?)
        }
        Command::Secret { id } => say(cloud::secret(&id).await?),
        Command::SendLogs { group, cursor } => cloud::send_logs(&group, cursor.as_deref()).await,
        Command::CheckConfig(check) => check.run(),
        Command::Settings(settings) => settings.run().await,
        Command::User(user) => user.run().await,
        Command::Camera(camera) => camera.run().await,
        Command::Close(close) => close.run().await,
        Command::Reload(flags) => reload::run(flags).await,
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Command::command(), "mtxfleet", &mut script);
            say(String::from_utf8(script)?)
        }
        Command::Man(man) => man.run(Command::command()),
        Command::OpenApi => say_json(&http::document()),
        Command::HashPassword => user::hash_password(),
        Command::Doorman(doorman) => doorman.run().await,
    }
}

/// The exit code, after whatever there is to say.
fn ended(done: anyhow::Result<()>) -> u8 {
    let Err(error) = done else { return 0 };
    eprint!("{}", complaint(&error));
    exit::of(&error).map_or(1, |exit| exit as u8)
}

/// For standard error.
fn complaint(error: &anyhow::Error) -> String {
    if error.downcast_ref::<Ended>().is_some_and(|ended| ended.text.is_empty()) {
        return String::new();
    }
    let Some(errors) = error.downcast_ref::<ConfigErrors>() else { return format!("mtxfleet: {error:#}\n") };
    // Errors of a configuration begin with file and line, which editors jump to.
    let contexts = error.chain().take_while(|cause| !cause.is::<ConfigErrors>());
    contexts.map(|context| format!("mtxfleet: {context}\n")).chain([format!("{errors}\n")]).collect()
}

#[cfg(test)]
mod tests;
