//! Prints the URLs of a machine that is up, and how to add the next one.

use std::net::SocketAddr;

use mtxfleet_node::problems::kinds::{BALANCER_DOWN, BALANCER_STOPPED, NOBODY_SERVES};
use mtxfleet_wire::{NodeState, Problem, Role, StreamView, counted};

use super::machine::NodePorts;
use super::plan::Plan;
use super::{ROLES, balancer_file, nodes};
use crate::command::api::Api;
use crate::command::init::host::url_host;
use crate::command::{expire, urls};
use crate::terminal::output::print_text;
use crate::terminal::table::Table;

pub(super) async fn print(plan: &Plan, last_line: &str) -> anyhow::Result<()> {
    let Plan {
        machine, layout, ..
    } = plan;
    let api = Api::of_config(&layout.agent_toml(Role::Ingestion))?;
    // The agents have started before MediaMTX and the balancer.
    let is_from_the_start = |it: &Problem| {
        it.problem == NOBODY_SERVES.id
            || [BALANCER_DOWN.id, BALANCER_STOPPED.id].contains(&it.problem.as_str())
                && it
                    .concerns
                    .iter()
                    .any(|subject| subject.name == machine.name.as_str())
    };
    api.wait_until_solved(is_from_the_start).await;
    if plan.is_new {
        // The disk may have the recordings of an earlier fleet, which kept them for longer.
        expire::warn_about_node(&api, &machine.name).await;
    }
    let machines = api.fleet().await?.machines().len();
    let mut heading = format!(
        "{} is up. The fleet has {}.",
        machine.name,
        counted(machines, "machine")
    );
    for role in ROLES {
        let load = Api::of_config(&layout.agent_toml(role))?.load().await;
        if load.is_ok_and(|load| load.state == NodeState::Offline) {
            heading += &format!(
                "\nIts {role} node is drained. To return it to service, run `mtxfleet undrain \
                 --machine`."
            );
        }
    }
    // A container does not know the addresses and ports under which its clients reach it.
    if layout.is_container && plan.migration.is_some() {
        return print_text(format!("{heading}\n{last_line}\n"));
    }

    let live: Vec<StreamView> = api.get("/v1/streams").await?;
    let imported = plan
        .migration
        .iter()
        .filter(|_| plan.is_new)
        .flat_map(|migration| &migration.source.cameras)
        .map(|camera| camera.name.as_str());
    let stream = live
        .iter()
        .map(|view| view.stream.name.as_str())
        .chain(imported)
        .min()
        .unwrap_or("cam1");

    // The operator may have changed the ports, or added a certificate.
    let options = balancer_file::read(layout)?;
    let url = |scheme: &str, option: &str| {
        let bind: SocketAddr = options.get(option)?.parse().ok()?;
        let host = Some(bind.ip())
            .filter(|ip| !ip.is_unspecified())
            .or(machine.address)
            .map_or_else(|| machine.advertise.clone(), |ip| ip.to_string());
        Some(format!("{scheme}://{}:{}/", url_host(&host), bind.port()))
    };
    let pages = |option| {
        url(
            options.get("--certificate").map_or("http", |_| "https"),
            option,
        )
    };
    let users = plan
        .initial
        .as_ref()
        .map_or(&[][..], |initial| &initial.credentials);
    let rtsp = |option, user: Option<&(&str, String)>| {
        urls::rtsp(
            url("rtsp", option).as_deref(),
            stream,
            user.map(|(name, password)| (*name, password.as_str())),
        )
    };

    let mut table = Table::headless();
    for (label, url) in [
        (
            "Publish",
            users
                .first()
                .map(|user| rtsp("--ingestion-bind", Some(user))),
        ),
        ("Watch", Some(rtsp("--distribution-bind", users.last()))),
        ("Cameras (HLS)", pages("--hls-bind")),
        ("Cameras (WebRTC)", pages("--whep-bind")),
        (
            "Status page",
            Some(match nodes::load(layout)?.http.floating_listen {
                Some(address) => format!("http://{address}/"),
                None => format!(
                    "http://{}:{}/",
                    url_host(&machine.advertise),
                    NodePorts::for_role(Role::Ingestion).agent
                ),
            }),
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
