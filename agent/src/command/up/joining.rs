//! Lets a machine join a fleet with an invitation, or start it again from a backup.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use mediamtx_config::Network;
use mtxfleet_config::ClusterKey;
use mtxfleet_config::edit::item_at;
use mtxfleet_import::backup::{self, Backup};
use mtxfleet_sys::network::primary_address;
use mtxfleet_tls::Identity;
use mtxfleet_wire::{BalancerView, FleetView, ForgetCommand, Forgotten, Liveness, NodeId, Role};
use serde::{Deserialize, Serialize};

use super::layout::Layout;
use super::machine::{Machine, NodePorts};
use super::plan::Plan;
use super::profile::Profile;
use super::{balancer_file, new_address, nodes};
use crate::command::api::{AgentAccess, Api, live_members};
use crate::command::apply::pinned_streams;
use crate::command::init::initial_settings::InitialSettings;
use crate::command::init::settings::InitKeys;
use crate::command::init::{self, host, parse_input};
use crate::command::settings_change::{change, document};
use crate::command::{client_addresses, forget, input, restore};
use crate::terminal::output::print_text;

/// Starts the line of an invitation that only `mtxfleet up` reads. It is a comment, because
/// `mtxfleet init` rejects unknown keys.
const HEADER_PREFIX: &str = "#up ";
const LAST_LINE: &str = "# End of the invitation.";
const MAX_INVITATION_BYTES: u64 = 1 << 20;
const INCOMPLETE: &str =
    "--join needs the complete output of `mtxfleet invite`, including its comments";

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Header {
    agents: Vec<String>,
    /// False in earlier releases.
    has_last_line: bool,
    #[serde(flatten)]
    profile: Profile,
}

/// Returns the text of an invitation with these keys of `agent.toml`.
pub(crate) fn render(profile: Profile, agents: Vec<String>, keys: &str) -> anyhow::Result<String> {
    let header = serde_json::to_string(&Header {
        agents,
        has_last_line: true,
        profile,
    })?;
    Ok(format!(
        "# Pass this file to `mtxfleet up --join` or `mtxfleet init --from` to join the fleet. It \
         contains the fleet's secrets.\n{HEADER_PREFIX}{header}\n{keys}{LAST_LINE}\n"
    ))
}

fn parse_header(text: &str) -> anyhow::Result<Header> {
    let Some(line) = text
        .lines()
        .find_map(|line| line.trim_start().strip_prefix(HEADER_PREFIX))
    else {
        let is_older_than_up = text.contains("init --from") && !text.contains("up --join");
        return is_older_than_up.then(Header::default).context(INCOMPLETE);
    };
    let header: Header = serde_json::from_str(line).context(INCOMPLETE)?;
    ensure!(
        !header.has_last_line || text.contains(LAST_LINE),
        INCOMPLETE
    );
    Ok(header)
}

/// The agents at which a fleet may be running, and the keys that identify it.
#[derive(Default)]
pub(super) struct Contacts {
    pub agents: Vec<String>,
    keys: Vec<ClusterKey>,
}

impl Contacts {
    pub(super) fn of_machine(layout: &Layout) -> Self {
        nodes::load(layout)
            .map(|config| Self {
                agents: vec![config.http.advertise.to_string()],
                keys: config.cluster.accepted_keys().copied().collect(),
            })
            .unwrap_or_default()
    }

    /// Whether the fleet's certificates derive from one of the keys. That is assumed without TLS.
    pub(super) fn has_key_of(&self, fleet: &FleetView) -> bool {
        let theirs = Vec::from_iter(
            fleet
                .members
                .iter()
                .filter_map(|it| it.facts.as_ref()?.tls.agent.clone()),
        );
        self.keys.iter().any(|key| {
            theirs.is_empty()
                || theirs.contains(&Identity::from_seed(&key.agent_seed()).fingerprint())
        })
    }

    /// Returns the first agent that responds.
    pub(super) async fn reach(&self) -> Option<(Api, FleetView)> {
        for agent in self.agents.iter().filter(|_| !self.keys.is_empty()) {
            if let Ok(api) = Api::new(&AgentAccess {
                agent: Some(agent.clone()),
                token_file: None,
            }) && let Ok(fleet) = api.fleet().await
            {
                return Some((api, fleet));
            }
        }
        None
    }

    /// Whether a machine of this fleet has the floating address.
    pub(super) async fn holds(&self, address: IpAddr) -> bool {
        self.balancers().await.iter().any(|it| it.holds(address))
    }

