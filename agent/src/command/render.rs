//! `mtxfleet render` generates the configuration files for MediaMTX and HAProxy. The
//! `mediamtx-config` crate produces the text.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use mediamtx_config::{
    DistributionFrontends, Document, Frontend, Haproxy, RtmpFrontends, Server, Tls, WebRtc,
};
use mtxfleet_config::Config;
use mtxfleet_daemon::account::{Owner, as_owner_of, become_owner_of};
use mtxfleet_daemon::adapter::server_file::{
    Composed, Refusal, SECRET_MODE, accepts, check_resources, compose, replace,
};

use super::output::print_text;
use super::player_ports::PlayerPorts;

#[derive(Debug, clap::Args)]
pub struct Render {
    #[command(subcommand)]
    what: Target,
    /// Write to this file atomically instead of to standard output. An unchanged file is not
    /// touched, because MediaMTX closes streams whenever its file changes. If MediaMTX is
    /// installed, it validates the new file first.
    #[arg(long, global = true, value_name = "FILE")]
    output: Option<PathBuf>,
}

#[derive(Debug, clap::Subcommand)]
enum Target {
    /// Generate mediamtx.yml from an agent's configuration.
    Mediamtx(Box<Mediamtx>),
    /// Generate haproxy.cfg for the ingestion and distribution nodes.
    Haproxy(Box<HaproxyFlags>),
}

#[derive(Debug, Default, clap::Args)]
struct Mediamtx {
    /// Path to the agent's TOML configuration file.
    #[arg(long, default_value = "/etc/mtxfleet/agent.toml")]
    config: PathBuf,
    /// RTSP listen address [default: the port of `mediamtx.rtsp` on 0.0.0.0, or on `[::]` if
    /// `node.advertise` is IPv6].
    #[arg(long)]
    rtsp: Option<SocketAddr>,
    /// Serve HLS on this address (distribution nodes only).
    #[arg(long)]
    hls: Option<SocketAddr>,
    /// Serve WebRTC signalling (WHEP) on this address (distribution nodes only).
    #[arg(long, requires = "webrtc_media")]
    webrtc: Option<SocketAddr>,
    /// UDP address for WebRTC media (distribution nodes only).
    #[arg(long)]
    webrtc_media: Option<SocketAddr>,
    /// TCP address for WebRTC media, for viewers whose network blocks UDP (distribution nodes
    /// only).
    #[arg(long, requires = "webrtc")]
    webrtc_media_tcp: Option<SocketAddr>,
    /// Public address to advertise for WebRTC media (distribution nodes only).
    #[arg(long)]
    webrtc_public: Vec<String>,
    /// Directory for the rolling recording (ingestion nodes only) [default:
    /// `mediamtx.recording_dir`, or /var/lib/mtxfleet/recordings].
    #[arg(long)]
    recordings: Option<PathBuf>,
    /// Disable recording (ingestion nodes only).
    #[arg(long, conflicts_with = "recordings")]
    no_recordings: bool,
}

