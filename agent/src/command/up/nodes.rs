//! Writes the configuration of a machine's two nodes and of its balancer. Files that exist keep the
//! operator's changes.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::Context as _;
use mediamtx_config::Document;
use mtxfleet_config::Config;
use mtxfleet_daemon::account::as_owner_of;
use mtxfleet_daemon::adapter::server_file::compose;
use mtxfleet_import::mediamtx::listeners::Listener;
use mtxfleet_wire::Role;

use super::ROLES;
use super::layout::Layout;
use super::machine::Machine;
use super::machine::{HEALTH_PORT, NODE_HLS_PORT, NODE_WEBRTC_PORT, NodePorts};
use super::machine::{NODE_WHIP_PORT, for_publishers};
use super::plan::Plan;
use crate::command::init::local::local_address;
use crate::command::init::{Init, host};

pub(super) const BALANCER_FILE: &str = "balancer.conf";
pub(super) const OVERRIDES_FILE: &str = "overrides.yml";
const OPTIONS_PREFIX: &str = "OPTIONS=";

pub(super) fn load(layout: &Layout) -> anyhow::Result<Config> {
    as_owner_of(&layout.config, || {
        Ok(Config::load(&layout.agent_toml(Role::Ingestion))?)
    })
}

/// Whether a node's MediaMTX would admit the fleet's users. A client that is refused once may never
/// try again.
pub(super) fn has_users(layout: &Layout, role: Role) -> anyhow::Result<bool> {
    let written = Document::parse(&read_file(&layout.node(role).join("mediamtx.yml"))?)
        .map_err(anyhow::Error::msg)?;
    let wanted = as_owner_of(&layout.config, || {
        compose(&Config::load(&layout.agent_toml(role))?)
    })?
    .document;
    Ok(written.settings().get("authInternalUsers") == wanted.settings().get("authInternalUsers"))
}

pub(super) fn write(plan: &Plan) -> anyhow::Result<()> {
    let layout = &plan.layout;
    if let Some(former) = &plan.former_address {
        change_address(plan, former)?;
    }
    plan.machine.save(&layout.config)?;

    if plan.is_new {
        let imported = plan
            .migration
            .as_ref()
            .map(|migration| &migration.source.applications.overrides)
            .filter(|overrides| !overrides.is_empty());
        if let Some(text) = imported
            .map(|overrides| Document::from_json(overrides).to_string())
            .or_else(|| plan.invitation.as_ref()?.overrides())
        {
            write_file(&layout.config.join(OVERRIDES_FILE), &text)?;
        }

        let invitation = plan
            .invitation
            .as_ref()
            .map(|invitation| invitation.keys.clone());
        Init::create(
            &layout.config,
            Role::Ingestion,
            invitation,
            keys(plan, Role::Ingestion),
            plan.initial.clone(),
            layout.has_services,
        )?;
    }
    if !layout.agent_toml(Role::Distribution).exists() {
        Init::create(
            &layout.config,
            Role::Distribution,
            None,
            keys(plan, Role::Distribution),
            None,
            layout.has_services,
        )?;
    }
    Ok(())
}