    /// Returns the machines other than `own` whose keepalived was running at their last report.
    pub(super) async fn standbys(&self, address: IpAddr, own: &NodeId) -> Vec<String> {
        let statuses = self.balancers().await.into_iter().map(|it| it.status);
        statuses
            .filter(|it| it.balancer != own.as_str())
            .filter(|it| {
                it.floating
                    .is_some_and(|floating| floating.address == address && !floating.is_stopped)
            })
            .map(|it| it.balancer)
            .collect()
    }

    /// Returns the floating addresses of the machines other than `own`, each with one of its users.
    pub(super) async fn other_addresses(&self, own: &NodeId) -> BTreeMap<IpAddr, String> {
        let statuses = self.balancers().await.into_iter().map(|it| it.status);
        statuses
            .filter(|it| it.balancer != own.as_str())
            .filter_map(|it| Some((it.floating?.address, it.balancer)))
            .collect()
    }

    /// Returns nothing if no agent of this fleet responds.
    async fn balancers(&self) -> Vec<BalancerView> {
        match self.reach().await {
            Some((api, fleet)) if self.has_key_of(&fleet) => {
                api.balancer_states().await.unwrap_or_default()
            }
            _ => Vec::new(),
        }
    }
}

pub(super) struct Invitation {
    pub keys: InitKeys,
    pub profile: Profile,
    /// The backup, if the machine restores a fleet instead of joining one.
    pub restored: Option<Backup>,
    agents: Vec<String>,
}

impl Invitation {
    pub(super) fn read(file: &Path) -> anyhow::Result<Self> {
        let text = input::text(file, MAX_INVITATION_BYTES)?;
        // The invitation has used up standard input, so any question goes to the terminal.
        if file == Path::new("-")
            && let Ok(terminal) = std::fs::File::open("/dev/tty")
        {
            rustix::stdio::dup2_stdin(terminal)?;
        }

        ensure!(
            !backup::is_backup(&text),
            "this is a backup, and --join needs the output of `mtxfleet invite`; if the whole \
             fleet is lost, use --restore"
        );
        let keys = parse_input(file, &text)?;
        ensure!(
            !keys.seeds().is_empty() && keys.text("cluster.key").is_some(),
            INCOMPLETE
        );
        ensure!(
            keys.text("cluster.key")
                .is_some_and(|key| ClusterKey::from_hex(key).is_ok()),
            "the invitation's cluster key is damaged; run `mtxfleet invite` again"
        );
        let Header {
            agents, profile, ..
        } = parse_header(&text)?;
        Ok(Self {
            keys,
            profile,
            restored: None,
            agents,
        })
    }

    pub(super) fn from_backup(file: &Path) -> anyhow::Result<Self> {
        let mut backup = Backup::parse(&input::text(file, backup::MAX_BYTES)?)?;
        // The default ports could be more open than those of the lost fleet.
        let profile = backup.node.as_mut().and_then(|node| node.machine.take()).context(
            "this backup does not describe a machine of `mtxfleet up`; create a fleet as you did \
             before, and then run `mtxfleet restore FILE`",
        )?;
        let mut keys = init::backup::keys(&mut backup, None)?;
        keys.remove_section("mediamtx");
        let mut profile: Profile =
            serde_json::from_value(profile).context("the backup is damaged; use another copy")?;
        profile.overrides = backup
            .node
            .take()
            .and_then(|node| node.own_settings)
            .or(profile.overrides);
        Ok(Self {
            keys,
            profile,
            restored: Some(backup),
            agents: Vec::new(),
        })
    }

    /// Returns the settings with which this machine starts a restored fleet. Asks first if they can
    /// delete what is in `recordings` without a grace period.
    pub(super) fn restored_settings(
        &self,
        machine: &Machine,
        recordings: &Path,
        yes: bool,
    ) -> anyhow::Result<Option<InitialSettings>> {
        let Some(backup) = &self.restored else {
            return Ok(None);
        };
        let mut settings = mtxfleet_config_reader::renamed::to_former(&backup.settings)
            .parse()
            .ok()
            .context("the backup is damaged; use another copy")?;
        if let Some(warning) = restore::storage_warning(&Default::default(), &settings) {
            eprintln!("{warning}");
            if recordings
                .read_dir()
                .is_ok_and(|mut it| it.next().is_some())
            {
                eprintln!(
                    "That includes the recordings that are in {}.",
                    recordings.display()
                );
                input::confirm("Restore the fleet?", yes)?;
            }
        }
        client_addresses::replace_balancers(
            &mut settings,
            &machine.source_addresses()?,
            &backup.separate_balancers,
        )?;
        Ok(Some(InitialSettings::restored(
            settings.to_string(),
            backup.settings_version.as_deref(),
        )))
    }