#[derive(Debug, clap::Args)]
struct HaproxyFlags {
    /// Unique name of this load balancer. Phase 2 of a drain waits for it by this name.
    #[arg(long)]
    name: String,
    /// Address to listen on for cameras that publish over RTSP.
    #[arg(long, requires = "ingestion")]
    ingestion_bind: Option<SocketAddr>,
    /// Address to listen on for RTSP viewers and workers.
    #[arg(long, requires = "distribution")]
    distribution_bind: Option<SocketAddr>,
    /// An ingestion node, as NAME=RTSP_IP:PORT=AGENT_CHECK_IP:PORT. Repeat for each node.
    #[arg(long, requires = "ingestion_bind")]
    ingestion: Vec<String>,
    /// A distribution node, as NAME=RTSP_IP:PORT=AGENT_CHECK_IP:PORT. Repeat for each node.
    #[arg(long, requires = "distribution_bind")]
    distribution: Vec<String>,
    /// Connect to the nodes' RTSP ports over TLS, for nodes with `rtspEncryption: strict`. Clients
    /// can still use plain RTSP.
    #[arg(long)]
    tls_nodes: bool,
    #[command(flatten)]
    players: PlayerPorts,
    /// Address to listen on for workers that cannot reach an agent directly. Pass it to those
    /// workers as `agents`.
    #[arg(long)]
    agents_bind: Option<SocketAddr>,
    /// Port of the agent's HTTP API on all nodes.
    #[arg(long, default_value_t = 8780)]
    agents_port: u16,
    /// PEM file with a certificate and its key. HLS, WHEP and the agent API are then served over
    /// TLS only.
    #[arg(long, value_name = "FILE")]
    certificate: Option<PathBuf>,
    /// Address to listen on for viewers that use RTSP over TLS, in addition to --distribution-bind.
    #[arg(long, requires = "certificate")]
    rtsps_bind: Option<SocketAddr>,
    /// Address to listen on for cameras that use RTSP over TLS, in addition to --ingestion-bind.
    #[arg(long, requires = "certificate")]
    ingestion_rtsps_bind: Option<SocketAddr>,
    /// Send client addresses to the nodes' RTSP and RTMP servers with the PROXY protocol. The nodes
    /// must list this balancer in `access.balancers`.
    #[arg(long)]
    send_proxy: bool,
    /// Maximum number of concurrent connections. Each uses two file descriptors [default: as many
    /// as the open file limit allows].
    #[arg(long)]
    max_connections: Option<u32>,
    /// Unix socket for HAProxy's `show stat` and `show servers state` commands.
    #[arg(long)]
    stats_socket: Option<String>,
    /// File with the output of `show servers state`, saved before a reload. Without it, HAProxy
    /// treats drained nodes as up until their first check.
    #[arg(long, value_name = "FILE")]
    state_file: Option<String>,
}

impl Render {
    pub async fn run(self) -> anyhow::Result<()> {
        let (text, config) = match self.what {
            Target::Mediamtx(mediamtx) => {
                let path = mediamtx.config.clone();
                let (text, mut config) = as_owner_of(&path, || mediamtx.load_and_render())?;
                // If the agent's account controls the configuration file, ignore the program that
                // the file names. Root must not run a program that this account could have chosen.
                if Owner::for_file(&path).is_some() {
                    "mediamtx".clone_into(&mut config.mediamtx.rendered.program);
                }
                (text, Some(config))
            }
            Target::Haproxy(haproxy) => (haproxy.render()?, None),
        };

        let Some(file) = self.output else {
            return print_text(text);
        };
        become_owner_of(&file)?;

        let shown = file.display();
        let mut mode = 0o666;
        if let Some(config) = config {
            let rendered = &config.mediamtx.rendered;
            if rendered
                .file
                .as_ref()
                .is_some_and(|agents| is_same_file(&file, agents))
            {
                // Only the agent knows which cameras this node pulls, so do not overwrite its file.
                return print_text(format!(
                    "{shown} is managed by the agent, because mediamtx.file names it; to update the file, change \
                     agent.toml and then restart the agent\n"
                ));
            }

            let unchanged = || format!("{shown} was not changed");
            match accepts(&rendered.program, &text).await {
                Err(Refusal::NotValidated(why)) => {
                    eprintln!("note: the new file was not validated by MediaMTX: {why}")
                }
                result => result.with_context(unchanged)?,
            }

            if let Some(old) = std::fs::read_to_string(&file)
                .ok()
                .and_then(|old| Document::parse(&old).ok())
            {
                let new = Document::parse(&text).map_err(anyhow::Error::msg)?;
                check_resources(&new, &old, &file).with_context(unchanged)?;
            }
            mode = SECRET_MODE;
        }

        let changed = replace(&file, &text, mode)
            .with_context(|| format!("cannot write {shown}, so it was not changed"))?;
        print_text(if changed {
            format!("wrote {shown}\n")
        } else {
            format!("{shown} is already up to date\n")
        })
    }
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    let canonical = |file: &Path| std::fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
    canonical(one) == canonical(other)
}

