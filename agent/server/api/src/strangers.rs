//! Who is connected to this node's MediaMTX and has no login that would let it in again.

use std::net::SocketAddr;

use mtxfleet_auth::{Doorman, Question};
use mtxfleet_config_reader::FLEET_USER;
use mtxfleet_mediamtx::MediaMtx;
use mtxfleet_node::server::sample::ServerProblem;
use mtxfleet_wire::StrangerView;

/// All of them now.
///
/// # Errors
/// MediaMTX does not say who is connected.
pub async fn here(mediamtx: &MediaMtx, doorman: &Doorman) -> Result<Vec<StrangerView>, ServerProblem> {
    let mut clients = mediamtx.clients().await?;
    clients.retain(|client| client.user != FLEET_USER && !doorman.knows(&question(client)));
    Ok(clients)
}

fn question(client: &StrangerView) -> Question {
    let ip = client.address.parse::<SocketAddr>().map(|remote| remote.ip().to_canonical().to_string());
    Question {
        ip: ip.unwrap_or_default(),
        user: client.user.clone(),
        action: if client.publishes { "publish" } else { "read" }.to_owned(),
        path: client.stream.clone(),
        ..Question::default()
    }
}
