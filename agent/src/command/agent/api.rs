//! Starts the components that serve operators and client programs: authentication, the archive, the HTTP API, webhooks
//! and systemd notifications.

use std::convert::identity;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use anyhow::Context as _;
use mtxfleet_auth::revocation::Revocations;
use mtxfleet_tls::Identity;
use mtxfleet_wire::Role;
use tokio::sync::mpsc;

use super::configuration::Configuration;
use super::wiring::Wiring;
use crate::command::logins::{self, Logins};
use crate::edge::archive::Archive;
use crate::edge::availability_file::AvailabilityFile;
use crate::edge::forwarder::Forwarder;
use crate::edge::http::{EventFeed, HttpServer, HttpSettings, PlaybackSettings};
use crate::edge::registry::RegistryHandle;
use crate::edge::revocation::{self, Revoker};
use crate::edge::systemd::Systemd;
use crate::edge::webhook::Webhooks;
use crate::edge::{backfill, cloud, frames_lost, strangers};
use crate::event_loop::edges::{Api, Fleet, Server};
use crate::node::event::Event;

impl Api {
    pub(super) async fn start(
        wiring: &mut Wiring,
        configuration: &Configuration,
        fleet: &Fleet,
        Server { mediamtx, .. }: &Server,
        availability: &AvailabilityFile,
    ) -> anyhow::Result<(Self, HttpServer, Logins)> {
        let config = Arc::clone(&wiring.config);
        let (node, cluster, snapshots) = (&config.node, &config.cluster, wiring.snapshot.subscribe());
        if let Some(systemd) = Systemd::of_environment() {
            tokio::spawn(systemd.follow(snapshots.clone()));
        }

        let logins = Logins::start(&config).await?;
        if logins.servers.iter().any(|server| !server.has_company) {
            tracing::warn!(
                "no authentication fallback is running on this machine, so MediaMTX rejects new connections \
                 whenever the agent is down; run `mtxfleet doorman` alongside the agent"
            );
        }
        let doorman = &logins.doorman;
        wiring.metrics.register_collector(doorman.collector());
        wiring.finders.push(doorman.finder(node.id.clone()));
        wiring.finders.push(strangers::watch(
            node.id.clone(),
            Arc::clone(mediamtx),
            Arc::clone(doorman),
            snapshots.clone(),
        ));

        let (revocations, (file, ledger)) = (Arc::<Revocations>::default(), wiring.file(revocation::FILE)?);
        *revocations.ledger() = ledger.unwrap_or_default();
        let revoker = Revoker {
            revocations: Arc::clone(&revocations),
            mediamtx: Arc::clone(mediamtx),
            file,
            access: wiring.watch(|config| config.access.clone()),
            unwritten: wiring.unwritten.subscribe(),
        };
        tokio::spawn(revoker.run());

        let records = node.role == Role::Ingestion;
        let folder = config.mediamtx.recording_dir.clone().filter(|_| records);
        let signer =
            || cloud::role_of_machine(config.cloud.as_ref().map(|cloud| &cloud.driver), &cluster.name, node.role);
        let archive = config.archive.as_ref().map(|archive| Archive::new(archive, signer()?)).transpose()?;
        if let Some((archive, folder)) = archive.as_ref().zip(folder.clone()) {
            let (free, pace) = (config.mediamtx.min_disk_free, wiring.pace.subscribe());
            wiring.hear(archive.follow(folder, Arc::clone(mediamtx), free, wiring.clock, pace), identity);
        }

        let (agent_login, recordings_fetched) = (logins::agent_login(&config), Arc::<AtomicU32>::default());
        let settings = HttpSettings {
            listen: config.http.listen,
            identity: Identity::of(&cluster.key.agent_seed()),
            tls: config.http.tls.clone(),
            keys: logins::keys(&config, Some(Arc::clone(doorman))),
            playback: PlaybackSettings {
                server: records.then(|| config.mediamtx.playback.clone()),
                folder,
                archive,
                credentials: cluster.key.fleet_credentials(),
                agent_login: agent_login.clone(),
                fetched: Arc::clone(&recordings_fetched),
            },
            workers: fleet.registry.as_ref().map(RegistryHandle::worker_records),
            record: availability.path.clone(),
            reloads: configuration.reload.clone(),
            settings: configuration.settings_handle(mediamtx, doorman, revocations),
        };
        let (feed, (requests_in, requests)) = (EventFeed::default(), mpsc::channel(64));
        let server =
            HttpServer::start(settings, snapshots.clone(), requests_in, feed.clone(), Arc::clone(&wiring.metrics));
        let taken = || format!("cannot serve HTTP on {}; choose another address in http.listen", config.http.listen);
        let server = server.await.with_context(taken)?;
        wiring.follow(logins::follower(&server, &agent_login));
        wiring.find_in(frames_lost::watch(server.workers.clone(), snapshots.clone()));

        let webhooks = Webhooks::default();
        wiring.metrics.register_collector(webhooks.collector());
        wiring.finders.push(webhooks.finder(node.id.clone()));
        let hooks = webhooks.clone();
        wiring.apply(move |config| hooks.follow(&config.webhooks));

        let client = agent_login.client().build()?;
        tokio::spawn(backfill::from_others(client.clone(), snapshots.clone(), wiring.tell(1, Event::Learned)));
        tokio::spawn(backfill::last_day(client.clone(), snapshots, server.days.clone()));
        let forwarder = Forwarder { client, agent_login };
        Ok((Self { requests, feed, webhooks, recordings_fetched, forwarder }, server, logins))
    }
}
