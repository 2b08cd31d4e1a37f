//! Plays the sender against a receiver, step by step, with a mock socket mover.

use mtxfleet_connections::departure::Destination;
use mtxfleet_connections::node::{self, Encryption};
use tokio::io::AsyncWriteExt;

use super::*;
use crate::control_files::PREFERRED_FILE;
use crate::drain::{Drain, DrainSettings, Stage};
use crate::nodes::Nodes;
use crate::relocation::RelocationSettings;

#[tokio::test]
async fn both_sides_must_have_the_key() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let balancer = listener.local_addr().unwrap();
    let accept = async || {
        timeout(
            HANDSHAKE_TIMEOUT,
            authenticate(listener.accept().await?.0, &[[1; 32]]),
        )
        .await?
    };

    for (key, is_accepted) in [([1; 32], true), ([2; 32], false)] {
        let destination = Destination {
            balancer,
            key,
            address: balancer.ip(),
            relocation: 1,
        };
        let (received, sent) = tokio::join!(accept(), destination.connect(None));
        assert_eq!([received.is_ok(), sent.is_ok()], [is_accepted; 2]);
    }

    let without_key = async {
        let mut socket = node::open(balancer, &Encryption::AnyCertificate, None)
            .await
            .unwrap();
        socket.write_all(&[2; 32]).await.unwrap();
        socket.flush().await.unwrap();
        socket
    };
    let (received, _socket) = tokio::join!(accept(), without_key);
    assert_eq!(
        received.unwrap_err().kind(),
        io::ErrorKind::PermissionDenied
    );
}

struct Handover {
    dir: tempfile::TempDir,
    receiver: Arc<Receiver>,
    link: HandoverConnection,
}

impl Handover {
    /// Returns once the receiver has accepted.
    async fn start() -> io::Result<Self> {
        let dir = tempfile::tempdir()?;
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let balancer = listener.local_addr()?;
        let mover = dir.path().join("mover");
        let requests = tokio::net::UnixListener::bind(&mover)?;
        tokio::spawn(async move {
            while let Ok((stream, _)) = requests.accept().await {
                let mut proxy = HandoverConnection::from(stream);
                _ = match proxy.receive().await {
                    Ok((request, _)) if request == br#""Keys""# => {
                        proxy.send_reply(&Ok([[1; 32]])).await
                    }
                    _ => proxy.send_reply(&Ok(())).await,
                };
            }
        });

        let nodes = Nodes::with_node(balancer);
        let shared = Relocation {
            settings: RelocationSettings {
                bind: balancer,
                mover,
            },
            address: balancer.ip(),
            ports: Vec::new(),
            media_ports: Vec::new(),
            probes: Default::default(),
            holder: Default::default(),
            receiving: Default::default(),
            nodes: Arc::clone(&nodes),
            agents_url: String::new(),
            departures: Arc::default(),
            sessions: Default::default(),
            unprotected: Box::new(Vec::new),
            report: Default::default(),
        };
        let health = Health {
            drain: Arc::new(Drain::new(dir.path(), DrainSettings::default())),
            nodes,
            needs_haproxy: false,
        };
        let receiver = Receiver::new("m2", Arc::new(shared), health, Box::new(|_, _, _| ()));
        tokio::spawn(Arc::clone(&receiver).serve(listener));

        let mut link = Destination {
            balancer,
            key: [1; 32],
            address: balancer.ip(),
            relocation: 1,
        }
        .connect(None)
        .await?;
        assert_eq!(link.receive_reply::<String>().await?, "m2");
        Ok(Self {
            dir,
            receiver,
            link,
        })
    }

    async fn commit(&mut self) -> io::Result<()> {
        self.link.send_json(&(), &[]).await?;
        self.link.receive_reply().await
    }

    fn is_preferred(&self) -> bool {
        std::fs::read(self.dir.path().join(PREFERRED_FILE)).is_ok_and(|text| text == b"1\n")
    }
}

#[tokio::test]
async fn receiver_that_starts_to_drain_refuses_before_any_client_is_paused() -> io::Result<()> {
    let mut handover = Handover::start().await?;
    DrainFile::default().write(handover.dir.path())?;
    assert_eq!(
        handover.commit().await.unwrap_err().to_string(),
        "m2 is not ready: draining"
    );
    assert!(!handover.is_preferred());
    Ok(())
}

#[tokio::test]
async fn drain_waits_for_the_clients_that_the_receiver_has_promised_to_take() -> io::Result<()> {
    let mut handover = Handover::start().await?;
    handover.commit().await?;
    assert!(handover.is_preferred());

    let Receiver { shared, health, .. } = &*handover.receiver;
    let mut drain = std::pin::pin!(shared.finish_receiving(&health.drain));
    assert!(timeout(Duration::ZERO, &mut drain).await.is_err());
    assert_eq!(*health.drain.stage.borrow(), Stage::Relocating);
    assert_eq!(
        health.not_ready().await,
        None,
        "keepalived must still take the address"
    );

    handover.link.send_json(&Manifest::new(), &[]).await?;
    assert_eq!(handover.link.receive_reply::<Vec<Ends>>().await?, []);
    handover.link.receive_reply::<()>().await?;
    timeout(ADDRESS_TIMEOUT, drain).await?;
    assert!(!handover.is_preferred());
    Ok(())
}

#[tokio::test]
async fn failed_sender_leaves_the_receiver_at_its_usual_priority() -> io::Result<()> {
    let mut handover = Handover::start().await?;
    handover.commit().await?;
    handover.link.send_json(&"no manifest", &[]).await?;
    handover
        .link
        .receive_reply::<Vec<Ends>>()
        .await
        .unwrap_err();
    assert!(!handover.is_preferred());
    Ok(())
}

#[tokio::test]
async fn receiver_whose_socket_mover_has_stopped_refuses_before_any_client_is_paused()
-> io::Result<()> {
    let mut handover = Handover::start().await?;
    std::fs::remove_file(&handover.receiver.shared.settings.mover)?;
    handover.commit().await.unwrap_err();
    assert!(!handover.is_preferred());
    Ok(())
}
