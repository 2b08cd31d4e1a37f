//! Finds the address and token of the local agent for commands that are run without `--agent`. Both
//! come from the agent's configuration file, if the user can read it.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use mtxfleet_config::{Config, load_http_section};
use mtxfleet_daemon::account::{CONFIG_DIR, Owner, as_owner_of};
use mtxfleet_node::problems::Supervisor;
use mtxfleet_wire::FleetView;

use crate::command::up::{layout, machine};

const CONFIG: &str = "/etc/mtxfleet/agent.toml";
const DEFAULT_PORT: u16 = 8780;

/// Returns the configuration of this machine's first node. That is the packaged one, unless this
/// user can read none and runs `mtxfleet up` in the foreground.
pub fn config_path() -> PathBuf {
    let foreground = || layout::running_directory().filter(|_| !Path::new(CONFIG).exists());
    foreground().map_or_else(
        || CONFIG.into(),
        |directory| directory.join(super::AGENT_TOML),
    )
}

/// Returns the local agent's URL and token. This works even if the file has errors, because the
/// agent keeps running after a failed reload. Falls back to the default address if the file is
/// unreadable.
pub fn access() -> anyhow::Result<(String, Option<String>)> {
    access_of(&config_path())
}

pub fn access_of(config: &Path) -> anyhow::Result<(String, Option<String>)> {
    // Root reads the file with the agent's account.
    let if_denied = match Owner::for_file(config) {
        Some(_) => format!("run `chown --reference={CONFIG_DIR} {}`", config.display()),
        None => "run this command as root".to_owned(),
    };
    as_owner_of(config, || Ok(access_by(config, &if_denied)))
}

/// Returns the command that restarts the agents, if this is a Kubernetes pod and `token` is its
/// own. The kubelet updates a mounted Secret, but a running agent keeps its old token.
pub fn pod_restart_command(token: &str) -> Option<String> {
    let path = Path::new(CONFIG);
    let config = as_owner_of(path, || Ok(Config::load(path)?)).ok()?;
    let Supervisor::Kubernetes(release) = &config.container.supervisor else {
        return None;
    };
    (config.http.tokens.first()?.expose() == token).then(|| release.restart_command())
}

/// Loads the configuration in `given`, or else the default one. Returns `None` if no file was given
/// and this machine has no node of `fleet`.
pub fn node_of(
    given: Option<&Path>,
    fleet: &FleetView,
) -> anyhow::Result<Option<(PathBuf, Config)>> {
    let path = &given.map_or_else(config_path, Path::to_owned);
    let loaded = as_owner_of(path, || {
        let config = Config::load(path)?;
        // On AWS, the node's name comes from the instance metadata.
        let is_member = config.cloud.is_some()
            || fleet
                .members
                .iter()
                .any(|member| member.node == config.node.id);
        let is_ours = is_member && config.cluster.name.as_str() == fleet.cluster;
        anyhow::ensure!(
            is_ours,
            "{config_file} belongs to a different fleet than the agent that this command \
             contacted; check --config and --agent",
            config_file = path.display()
        );
        Ok((path.to_owned(), config))
    });

    if given.is_some() {
        loaded.map(Some)
    } else {
        Ok(loaded.ok())
    }
}

fn access_by(config: &Path, if_denied: &str) -> (String, Option<String>) {
    let (http, errors) = match Config::load(config) {
        Ok(config) => (Some(config.http), None),
        Err(errors) => (load_http_section(config), Some(errors)),
    };
    let mut listen = http.as_ref().map(|http| http.listen);
    let mut token = http.and_then(|http| Some(http.tokens.first()?.expose().to_owned()));
    // A typo can hide `[http]` or its address. A reboot must still be able to drain the machine.
    if errors.is_some() {
        if listen.is_none_or(|it| it.port() == DEFAULT_PORT && local_address(it).ip().is_loopback())
        {
            listen = config.parent().and_then(machine::agent_address).or(listen);
        }
        token = token.or_else(|| {
            let saved = std::fs::read_to_string(config.with_file_name("http.token")).ok()?;
            saved.lines().next().map(str::to_owned)
        });
    }
    // A file that was copied from another machine must not make a reboot drain that machine.
    if listen.is_some_and(|it| !super::host::has_address(it.ip())) {
        listen = config.parent().and_then(machine::agent_address).or(listen);
    }
    let listen = listen.map_or(([127, 0, 0, 1], DEFAULT_PORT).into(), local_address);
    let agent = format!("http://{listen}");

    // If the directory is not accessible, assume that the file exists.
    if let Some(errors) = errors.filter(|_| config.try_exists().unwrap_or(true)) {
        let is_denied = std::fs::File::open(config)
            .is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied);
        let advice = if is_denied {
            format!("; {if_denied}")
        } else {
            String::new()
        };
        eprintln!("note: {errors}{advice}\ntrying the agent at {agent}");
    }
    (agent, token)
}

