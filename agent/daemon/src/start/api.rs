//! Starts the components that serve operators and client programs: authentication,  the
//! HTTP API, webhooks and systemd notifications.

use std::sync::Arc;

use anyhow::Context as _;
use mtxfleet_api::{EventFeed, HttpServer, HttpSettings, backfill};
use mtxfleet_auth::revocation::Revocations;
use mtxfleet_node::event::Event;
use mtxfleet_registry::RegistryHandle;
use mtxfleet_state_dir::availability_file::AvailabilityFile;
use mtxfleet_tls::Identity;
use tokio::sync::mpsc;

use super::configuration::Configuration;
use super::wiring::Wiring;
use crate::adapter::forwarder::Forwarder;
use crate::adapter::revocation::{self, Revoker};
use crate::adapter::systemd::Systemd;
use crate::adapter::webhook::Webhooks;
use crate::adapter::{frames_lost, machines, open_access, own_balancer, unauthenticated};
use crate::auth;
use crate::auth::AuthService;
use crate::event_loop::adapters::{Api, Fleet, Server};

impl Api {
    pub(super) async fn start(
        wiring: &mut Wiring,
        configuration: &Configuration,
        fleet: &Fleet,
        Server { mediamtx, .. }: &Server,
        availability: &AvailabilityFile,
    ) -> anyhow::Result<(Self, HttpServer, AuthService)> {
        let config = Arc::clone(&wiring.config);
        let node = &config.node;
        let cluster = &config.cluster;
        let snapshots = wiring.snapshot.subscribe();
        if let Some(systemd) = Systemd::from_env() {
            tokio::spawn(systemd.follow(snapshots.clone()));
        }

        let auth = AuthService::start(&config).await?;
        if auth.servers.iter().any(|server| !server.is_shared) {
            tracing::warn!(
                "`mtxfleet auth-fallback` is not running on this machine, so MediaMTX rejects \
                 new connections whenever the agent is down; start that command alongside the \
                 agent"
            );
        }

        let authenticator = &auth.authenticator;
        wiring.metrics.register_collector(authenticator.collector());
        wiring.finders.push(authenticator.finder(node.id.clone()));
        let open_access = wiring.watch(open_access::problems);
        wiring.add_problem_source(open_access);
        wiring.finders.push(unauthenticated::watch(
            node.id.clone(),
            Arc::clone(mediamtx),
            Arc::clone(authenticator),
            snapshots.clone(),
        ));

        let revocations = Arc::<Revocations>::default();
        let (file, ledger) = wiring.file(revocation::FILE)?;
        *revocations.ledger() = ledger.unwrap_or_default();
        let revoker = Revoker {
            revocations: Arc::clone(&revocations),
            mediamtx: Arc::clone(mediamtx),
            resolver: fleet.resolver.clone(),
            file,
            access: wiring.watch(|config| config.access.clone()),
            unwritten: wiring.unwritten.subscribe(),
        };
        tokio::spawn(revoker.run());

        let playback = super::recordings::start(wiring, mediamtx)?;
        let archive = playback.archive.clone();
        let agent_login = playback.agent_login.clone();
        let recordings_fetched = Arc::clone(&playback.fetched);

        let settings = HttpSettings {
            listen: config.http.listen,
            identity: Identity::from_seed(&cluster.key.agent_seed()),
            tls: config.http.tls.clone(),
            keys: auth::keys(&config, Some(Arc::clone(authenticator))),
            playback,
            workers: fleet.registry.as_ref().map(RegistryHandle::worker_records),
            record: availability.path.clone(),
            reloads: configuration.reload.clone(),
            settings: configuration.settings_handle(mediamtx, authenticator, revocations),
        };

        let feed = EventFeed::default();
        let (requests_in, requests) = mpsc::channel(64);
        let server = HttpServer::start(
            settings,
            snapshots.clone(),
            requests_in,
            feed.clone(),
            Arc::clone(&wiring.metrics),
        );
        let listen_error = || {
            format!(
                "cannot serve HTTP on {address}; choose another address in http.listen",
                address = config.http.listen
            )
        };
        let server = server.await.with_context(listen_error)?;

        if let Some(address) = config.http.floating_listen {
            // The node is more important than a second address for its status page.
            _ = server.host.serve_floating(address).inspect_err(
                |error| tracing::error!(%address, %error, "cannot serve http.floating_listen"),
            );
        }
        let host = server.host.clone();
        let has_balancer = wiring.path.with_file_name("machine.json").exists();
        let trust = wiring.watch(machines::trust);
        if has_balancer {
            let address = config.http.listen.ip();
            tokio::spawn(own_balancer::keep_listed(
                host.clone(),
                trust.clone(),
                address,
            ));
        }
        wiring.finders.push(Box::new(move || {
            let (now, balancers) = (host.now(), host.balancers());
            let mut found = machines::problems(&now.fleet.members, &balancers);
            let own = machines::own_balancer(&now.node, &balancers, *trust.borrow());
            found.extend(own.filter(|_| has_balancer));
            found
        }));
        wiring.on_reload(auth::reload_hook(&server, &agent_login));
        super::control::start(
            wiring,
            &server,
            configuration,
            fleet,
            mediamtx,
            agent_login.clone(),
        )?;
        wiring.add_problem_source(frames_lost::watch(
            server.workers.clone(),
            snapshots.clone(),
        ));

        let webhooks = Webhooks::default();
        wiring.metrics.register_collector(webhooks.collector());
        wiring.finders.push(webhooks.finder(node.id.clone()));
        let hooks = webhooks.clone();
        wiring.apply(move |config| hooks.follow(&config.webhooks));

        let client = agent_login.client().build()?;
        tokio::spawn(backfill::from_others(
            client.clone(),
            snapshots.clone(),
            wiring.event_sender(1, Event::PeerAvailability),
        ));
        tokio::spawn(backfill::last_day(
            client.clone(),
            snapshots,
            server.days.clone(),
        ));

        let forwarder = Forwarder {
            client,
            agent_credentials: agent_login,
        };
        Ok((
            Self {
                requests,
                feed,
                webhooks,
                recordings_fetched,
                forwarder,
                archive,
            },
            server,
            auth,
        ))
    }
}
