//! Generates the configuration files of the local cloud and of the agents that it launches.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Result;
use mtxfleet_wire::Role;

use super::{CloudSettings, DISK, Fields, Shared, Slot, agent_config};

/// Returns the `[cloud]` lines for the `local` driver.
pub(super) fn local(at: SocketAddr) -> String {
    format!("driver = \"local\"\nurl = \"http://{at}\"\n")
}

/// Writes the three scripts of the `exec` driver (see `docs/ref/cloud.md`), which call the local
/// cloud over HTTP. Returns the `[cloud]` lines that refer to them.
pub(super) fn commands(dir: &Path, at: SocketAddr) -> Result<String> {
    let mut lines = "driver = \"exec\"\n".to_owned();
    for (name, call) in [("list", LIST), ("grow", GROW), ("end", END)] {
        let script = dir.join(format!("{name}.sh"));
        std::fs::write(
            &script,
            COMMAND
                .replace("{url}", &format!("http://{at}/v1/groups"))
                .replace("{call}", call),
        )?;
        lines += &format!("{name} = [\"sh\", \"{}\"]\n", script.display());
    }
    Ok(lines)
}

/// The shared part of the three scripts. It reads the request from one line of JSON and maps HTTP
/// errors to exit codes.
const COMMAND: &str = r#"set -eu
read -r line
field() { printf %s "$line" | sed -n "s/.*\"$1\":\"\{0,1\}\([^,\"}]*\).*/\1/p"; }
group="{url}/$(field role)"
ask() {
    code=$(curl -sS --max-time 2 -o "$answer" -w '%{http_code}' -H content-type:application/json "$@")
    case $code in
        2*) ;;
        409) cat "$answer" >&2; exit 77 ;;
        429) cat "$answer" >&2; exit 75 ;;
        *) echo "the provider answers $code" >&2; exit 1 ;;
    esac
}
answer=$(mktemp)
trap 'rm -f "$answer"' EXIT
{call}
"#;
const LIST: &str = r#"ask "$group"; cat "$answer""#;
const GROW: &str = r#"ask -X PUT "$group/desired" -d "{\"desired\":$(field desired)}""#;
const END: &str = r#"ask -X POST "$group/end" -d "{\"instance\":\"$(field instance)\",\"decrement\":$(field decrement)}""#;

/// Returns the start of the local cloud's configuration file (see `docs/operate/local-cloud.md`).
pub(super) fn cloud_config(at: SocketAddr, dir: &Path) -> String {
    format!("listen = \"{at}\"\ndir = \"{}/nodes\"\n", dir.display())
}

/// Returns the file name of the agent configuration template, which is stored next to the cloud's
/// configuration.
pub(super) fn template_name(role: Role) -> String {
    format!("{role}.toml.in")
}

/// Returns the path of a marker file. The next instance that finds it deletes it and does not start
/// its agent.
pub(super) fn no_agent_marker(dir: &Path, role: Role) -> PathBuf {
    dir.join(format!("mute-{role}"))
}

/// Returns a `[[group]]` table for the local cloud's configuration, including the fixed addresses
/// (slots) that its instances can use.
pub(super) fn group(
    settings: &CloudSettings,
    shared: &Shared,
    slots: &[Slot],
    dir: &Path,
) -> String {
    let CloudSettings {
        role,
        max,
        restart,
        nodes,
        ..
    } = settings;
    let min = settings.group_min.unwrap_or(settings.min);
    let mut text = format!(
        r#"[[group]]
role = "{role}"
node = "{nodes}"
min = {min}
max = {max}
launch_delay = "{delay}ms"
stop_within = "1500ms"
[[group.file]]
name = "agent.toml"
template = "{template}"
[[group.prepare]]
command = ["{{mtxfleet}}", "render", "mediamtx", "--config", "{{dir}}/agent.toml", "--rtsp", "{{rtsp}}", "--recordings", "{{dir}}/recordings"]
output = "mediamtx.yml"
[[group.program]]
name = "server"
command = ["{server}", "{{dir}}/mediamtx.yml"]
restart = {restart}
[[group.program]]
name = "agent"
command = [{apart}"sh", "-c", "{mount}if rm {mute} 2>/dev/null; then exec sleep 3600; fi; exec $0 agent --config $1", "{{mtxfleet}}", "{{dir}}/agent.toml", "{{dir}}/{DISK}"]
restart = {restart}
"#,
        apart = if settings.small_disk {
            "\"unshare\", \"-m\", "
        } else {
            ""
        },
        mount = if settings.small_disk {
            "mkdir -p $2 && mount -t tmpfs -o size=4m none $2 && "
        } else {
            ""
        },
        template = template_name(*role),
        mute = no_agent_marker(dir, *role).display(),
        delay = settings.launch_delay.as_millis(),
        server = shared.binary.path.display(),
    );

    for slot in slots {
        text += &format!(
            "[[group.slot]]\nslot = \"{}\"\nip = \"{}\"\nrtsp = \"{}\"\napi = \"{}\"\nmetrics = \"{}\"\nplayback = \"{}\"\nresolver = \"{}\"\n\
             gossip = \"{}\"\nhttp = \"{}\"\nagent_check = \"{}\"\n",
            slot.name,
            slot.at.rtsp.ip(),
            slot.at.rtsp,
            slot.at.api,
            slot.at.metrics,
            slot.at.playback,
            slot.at.resolver,
            slot.gossip,
            slot.http,
            slot.agent_check
        );
    }

    text
}

/// Returns the agent configuration, with placeholders for the values that differ between instances.
pub(super) fn agent_template(
    settings: &CloudSettings,
    shared: &Shared,
    seeds: &[SocketAddr],
    driver: &str,
) -> String {
    let text = |name: &str| format!("{{{name}}}");
    let seeds: Vec<String> = seeds.iter().map(|seed| format!("\"{seed}\"")).collect();
    let fields = Fields {
        id: text("id"),
        role: settings.role,
        state: "{dir}/state".to_owned(),
        ip: text("ip"),
        api: text("api"),
        metrics: text("metrics"),
        playback: text("playback"),
        rtsp: text("rtsp"),
        gossip: text("gossip"),
        seeds: seeds.join(", "),
        http: text("http"),
        resolver: text("resolver"),
        agent_check: text("agent_check"),
        balanced_as: text("slot"),
        instance: None,
        web: false,
        disk: settings.small_disk.then(|| format!("{{dir}}/{DISK}")),
    };

    let CloudSettings {
        role,
        min,
        max,
        policy,
        ..
    } = settings;
    agent_config(&fields, shared)
        + &format!(
            "[cloud]\n{driver}poll_every = \"1s\"\nboot_deadline = \"{}ms\"\n\
             replace_at_most = {}\n[{role}]\nmin = {min}\nmax = {max}\n{policy}",
            settings.boot_deadline.as_millis(),
            settings.max_replacements
        )
}