/// Returns the same text as `mtxfleet render mediamtx` without options.
///
/// # Errors
/// Fails if the configuration has a setting that MediaMTX would reject.
pub(super) fn render_mediamtx(config: Config) -> anyhow::Result<String> {
    Mediamtx::default().render(config)
}

impl Mediamtx {
    fn load_and_render(self) -> anyhow::Result<(String, Config)> {
        let config = Config::load(&self.config)?;
        if let Err(error) = mtxfleet_daemon::tokens::write_certificate(&config) {
            let file = config.mediamtx.rendered.fleet_pem.display();
            eprintln!(
                "note: cannot write {file} ({error}). MediaMTX needs this file, and the agent \
                 will write it on startup"
            );
        }
        Ok((self.render(config.clone())?, config))
    }

    fn render(self, mut config: Config) -> anyhow::Result<String> {
        if let Some(warning) = config.open_access_warning() {
            eprintln!("note: {warning}");
        }
        let mediamtx = &mut config.mediamtx;
        let rendered = &mut mediamtx.rendered;
        rendered.rtsp_listen = self.rtsp.or(rendered.rtsp_listen);
        rendered.hls = self.hls.or(rendered.hls);
        if let Some((address, udp)) = self.webrtc.zip(self.webrtc_media) {
            let tcp = self.webrtc_media_tcp;
            let additional_hosts = self.webrtc_public;
            rendered.webrtc = Some(WebRtc {
                address,
                udp,
                tcp,
                additional_hosts,
            });
        }

        rendered.record &= !self.no_recordings;
        mediamtx.recording_dir = self.recordings.or(mediamtx.recording_dir.take());
        let Composed {
            mut document,
            warnings: notes,
            ..
        } = compose(&config)?;
        if config.node.role == mtxfleet_wire::Role::Ingestion
            && config.mediamtx.rendered.file.is_some()
            && config.mediamtx.recording_dir.is_some()
        {
            document.leave_expiry_to_agent(None);
        }
        notes.iter().for_each(|line| eprintln!("note: {line}"));
        Ok(document.to_string())
    }
}

impl HaproxyFlags {
    fn render(self) -> anyhow::Result<String> {
        let servers = |nodes: &[String]| -> anyhow::Result<Vec<Server>> {
            nodes
                .iter()
                .map(|node| {
                    Ok(Server {
                        tls: self.tls_nodes,
                        ..server(node)?
                    })
                })
                .collect()
        };
        let ingestion = servers(&self.ingestion)?;
        let distribution = servers(&self.distribution)?;
        let at = |bind: Option<SocketAddr>, nodes, port: Option<u16>| {
            bind.map(|bind| frontend(bind, at_port(nodes, port.unwrap_or(self.players.rtmp_port))))
        };
        let rtmp = RtmpFrontends {
            ingestion: at(self.players.ingestion_rtmp_bind, &ingestion, None),
            distribution: at(
                self.players.rtmp_bind,
                &distribution,
                self.players.distribution_rtmp_port,
            ),
        };
        let all_nodes = [&ingestion[..], &distribution].concat();
        let agents = self
            .agents_bind
            .map(|bind| frontend(bind, at_port(&all_nodes, self.agents_port)));
        let for_players = |(bind, port)| frontend(bind, at_port(&distribution, port));
        let hls = self.players.hls().map(for_players);
        let whep = self.players.whep().map(for_players);
        let rtsp = self
            .distribution_bind
            .map(|bind| frontend(bind, distribution));
        let haproxy = Haproxy {
            stats_socket: self.stats_socket,
            state_file: self.state_file,
            max_connections: self.max_connections,
            send_proxy: self.send_proxy,
            tls: self.certificate.map(|certificate| Tls {
                certificate: certificate.display().to_string(),
                ingestion: self.ingestion_rtsps_bind,
                distribution: self.rtsps_bind,
            }),
            ingestion: self.ingestion_bind.map(|bind| frontend(bind, ingestion)),
            distribution: rtsp.map(|rtsp| DistributionFrontends {
                hls,
                whep,
                ..DistributionFrontends::rtsp_only(rtsp)
            }),
            rtmp,
            agents,
            ..Haproxy::new(self.name)
        };

        Ok(haproxy.render()?)
    }
}

