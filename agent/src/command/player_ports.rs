//! The HLS, WHEP and RTMP flags that `mtxfleet balancer` and `mtxfleet render haproxy` share.

use std::net::SocketAddr;

#[derive(Debug, clap::Args)]
pub struct PlayerPorts {
    /// Address to listen on for HLS players.
    #[arg(long, requires = "distribution_bind")]
    pub hls_bind: Option<SocketAddr>,
    /// HLS port of the distribution nodes.
    #[arg(long, default_value_t = 8888)]
    pub hls_port: u16,
    /// Address to listen on for WebRTC signalling (WHEP). The media flows directly from the node.
    #[arg(long, requires = "distribution_bind")]
    pub whep_bind: Option<SocketAddr>,
    /// WHEP port of the distribution nodes.
    #[arg(long, default_value_t = 8889)]
    pub whep_port: u16,
    /// Address to listen on for cameras that publish over RTMP.
    #[arg(long, requires = "ingestion_bind")]
    pub ingestion_rtmp_bind: Option<SocketAddr>,
    /// Address to listen on for RTMP viewers.
    #[arg(long, requires = "distribution_bind")]
    pub rtmp_bind: Option<SocketAddr>,
    /// RTMP port of the nodes.
    #[arg(long, default_value_t = 1935)]
    pub rtmp_port: u16,
    /// RTMP port of the distribution nodes [default: --rtmp-port].
    #[arg(long)]
    pub distribution_rtmp_port: Option<u16>,
}

impl PlayerPorts {
    /// Returns the HLS listen address and the HLS port of the nodes.
    pub fn hls(&self) -> Option<(SocketAddr, u16)> {
        self.hls_bind.map(|bind| (bind, self.hls_port))
    }

    /// Returns the WHEP listen address and the WHEP port of the nodes.
    pub fn whep(&self) -> Option<(SocketAddr, u16)> {
        self.whep_bind.map(|bind| (bind, self.whep_port))
    }
}