    /// A restored fleet must not share its address with surviving machines, so it has no contacts.
    pub(super) fn contacts(&self) -> Contacts {
        let keys = ["cluster.key", "cluster.next_key"]
            .into_iter()
            .filter(|_| self.restored.is_none());
        Contacts {
            agents: self.agents.clone(),
            keys: keys
                .filter_map(|key| ClusterKey::from_hex(self.keys.text(key)?).ok())
                .collect(),
        }
    }

    pub(super) fn check_same_fleet(&self, layout: &Layout) -> anyhow::Result<()> {
        let own: String = nodes::load(layout)?
            .cluster
            .key
            .bytes()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        ensure!(
            self.keys.text("cluster.key") == Some(&own),
            "this machine has another cluster key than the invitation. If you have rotated the \
             key, make a new invitation with `mtxfleet invite`. To move the machine to another \
             fleet, {} and run this command again",
            if layout.has_services {
                "run `apt purge mtxfleet`, install the package,"
            } else {
                "choose a new --directory"
            }
        );
        Ok(())
    }

    /// Gives `machine` the fleet's ports and floating address, and a name that no other machine
    /// has.
    pub(super) async fn adapt(
        &self,
        mut machine: Machine,
        may_rename: bool,
    ) -> anyhow::Result<Machine> {
        self.profile.adapt(&mut machine).await;
        let Some(fleet) = self.fleet().await? else {
            return Ok(machine);
        };

        // A machine that was reinstalled gets its name back.
        let own_address = format!("{}:", host::url_host(&machine.advertise));
        let is_taken = |name: &NodeId| {
            fleet.members.iter().any(|member| {
                member.node == *name
                    && !member
                        .facts
                        .as_ref()
                        .is_some_and(|facts| facts.rtsp.starts_with(&own_address))
            })
        };
        if may_rename && is_taken(&machine.name) {
            let suffix = machine
                .advertise
                .rsplit(['.', ':'])
                .next()
                .unwrap_or_default();
            eprintln!(
                "note: the fleet already has {0}, so this machine is named {0}-{suffix}",
                machine.name
            );
            machine.name = NodeId::new(format!("{}-{suffix}", machine.name))?;
        }
        ensure!(
            !is_taken(&machine.name),
            "the fleet already has a machine named {}; choose another name with --name",
            machine.name
        );
        Ok(machine)
    }

    /// Returns `None` if the invitation lists no agents.
    async fn fleet(&self) -> anyhow::Result<Option<FleetView>> {
        if self.agents.is_empty() {
            return Ok(None);
        }
        let contacts = self.contacts();
        let (_, fleet) = contacts.reach().await.with_context(|| {
            format!(
                "cannot reach the fleet at {}; check that it is running, and that no firewall \
             blocks these ports",
                self.agents.join(", ")
            )
        })?;
        ensure!(
            contacts.has_key_of(&fleet),
            "the invitation's cluster key is not the one that {} uses; run `mtxfleet invite` again",
            fleet.seen_by
        );
        Ok(Some(fleet))
    }
}

/// Adds this machine to `access.balancers` if the fleet uses that key. Otherwise its clients would
/// all have the permissions of its address. Returns whether the nodes must apply a change.
pub(super) async fn trust_balancer(plan: &Plan, api: &Api) -> anyhow::Result<bool> {
    let own = plan.machine.source_addresses()?;
    let port = NodePorts::for_role(Role::Ingestion).agent;
    let former = new_address::vacated(plan.former_address.as_deref(), port).await;
    // The agent may just have listed the new address, but it does not remove the former one.
    if let Some(access) = nodes::load(&plan.layout)?.access
        && Network::subtract(&own, &access.balancers).is_empty()
        && former.is_none_or(|former| !access.balancers.contains(&former))
    {
        // The balancer is about to get `--send-proxy`, and a node that does not expect that yet
        // would refuse all of its clients.
        let lacks_option = balancer_file::read(&plan.layout)
            .is_ok_and(|options| options.get("--send-proxy").is_none());
        return Ok(lacks_option && !access.balancers.is_empty());
    }
    if item_at(
        &mut document(&api.settings(None).await?)?,
        "access.balancers",
    )?
    .is_none()
    {
        return Ok(false);
    }

    if !plan.may_stop_pinned {
        check_nothing_pinned(api).await?;
    }
    change(
        api,
        &format!("balancer {} added", plan.machine.name),
        |_, settings| {
            if let Some(former) = former {
                client_addresses::remove_balancer(settings, former)?;
            }
            mtxfleet_config::edit::add_balancers(settings, &own)
        },
    )
    .await?;
    // In the foreground, this machine's servers have not started yet.
    let needs_apply = plan.layout.has_services || api.fleet().await?.machines().len() > 1;
    if needs_apply {
        print_text(
            "The access rules depend on client addresses, so each node now restarts its listeners \
         in a drain to trust the new balancer.\n",
        )?;
    }
    Ok(needs_apply)
}

