//! Prints the URLs of a machine that is up, and how to add the next one.

use std::time::Duration;

use mtxfleet_import::mediamtx::listeners::Listener;
use mtxfleet_node::problems::kinds::NOBODY_SERVES;
use mtxfleet_wire::{Role, StreamView, counted};
use tokio::time::{sleep, timeout};

use super::machine::NodePorts;
use super::plan::Plan;
use crate::command::api::{Api, POLL_INTERVAL};
use crate::command::init::host::url_host;
use crate::command::urls;
use crate::terminal::output::print_text;
use crate::terminal::table::Table;

/// The health summary keeps a problem for some seconds after it has ended.
const HEALTH_DELAY: Duration = Duration::from_secs(6);

/// Waits until `mtxfleet status` no longer describes the time before MediaMTX had started.
async fn wait_for_health(api: &Api) -> anyhow::Result<()> {
    while api
        .health()
        .await?
        .problems
        .iter()
        .any(|it| it.problem == NOBODY_SERVES.id)
    {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

pub(super) async fn print(plan: &Plan, last_line: &str) -> anyhow::Result<()> {
    let Plan {
        machine, layout, ..
    } = plan;
    let api = Api::of_config(&layout.agent_toml(Role::Ingestion))?;
    _ = timeout(HEALTH_DELAY, wait_for_health(&api)).await;
    let machines = api.fleet().await?.machines().len();
    let heading = format!(
        "{} is up. The fleet has {}.",
        machine.name,
        counted(machines, "machine")
    );
    // A container does not know the addresses and ports under which its clients reach it.
    if layout.is_container && plan.migration.is_some() {
        return print_text(format!("{heading}\n{last_line}\n"));
    }

    let live: Vec<StreamView> = api.get("/v1/streams").await?;
    let imported = plan
        .migration
        .iter()
        .flat_map(|migration| &migration.source.cameras)
        .map(|camera| camera.name.as_str());
    let stream = live
        .iter()
        .map(|view| view.stream.name.as_str())
        .chain(imported)
        .min()
        .unwrap_or("cam1");

    let url = |scheme: &str, listener: Listener| {
        let host = listener
            .ip
            .or(machine.address)
            .map_or_else(|| machine.advertise.clone(), |ip| ip.to_string());
        format!("{scheme}://{}:{}/", url_host(&host), listener.port)
    };
    let users = plan
        .initial
        .as_ref()
        .map_or(&[][..], |initial| &initial.credentials);
    let rtsp = |user: Option<&(&str, String)>| {
        urls::rtsp(
            Some(&url("rtsp", machine.listeners.rtsp)),
            stream,
            user.map(|(name, password)| (*name, password.as_str())),
        )
    };

    let mut table = Table::headless();
    for (label, url) in [
        ("Publish", users.first().map(|user| rtsp(Some(user)))),
        ("Watch", Some(rtsp(users.last()))),
        (
            "Cameras (HLS)",
            machine.listeners.hls.map(|listener| url("http", listener)),
        ),
        (
            "Cameras (WebRTC)",
            machine
                .listeners
                .webrtc
                .map(|listener| url("http", listener)),
        ),
        (
            "Status page",
            Some(format!(
                "http://{}:{}/",
                url_host(&machine.advertise),
                NodePorts::of(Role::Ingestion).agent
            )),
        ),
    ] {
        url.into_iter()
            .for_each(|url| table.row(vec![format!("  {label}"), url]));
    }

    let mut text = format!("{heading}\n\n{table}\n");
    if !users.is_empty() {
        text += "These passwords are shown only once. In a browser, sign in as viewer.\n";
    }
    if layout.has_services {
        text += &format!(
            "To add a machine, run this on it:\n  ssh root@{} mtxfleet invite | mtxfleet up \
             --join -\n",
            machine.advertise
        );
    } else {
        text +=
            "To add a machine, pass the output of `mtxfleet invite` to `mtxfleet up --join -`.\n";
    }
    print_text(format!("{text}{last_line}\n"))
}
