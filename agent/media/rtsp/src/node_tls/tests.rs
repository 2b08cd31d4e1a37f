//! Checks the resumed record layer against a rustls server.

use std::os::fd::AsFd as _;
use std::time::Duration;

use mtxfleet_tls::{Identity, Trusted, trusting};
use rustls::SupportedCipherSuite;
use rustls::crypto::{CryptoProvider, ring};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, server};

use super::*;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

async fn connected(suite: SupportedCipherSuite) -> io::Result<(NodeTls, server::TlsStream<TcpStream>)> {
    let resolver = Arc::clone(&Identity::of(&[1; 32]).server().cert_resolver);
    let provider = Arc::new(CryptoProvider { cipher_suites: vec![suite], ..ring::default_provider() });
    let config = rustls::ServerConfig::builder_with_provider(provider).with_protocol_versions(&[suite.version()]);
    let config = config.map_err(io::Error::other)?.with_no_client_auth().with_cert_resolver(resolver);
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let client = NodeTls::connect(trusting(Trusted::Any), TcpStream::connect(listener.local_addr()?).await?);
    tokio::try_join!(client, async { TlsAcceptor::from(Arc::new(config)).accept(listener.accept().await?.0).await })
}

/// Moves the connection as a handover does: through JSON and a duplicated file descriptor.
fn hand_over(mut old: NodeTls) -> io::Result<NodeTls> {
    let snapshot = serde_json::to_vec(&old.snapshot()?)?;
    let tcp = crate::adopt(old.tcp_mut().unwrap().as_fd().try_clone_to_owned()?)?;
    NodeTls::resume(tcp, serde_json::from_slice(&snapshot)?)
}

#[tokio::test]
async fn data_in_flight_survives_handovers_and_key_updates_with_every_cipher() -> io::Result<()> {
    use ring::cipher_suite::{TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256};
    let sent: Vec<u8> = (0..50_000_u32).map(|index| (index % 251) as u8).collect();
    for suite in [TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256] {
        let (mut client, mut server) = timeout(TEST_TIMEOUT, connected(suite)).await??;
        let echo = async {
            let mut data = vec![0; sent.len()];
            while server.read_exact(&mut data).await.is_ok() {
                server.get_mut().1.refresh_traffic_keys().map_err(io::Error::other)?;
                server.write_all(&data).await?;
                server.flush().await?;
            }
            server.shutdown().await
        };
        let talk = async {
            for round in 0..5 {
                match &mut client {
                    NodeTls::Resumed(layer) => layer.update_send_key()?,
                    NodeTls::Rustls(..) | NodeTls::Broken => {}
                }
                client.write_all(&sent).await?;
                client.flush().await?;
                let mut received = vec![0; sent.len()];
                // Stop in the middle of a record. Skip the first round, so that rustls has updated its keys.
                client.read_exact(&mut received[..20_000]).await?;
                match round {
                    0 => {}
                    2 => drop(client.snapshot()?),
                    _ => client = hand_over(client)?,
                }
                client.read_exact(&mut received[20_000..]).await?;
                assert!(received == sent, "round {round} with {suite:?}");
            }
            client.shutdown().await?;
            assert_eq!(client.read(&mut [0]).await?, 0);
            Ok(())
        };
        timeout(TEST_TIMEOUT, async { tokio::try_join!(echo, talk) }).await??;
    }
    Ok(())
}

#[tokio::test]
async fn forged_record_is_rejected_after_a_handover() -> io::Result<()> {
    let (client, mut server) = timeout(TEST_TIMEOUT, connected(ring::cipher_suite::TLS13_AES_128_GCM_SHA256)).await??;
    let mut client = hand_over(client)?;
    server.get_mut().0.write_all(&[&[23, 3, 3, 0, 20][..], &[23; 20]].concat()).await?;
    let error = timeout(TEST_TIMEOUT, client.read_u8()).await?.unwrap_err();
    assert!(error.to_string().contains("failed authentication"), "{error}");
    Ok(())
}

#[tokio::test]
async fn tls_1_2_connection_is_not_handed_over_and_keeps_working() -> io::Result<()> {
    let suite = ring::cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256;
    let (mut client, mut server) = timeout(TEST_TIMEOUT, connected(suite)).await??;
    assert!(client.snapshot().is_err());
    server.write_u8(7).await?;
    server.flush().await?;
    assert_eq!(timeout(TEST_TIMEOUT, client.read_u8()).await??, 7);
    Ok(())
}