/// Fails if the drains of the other nodes would stop a source that cannot move.
async fn check_nothing_pinned(api: &Api) -> anyhow::Result<()> {
    let fleet = api.fleet().await?;
    for member in live_members(&fleet).filter(|it| it.node != fleet.seen_by) {
        let pinned = pinned_streams(&api.for_member(&fleet, &member.node)?).await;
        if let Some(stream) = pinned.first() {
            bail!(
                "{0} must drain before it can trust this machine's balancer, which interrupts \
                 {stream} because its source is pinned to {0}; pass --yes to accept that",
                member.node
            );
        }
    }
    Ok(())
}

/// Returns an agent on another machine, if this new machine has already joined.
pub(super) async fn other_machine(plan: &Plan) -> Option<Api> {
    let api = Api::of_config(&plan.layout.agent_toml(Role::Ingestion))
        .ok()
        .filter(|_| plan.is_new)?;
    let fleet = api.fleet().await.ok()?;
    let own = fleet
        .members
        .iter()
        .find(|it| it.node == plan.machine.name)?;
    let other = fleet.members.iter().find(|it| {
        it.liveness == Liveness::Alive && fleet.machine_of(it) != fleet.machine_of(own)
    })?;
    api.for_member(&fleet, &other.node).ok()
}

/// Makes the fleet forget this stopped machine after a failed join.
pub(super) async fn take_back(plan: &Plan, api: &Api) -> anyhow::Result<()> {
    let name = plan.machine.name.as_str();
    forget::wait_until_down(api, name).await?;
    let request = ForgetCommand {
        stream: name.parse()?,
    };
    // Gossip spreads that nodes were forgotten, but each agent tracks the balancers separately.
    let ask = async |agent: Api| agent.post::<Forgotten>("/v1/forget", &request).await;
    for (_, answer) in api.call_all(ask).await? {
        answer?;
    }
    let advertised = &plan.machine.advertise;
    let primary = advertised.parse().ok().and_then(primary_address);
    client_addresses::forget(api, advertised, primary)
        .await
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invitation_that_lacks_its_start_or_its_end_is_refused() {
        let text = render(
            Profile::default(),
            Vec::new(),
            "[cluster]\n[gossip]\n[registry]\n",
        )
        .unwrap();
        assert!(parse_header(&text.replace('\n', "\r\n")).is_ok());
        for length in 0..text.trim_end().len() {
            assert!(parse_header(&text[..length]).is_err(), "{length}");
        }
        assert!(parse_header(&text[text.find("[cluster]").unwrap()..]).is_err());
        assert!(
            parse_header("#up {\"agents\": []}\n[cluster]").is_ok(),
            "from an earlier release"
        );
    }

    #[test]
    fn released_backup_starts_a_fleet_and_is_no_invitation() {
        let file =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/data/released/up/backup.json");
        let refusal = Invitation::read(&file).err().unwrap().to_string();
        assert!(refusal.contains("use --restore"), "{refusal}");
        assert!(
            Invitation::from_backup(&file)
                .unwrap()
                .restored
                .unwrap()
                .settings
                .contains("viewer")
        );
    }

    #[test]
    fn backup_that_can_delete_existing_recordings_needs_confirmation() {
        let file =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/data/released/up/backup.json");
        let mut invitation = Invitation::from_backup(&file).unwrap();
        invitation.restored.as_mut().unwrap().settings = "storage.delete_oldest = true".to_owned();
        let machine = Machine::new("m1".parse().unwrap(), "127.0.0.1".to_owned());
        let recordings = tempfile::tempdir().unwrap();
        let restore = |yes| invitation.restored_settings(&machine, recordings.path(), yes);

        assert!(restore(false).is_ok());
        std::fs::create_dir(recordings.path().join("yard")).unwrap();
        assert!(restore(true).is_ok());
        // On a terminal, this would wait for an answer.
        if !std::io::IsTerminal::is_terminal(&std::io::stdin()) {
            assert!(restore(false).is_err());
        }
    }
}
