//! Where a load balancer takes HLS, WHEP and RTMP: flags of `mtxfleet balancer` and `mtxfleet render haproxy`.

use std::net::SocketAddr;

#[derive(Debug, clap::Args)]
pub struct PlayerPorts {
    /// Where HLS players connect.
    #[arg(long, requires = "distribution_bind")]
    pub hls_bind: Option<SocketAddr>,
    /// The port of HLS on every distribution node.
    #[arg(long, default_value_t = 8888)]
    pub hls_port: u16,
    /// Where WebRTC players connect (WHEP; their media then goes to the node itself).
    #[arg(long, requires = "distribution_bind")]
    pub whep_bind: Option<SocketAddr>,
    /// The port of WHEP on every distribution node.
    #[arg(long, default_value_t = 8889)]
    pub whep_port: u16,
    /// Where cameras publish by RTMP.
    #[arg(long, requires = "ingestion_bind")]
    pub ingestion_rtmp_bind: Option<SocketAddr>,
    /// Where RTMP is read.
    #[arg(long, requires = "distribution_bind")]
    pub rtmp_bind: Option<SocketAddr>,
    /// The port of RTMP on every node.
    #[arg(long, default_value_t = 1935)]
    pub rtmp_port: u16,
}

impl PlayerPorts {
    /// Where HLS players connect, and its port on the nodes.
    pub fn hls(&self) -> Option<(SocketAddr, u16)> {
        self.hls_bind.map(|bind| (bind, self.hls_port))
    }

    /// The same of WHEP.
    pub fn whep(&self) -> Option<(SocketAddr, u16)> {
        self.whep_bind.map(|bind| (bind, self.whep_port))
    }
}
