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

async fn connected(
    suite: SupportedCipherSuite,
) -> io::Result<(NodeTls, server::TlsStream<TcpStream>)> {
    let resolver = Arc::clone(&Identity::from_seed(&[1; 32]).server().cert_resolver);
    let provider = Arc::new(CryptoProvider {
        cipher_suites: vec![suite],
        ..ring::default_provider()
    });
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[suite.version()]);
    let config = config
        .map_err(io::Error::other)?
        .with_no_client_auth()
        .with_cert_resolver(resolver);
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let client = NodeTls::connect(
        trusting(Trusted::Any),
        TcpStream::connect(listener.local_addr()?).await?,
    );

    tokio::try_join!(client, async {
        TlsAcceptor::from(Arc::new(config))
            .accept(listener.accept().await?.0)
            .await
    })
}

/// Moves the connection as a handover does: through JSON and a duplicated file descriptor.
fn hand_over(mut old: NodeTls) -> io::Result<NodeTls> {
    let snapshot = serde_json::to_vec(&old.snapshot()?)?;
    let tcp = crate::adopt(old.tcp_mut().unwrap().as_fd().try_clone_to_owned()?)?;
    NodeTls::resume(tcp, serde_json::from_slice(&snapshot)?)
}

#[tokio::test]
async fn data_in_flight_survives_handovers_and_key_updates_with_every_cipher() -> io::Result<()> {
    use ring::cipher_suite::{
        TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256,
    };
    let sent: Vec<u8> = (0..50_000_u32).map(|index| (index % 251) as u8).collect();
    for suite in [
        TLS13_AES_128_GCM_SHA256,
        TLS13_AES_256_GCM_SHA384,
        TLS13_CHACHA20_POLY1305_SHA256,
    ] {
        let (mut client, mut server) = timeout(TEST_TIMEOUT, connected(suite)).await??;
        let echo = async {
            let mut data = vec![0; sent.len()];
            while server.read_exact(&mut data).await.is_ok() {
                server
                    .get_mut()
                    .1
                    .refresh_traffic_keys()
                    .map_err(io::Error::other)?;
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

                // Stop reading in the middle of a TLS record. No handover happens in the first
                // round, so that rustls has updated its keys by the first handover.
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

async fn handed_over() -> io::Result<(NodeTls, server::TlsStream<TcpStream>)> {
    let (client, server) = timeout(
        TEST_TIMEOUT,
        connected(ring::cipher_suite::TLS13_AES_128_GCM_SHA256),
    )
    .await??;
    Ok((hand_over(client)?, server))
}

#[tokio::test]
async fn invalid_record_ends_the_connection_permanently_and_alerts_the_node() -> io::Result<()> {
    for (record, why, alert) in [
        (
            [&[23, 3, 3, 0, 20][..], &[23; 20]].concat(),
            "failed authentication",
            "BadRecordMac",
        ),
        (
            vec![23, 3, 3, 0, 0],
            "failed authentication",
            "BadRecordMac",
        ),
        (vec![23, 3, 3, 0x41, 1], "too long", "RecordOverflow"),
        (
            vec![21, 3, 3, 0, 2, 1, 0],
            "not encrypted",
            "UnexpectedMessage",
        ),
    ] {
        let (mut client, mut server) = handed_over().await?;
        server.get_mut().0.write_all(&record).await?;
        for _ in 0..2 {
            let error = timeout(TEST_TIMEOUT, client.read_u8()).await?.unwrap_err();
            assert!(error.to_string().contains(why), "{error}");
        }

        assert!(
            client.write_u8(1).await.is_err() && client.snapshot().is_err(),
            "{why}"
        );
        let error = timeout(TEST_TIMEOUT, server.read_u8()).await?.unwrap_err();
        assert!(error.to_string().contains(alert), "{error}");
    }

    Ok(())
}

#[tokio::test]
async fn truncation_is_an_error_but_a_close_survives_a_handover() -> io::Result<()> {
    let (mut client, mut server) = handed_over().await?;
    server.get_mut().0.shutdown().await?;
    assert_eq!(
        timeout(TEST_TIMEOUT, client.read(&mut [0]))
            .await?
            .unwrap_err()
            .kind(),
        io::ErrorKind::UnexpectedEof
    );

    let (mut client, mut server) = timeout(
        TEST_TIMEOUT,
        connected(ring::cipher_suite::TLS13_AES_128_GCM_SHA256),
    )
    .await??;
    server.shutdown().await?;
    assert_eq!(timeout(TEST_TIMEOUT, client.read(&mut [0])).await??, 0);

    client = hand_over(hand_over(client)?)?;
    assert_eq!(timeout(TEST_TIMEOUT, client.read(&mut [0])).await??, 0);
    Ok(())
}

#[tokio::test]
async fn many_key_update_requests_get_one_reply() -> io::Result<()> {
    let (mut client, mut server) = handed_over().await?;
    for _ in 0..3 {
        server
            .get_mut()
            .1
            .refresh_traffic_keys()
            .map_err(io::Error::other)?;
        server.write_u8(1).await?;
        server.flush().await?;
        timeout(TEST_TIMEOUT, client.read_u8()).await??;
    }

    assert!(client.snapshot()?.unsent.is_empty());
    client = hand_over(client)?;
    client.write_u8(7).await?;
    client.flush().await?;
    assert_eq!(timeout(TEST_TIMEOUT, server.read_u8()).await??, 7);
    assert_eq!(client.snapshot()?.send.sequence, 1);
    Ok(())
}

#[tokio::test]
async fn worn_key_is_replaced_and_record_numbers_never_wrap() -> io::Result<()> {
    for (sequence, next) in [
        (record_layer::MAX_RECORDS_PER_KEY, Some(1)),
        (u64::MAX, None),
    ] {
        let (mut old, _server) = handed_over().await?;
        let mut snapshot = old.snapshot()?;
        snapshot.send.sequence = sequence;
        let mut client = NodeTls::resume(
            crate::adopt(old.tcp_mut().unwrap().as_fd().try_clone_to_owned()?)?,
            snapshot,
        )?;
        let written = client.write_u8(7).await;
        let after = client.snapshot()?;
        assert_eq!(written.ok().map(|()| after.send.sequence), next);
        assert!(
            next.is_some() || after.unsent.is_empty(),
            "unencrypted bytes wait to be sent"
        );
    }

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