const fn frontend(bind: SocketAddr, servers: Vec<Server>) -> Frontend {
    Frontend { bind, servers }
}

/// Returns the same nodes with another port and without TLS.
fn at_port(servers: &[Server], port: u16) -> Vec<Server> {
    let host = |server: &Server| {
        server
            .address
            .rsplit_once(':')
            .map_or("", |(host, _)| host)
            .to_owned()
    };
    servers
        .iter()
        .map(|server| {
            Server::new(
                &server.name,
                format!("{}:{port}", host(server)),
                server.agent,
            )
        })
        .collect()
}

fn server(text: &str) -> anyhow::Result<Server> {
    let form = "use NAME=RTSP_IP:PORT=AGENT_CHECK_IP:PORT";
    let [name, address, agent] = text.split('=').collect::<Vec<_>>()[..] else {
        bail!("invalid node {text:?}; {form}");
    };

    // Require IP addresses. HAProxy resolves a name only at startup, and permanently omits a node
    // whose name does not resolve then.
    let ip_and_port = |text: &str| {
        text.parse()
            .with_context(|| format!("{text:?} is not an IP:PORT address; {form}"))
    };
    let address: SocketAddr = ip_and_port(address)?;
    let agent: SocketAddr = ip_and_port(agent)?;
    Ok(Server::new(name, address, agent))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use mtxfleet_test_support::real_server::find;

    use super::{Config, HaproxyFlags, Path, Render};

    #[derive(clap::Parser)]
    struct CommandLine {
        #[command(flatten)]
        flags: HaproxyFlags,
    }

    #[derive(clap::Parser)]
    struct RenderCommandLine {
        #[command(flatten)]
        render: Render,
    }

    #[tokio::test]
    async fn invalid_configuration_leaves_the_existing_file_unchanged() {
        let dir = tempfile::tempdir().expect("a directory");
        let config = dir.path().join("agent.toml");
        let output = dir.path().join("rendered.yml");
        let good = include_str!("../../../docs/ref/agent.toml").to_owned()
            + "[mediamtx]\nfile = \"mediamtx.yml\"\n";
        let render = async |text: &str, output: &Path| {
            std::fs::write(&config, text).expect("written");
            let args = [
                "render",
                "mediamtx",
                "--config",
                config.to_str().expect("text"),
                "--output",
            ];
            let line = RenderCommandLine::try_parse_from(
                args.into_iter().chain([output.to_str().expect("text")]),
            );
            line.unwrap_or_else(|error| panic!("{error}"))
                .render
                .run()
                .await
        };

        render(&good, &output).await.expect("rendered");
        let before = std::fs::read_to_string(&output).expect("written");
        assert!(before.contains("rtspAddress"), "{before}");

        render(&good.replace("role", "roel"), &output)
            .await
            .expect_err("a typo");
        assert_eq!(std::fs::read_to_string(&output).expect("there"), before);

        if find("mediamtx", "own settings that MediaMTX refuses").is_some() {
            std::fs::write(dir.path().join("own.yml"), "hlsVariant: none\n").expect("written");
            let own = good.clone() + "own_settings = \"own.yml\"\n";
            let refused = format!(
                "{:#}",
                render(&own, &output)
                    .await
                    .expect_err("MediaMTX would exit on this setting")
            );
            assert!(
                refused.contains("rendered.yml was not changed: MediaMTX"),
                "{refused}"
            );
            assert_eq!(std::fs::read_to_string(&output).expect("there"), before);
        }

        let agents = dir.path().join("mediamtx.yml");
        render(&good, &agents)
            .await
            .expect("the command succeeds without writing");
        assert!(!agents.exists(), "only the agent may write this file");
    }

    #[test]
    fn anonymous_users_are_rendered_only_without_an_access_section() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("agent.toml");
        let anyone = |access: &str| {
            let key = "0f".repeat(32);
            let text = format!(
                "node.role = \"ingestion\"\nnode.advertise = \"10.0.0.7\"\n\
                 cluster = {{ name = \"a\", key = \"{key}\" }}\n{access}"
            );
            std::fs::write(&file, text).expect("written");
            let text =
                super::render_mediamtx(Config::load(&file).expect("good")).expect("rendered");
            text.matches("user: \"any\"").count()
        };

        let user = "[[access.user]]\nname = \"a\"\n\
             password = \"sha256:6nHCWnpgIka0w5gkuFVniJSpb0O7m3ExnDlwCh4EUiI=\"\n\
             publish = [\"*\"]\n";
        assert_eq!(anyone(user), 0);
        assert_eq!(
            anyone(""),
            2,
            "one entry for cameras and one for local programs"
        );
    }

    #[test]
    fn every_protocol_gets_a_frontend_with_the_same_nodes() {
        let flags = "render --name lb-1 --distribution-bind 0.0.0.0:9554 --hls-bind 0.0.0.0:9888 \
             --whep-bind 0.0.0.0:9889 --whep-port 8890 --rtmp-bind 0.0.0.0:2935 --agents-bind \
             0.0.0.0:9780 --max-connections 5000 --distribution \
             dist-1=10.0.0.7:8554=10.0.0.7:8790 --distribution \
             dist-2=[fd00::8]:8554=10.0.0.8:8790";
        let line = CommandLine::try_parse_from(flags.split_whitespace())
            .unwrap_or_else(|error| panic!("{error}"));
        let text = line.flags.render().expect("rendered");
        for shown in [
            "bind 0.0.0.0:9888",
            "bind 0.0.0.0:9889",
            "10.0.0.7:8888",
            "10.0.0.7:8890",
            "[fd00::8]:8888",
            "10.0.0.7:1935",
            "10.0.0.7:8780",
            "maxconn 5000",
        ] {
            assert!(text.contains(shown), "{shown} is not in:\n{text}");
        }

        let flags = format!(
            "{flags} --certificate /etc/live.pem --rtsps-bind 0.0.0.0:8322 --state-file \
             /var/lib/haproxy/servers.state"
        );
        let line = CommandLine::try_parse_from(flags.split_whitespace())
            .unwrap_or_else(|error| panic!("{error}"));
        let text = line.flags.render().expect("rendered");
        for shown in [
            "9888 ssl crt /etc/live.pem alpn h2,http/1.1",
            "bind 0.0.0.0:8322 ssl crt /etc/live.pem\n",
            "server-state-file /var/lib/haproxy/servers.state\n",
        ] {
            assert!(text.contains(shown), "{shown} is not in:\n{text}");
        }

        let flags = "render --name lb-1 --tls-nodes --distribution-bind 0.0.0.0:9554 --hls-bind \
             0.0.0.0:9888 --distribution dist-1=10.0.0.7:8322=10.0.0.7:8790";
        let line = CommandLine::try_parse_from(flags.split_whitespace())
            .unwrap_or_else(|error| panic!("{error}"));
        let text = line.flags.render().expect("rendered");
        let through_tls: Vec<&str> = text
            .lines()
            .filter(|line| line.ends_with(" ssl check-ssl verify none"))
            .collect();
        assert!(
            matches!(through_tls[..], [one] if one.contains(" 10.0.0.7:8322 ")),
            "{through_tls:?}"
        );

        let named = super::server("dist-1=dist-1.example:8554=10.0.0.7:8790")
            .expect_err("a name")
            .to_string();
        assert!(
            named.contains("\"dist-1.example:8554\" is not an IP:PORT address; use NAME="),
            "{named}"
        );
    }
}