/// Returns a node's keys in the form of `mtxfleet init --set`.
fn keys(plan: &Plan, role: Role) -> Vec<String> {
    let Plan {
        layout, machine, ..
    } = plan;
    let ports = NodePorts::of(role);
    let public = &machine.listeners;
    let mut keys = Vec::new();
    let mut set = |key: &str, text: &dyn ToString| {
        keys.push(format!("{key}={}", toml::Value::from(text.to_string())))
    };

    set("node.id", &machine.name);
    set("node.advertise", &machine.advertise);
    let has_hooks = plan
        .migration
        .iter()
        .any(|migration| migration.source.applications.has_hooks())
        || plan
            .invitation
            .iter()
            .any(|invitation| invitation.keys.get("applications.allowed_values").is_some());
    set(
        "mediamtx.rtsp_listen",
        &machine.node_rtsp(ports.rtsp, has_hooks),
    );
    set(
        "mediamtx.rtsp",
        &local_address(machine.internal(ports.rtsp)),
    );
    set("resolver.listen", &machine.private(ports.resolver));
    for (key, port) in [
        ("mediamtx.api", ports.api),
        ("mediamtx.metrics", ports.metrics),
        ("mediamtx.playback", ports.playback),
    ] {
        set(key, &format!("http://{}", machine.private(port)));
    }
    for (key, address) in optional_ports(machine, role) {
        address.inspect(|address| set(key, address));
    }
    if let Some(file) = Some(layout.config.join(OVERRIDES_FILE)).filter(|file| file.exists()) {
        set("mediamtx.overrides", &file.display());
    }

    if role == Role::Ingestion {
        let beside_old = plan
            .previous
            .as_ref()
            .filter(|_| layout.has_services)
            .and_then(|previous| previous.server.recording_dir(&layout.recordings));
        set(
            "mediamtx.recording_dir",
            &beside_old.as_ref().unwrap_or(&layout.recordings).display(),
        );
        set("node.state_dir", &layout.state.display());
    } else {
        set(
            "node.state_dir",
            &layout.state.join(role.as_str()).display(),
        );
    }

    if !layout.has_services {
        set("mediamtx.program", &plan.mediamtx.display());
        let request = layout.restart_request(role).display().to_string();
        keys.push(format!(
            "mediamtx.restart_command={}",
            toml::Value::from(vec!["touch", &request])
        ));
    }
    if let Some(applications) = plan
        .migration
        .as_ref()
        .map(|migration| &migration.source.applications)
        .filter(|_| role == Role::Ingestion)
    {
        for (key, list) in [
            ("allowed_values", applications.allowed_values()),
            ("anonymous_api", applications.anonymous_api.clone()),
            ("anonymous_metrics", applications.anonymous_metrics.clone()),
            ("origins", applications.origins.clone()),
        ] {
            keys.extend(
                (!list.is_empty())
                    .then(|| format!("applications.{key}={}", toml::Value::from(list))),
            );
        }
    }
    if public.webrtc.is_some() {
        let hosts = [
            &public.webrtc_hosts[..],
            std::slice::from_ref(&machine.advertise),
        ]
        .concat();
        keys.push(format!(
            "mediamtx.webrtc_public={}",
            toml::Value::from(hosts)
        ));
    }
    keys
}

/// Returns a node's addresses for the protocols that can be turned off.
fn optional_ports(machine: &Machine, role: Role) -> Vec<(&'static str, Option<SocketAddr>)> {
    let listeners = &machine.listeners;
    let ports = NodePorts::of(role);
    let internal = |listener: Option<Listener>, port| listener.map(|_| machine.internal(port));
    let public = |listener: Option<Listener>| listener.map(|listener| machine.public(listener));

    let mut keys = vec![
        ("mediamtx.rtmp", internal(listeners.rtmp, ports.rtmp)),
        ("mediamtx.srt", internal(listeners.srt, ports.srt)),
    ];
    keys.extend(match role {
        Role::Ingestion => vec![
            (
                "mediamtx.webrtc",
                internal(listeners.webrtc, NODE_WHIP_PORT),
            ),
            (
                "mediamtx.webrtc_media",
                public(listeners.webrtc_udp.map(for_publishers)),
            ),
            (
                "mediamtx.webrtc_media_tcp",
                public(listeners.webrtc_tcp.map(for_publishers)),
            ),
            ("applications.api_listen", public(listeners.api)),
            ("applications.metrics_listen", public(listeners.metrics)),
            ("applications.playback_listen", public(listeners.playback)),
        ],
        Role::Distribution => vec![
            ("mediamtx.hls", internal(listeners.hls, NODE_HLS_PORT)),
            (
                "mediamtx.webrtc",
                internal(listeners.webrtc, NODE_WEBRTC_PORT),
            ),
            ("mediamtx.webrtc_media", public(listeners.webrtc_udp)),
            ("mediamtx.webrtc_media_tcp", public(listeners.webrtc_tcp)),
        ],
    });
    keys
}

/// Replaces the machine's former address wherever it is a whole value or the host of one.
fn change_address(plan: &Plan, former: &str) -> anyhow::Result<()> {
    let current = &plan.machine.advertise;
    let of_nodes = ROLES.into_iter().flat_map(|role| {
        [
            plan.layout.agent_toml(role),
            plan.layout.node(role).join("mediamtx.yml"),
        ]
    });
    for file in of_nodes
        .chain([plan.layout.balancer_config.join(BALANCER_FILE)])
        .filter(|file| file.exists())
    {
        let mut text = read_file(&file)?;
        for around in ['"', ' '] {
            text = text.replace(
                &format!("{around}{former}{around}"),
                &format!("{around}{current}{around}"),
            );
        }
        for before in ["\"", " ", "http://"] {
            text = text.replace(
                &format!("{before}{}:", host::url_host(former)),
                &format!("{before}{}:", host::url_host(current)),
            );
        }
        as_owner_of(&file, || Ok(std::fs::write(&file, text)?))?;
    }
    Ok(())
}