/// Returns the address at which this machine can reach a listener. A wildcard address becomes
/// loopback.
pub fn local_address(listen: SocketAddr) -> SocketAddr {
    let ip = match listen.ip() {
        ip if !ip.is_unspecified() => ip,
        ip if ip.is_ipv4() => std::net::Ipv4Addr::LOCALHOST.into(),
        _ => std::net::Ipv6Addr::LOCALHOST.into(),
    };
    SocketAddr::new(ip, listen.port())
}

#[cfg(test)]
mod tests {
    use super::access_by;

    #[test]
    fn commands_find_the_local_agent_and_its_token() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("agent.toml");
        let with = |listen: &str, more: &str| {
            let text = format!(
                "node.role = \"distribution\"\nnode.advertise = \"10.0.0.7\"\ncluster.name = \"a\"\ncluster.key = \"{}\"\n\
                 http.listen = \"{listen}\"\nhttp.token = \"0123456789abcdef\"\n{more}",
                "0f".repeat(32)
            );
            std::fs::write(&file, text).expect("written");
            access_by(&file, "")
        };
        let token = Some("0123456789abcdef".to_owned());

        assert_eq!(
            with("10.0.0.7:8780", ""),
            ("http://10.0.0.7:8780".to_owned(), token.clone())
        );
        assert_eq!(
            with("0.0.0.0:9780", ""),
            ("http://127.0.0.1:9780".to_owned(), token.clone())
        );
        assert_eq!(
            with("[::]:8780", ""),
            ("http://[::1]:8780".to_owned(), token.clone())
        );

        for refused in [
            "[drain]\nnotice = \"7 parsecs\"\n",
            "node.zone = 7\n",
            "drain = \n",
        ] {
            assert_eq!(
                with("10.0.0.7:8780", refused),
                ("http://10.0.0.7:8780".to_owned(), token.clone()),
                "{refused}"
            );
        }
        let none = access_by(&dir.path().join("absent.toml"), "");

        assert_eq!(none, ("http://127.0.0.1:8780".to_owned(), None));
    }

    #[test]
    fn agents_of_a_machine_are_found_despite_a_typo_in_their_address() {
        let dir = tempfile::tempdir().expect("a directory");
        let listeners = mtxfleet_import::mediamtx::listeners::Listeners::default();
        let machine =
            serde_json::json!({ "name": "m1", "advertise": "127.0.0.7", "listeners": listeners });
        std::fs::write(dir.path().join("machine.json"), machine.to_string()).expect("written");

        for (node, port) in [("", 8780), ("distribution", 9780)] {
            let node = dir.path().join(node);
            std::fs::create_dir_all(&node).expect("created");
            std::fs::write(node.join("http.token"), "0123456789abcdef\n").expect("written");
            for typo in [
                "[http]\nlisten = 0.0.0.0:1",
                "[http]\nlisen = 'a'",
                "[htp",
                "[http]\nlisten = '192.0.2.77:8780'",
                "",
            ] {
                std::fs::write(node.join("agent.toml"), typo).expect("written");
                let (agent, token) = access_by(&node.join("agent.toml"), "");
                assert_eq!(agent, format!("http://127.0.0.7:{port}"), "{typo}");
                assert_eq!(token.as_deref(), Some("0123456789abcdef"), "{typo}");
            }
        }
    }
}
