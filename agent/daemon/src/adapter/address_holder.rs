//! Makes the machine that has the floating address a gossip seed. Machines that share the address
//! then find each other even if they know none of each other's own addresses, such as after a
//! restore on new machines.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use mtxfleet_gossip::{FoundSeeds, SeedSource};
use mtxfleet_sys::agent_credentials::direct_to;
use mtxfleet_wire::MemberView;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_RESPONSE_BYTES: u64 = 1 << 20;

/// Polls the agent at `floating` in the background. Its response needs no authentication, because
/// gossip admits only nodes that have the cluster key.
pub fn follow(floating: SocketAddr, seeds: FoundSeeds) -> reqwest::Result<()> {
    // An idle connection would stay with a machine that has given up the address.
    let client = direct_to(Vec::new())
        .pool_max_idle_per_host(0)
        .redirect(reqwest::redirect::Policy::none())
        .timeout(REQUEST_TIMEOUT)
        .build()?;
    tokio::spawn(async move {
        loop {
            match gossip_address(&client, floating).await {
                Ok(holder) => seeds.replace(SeedSource::FloatingAddress, vec![holder]),
                Err(error) => {
                    tracing::debug!(%floating, %error, "no agent at the floating address")
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    Ok(())
}

async fn gossip_address(client: &reqwest::Client, agent: SocketAddr) -> anyhow::Result<SocketAddr> {
    let request = client.get(format!("http://{agent}/v1/node"));
    let response = request.send().await?.error_for_status()?;
    ensure!(
        response
            .content_length()
            .is_some_and(|length| length <= MAX_RESPONSE_BYTES),
        "the response is too long"
    );
    let node: MemberView = response.json().await?;
    Ok(node.facts.context("it is starting")?.gossip.parse()?)
}