/// Writes the balancer's options and token. The agents must have received the fleet settings.
pub(super) fn write_balancer(plan: &Plan) -> anyhow::Result<()> {
    let layout = &plan.layout;
    if layout.has_services {
        write_file(
            &layout.balancer_config.join("worker.token"),
            &read_file(&layout.config.join("worker.token"))?,
        )?;
    }

    let file = layout.balancer_config.join(BALANCER_FILE);
    let mut text = if file.exists() {
        read_file(&file)?
    } else {
        format!("{OPTIONS_PREFIX}{}\n", first_options(plan))
    };
    let sends_addresses = load(layout)?
        .access
        .is_some_and(|access| !access.balancers.is_empty());
    let wanted = [
        plan.machine
            .address
            .map(|address| format!("--floating-address {address}")),
        plan.machine.address.map(|_| {
            format!(
                "--relocation-bind {}",
                plan.machine.internal(super::machine::RELOCATION_PORT)
            )
        }),
        sends_addresses.then(|| "--send-proxy".to_owned()),
    ];
    for option in wanted.into_iter().flatten() {
        if !text.contains(&option) {
            text = text.replacen("--agents", &format!("{option} --agents"), 1);
        }
    }
    write_file(&file, &text)
}

fn first_options(plan: &Plan) -> String {
    let machine = &plan.machine;
    let public = &machine.listeners;
    let [ingestion, distribution] = ROLES.map(NodePorts::of);
    let agents = [ingestion.agent, distribution.agent]
        .map(|port| format!("http://{}", local_address(machine.internal(port))));
    let rtsp = machine.public(public.rtsp);

    let mut options = format!(
        "--name {} --agents {} --advertise {} --health-bind {} --ingestion-bind {rtsp} \
         --distribution-bind {rtsp}",
        machine.name,
        agents.join(","),
        machine.advertise,
        machine.internal(HEALTH_PORT)
    );
    if let Some(rtmp) = public.rtmp.map(|listener| machine.public(listener)) {
        options += &format!(
            " --ingestion-rtmp-bind {rtmp} --rtmp-bind {rtmp} --rtmp-port {} \
             --distribution-rtmp-port {}",
            ingestion.rtmp, distribution.rtmp
        );
    }
    options.extend(public.rtp.map(|rtp| format!(" --udp-port {}", rtp.port)));
    options.extend(public.srt.map(|srt| {
        format!(
            " --srt-bind {} --srt-port {} --distribution-srt-port {}",
            machine.public(srt),
            ingestion.srt,
            distribution.srt
        )
    }));
    for (name, listener, port) in [
        ("hls", public.hls, NODE_HLS_PORT),
        ("whep", public.webrtc, NODE_WEBRTC_PORT),
    ] {
        options.extend(listener.map(|listener| {
            format!(
                " --{name}-bind {} --{name}-port {port}",
                machine.public(listener)
            )
        }));
    }
    options
}

/// Reads the balancer's options, as its systemd unit does.
pub(super) fn balancer_options(layout: &Layout) -> anyhow::Result<Vec<String>> {
    let file = layout.balancer_config.join(BALANCER_FILE);
    let text = read_file(&file)?.replace("\\\n", "");
    let options = text
        .lines()
        .find_map(|line| line.strip_prefix(OPTIONS_PREFIX))
        .with_context(|| {
            format!(
                "{} has no line that starts with {OPTIONS_PREFIX}",
                file.display()
            )
        })?;
    Ok(options
        .trim_matches(['"', '\''])
        .split_whitespace()
        .map(str::to_owned)
        .collect())
}

fn read_file(file: &Path) -> anyhow::Result<String> {
    as_owner_of(file, || Ok(std::fs::read_to_string(file)?))
        .with_context(|| format!("cannot read {}", file.display()))
}

pub(super) fn write_file(file: &Path, text: &str) -> anyhow::Result<()> {
    as_owner_of(file, || {
        Ok(mtxfleet_mediamtx::file::replace(file, text, 0o640).map(drop)?)
    })
    .with_context(|| format!("cannot write {}", file.display()))
}
