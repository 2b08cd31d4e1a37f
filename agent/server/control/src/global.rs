//! `/v3/config/global/get`: the settings of one node, with the ports that clients use.

use std::net::SocketAddr;

use mtxfleet_wire::{BalancerStatus, Role};
use serde_json::{Value, json};

use crate::Control;
use crate::peers::Call;
use crate::reply::Reply;

impl Control {
    pub(crate) async fn global(&self) -> Reply {
        let call = Call::Get("/v3/config/global/get".to_owned());
        let mut settings = match self.ask_any(Role::Distribution, &call).await {
            Err(_) => self.ask_any(Role::Ingestion, &call).await?,
            Ok(settings) => settings,
        };
        // These are the fleet's internal users.
        settings["authInternalUsers"] = json!([]);

        let config = self.config();
        let own = &config.applications;
        for (key, address) in [
            ("api", own.api_listen.or(Some(config.http.listen))),
            ("playback", own.playback_listen),
            ("metrics", own.metrics_listen),
        ] {
            settings[key] = address.is_some().into();
            set_address(&mut settings, key, address);
        }

        let balancers = self
            .parts
            .host
            .balancers()
            .into_iter()
            .filter(|it| !it.status.offers.is_empty());
        if let Some(best) = balancers.max_by_key(|it| (it.status.serves_viewers, it.responding)) {
            show_ports(&mut settings, &best.status);
        }
        Ok(settings)
    }
}

fn show_ports(settings: &mut Value, balancer: &BalancerStatus) {
    let address = |key| Some(SocketAddr::from(([0; 4], balancer.port(key)?)));
    for key in ["rtsp", "rtsps", "rtp", "rtmp", "hls", "webrtc", "srt"] {
        set_address(settings, key, address(key));
        if let Some(is_on) = settings.get_mut(key) {
            *is_on = address(key).is_some().into();
        }
    }
    settings["rtspEncryption"] = address("rtsps").map_or("no", |_| "optional").into();
    settings["rtspTransports"] = address("rtp").map_or(json!(["tcp"]), |_| json!(["tcp", "udp"]));
    settings["rtmpEncryption"] = "no".into();
    for key in ["hlsEncryption", "webrtcEncryption"] {
        settings[key] = balancer.certificate.is_some().into();
    }
}

fn set_address(settings: &mut Value, key: &str, address: Option<SocketAddr>) {
    settings[format!("{key}Address")] = match address {
        Some(address) if address.ip().is_unspecified() => format!(":{}", address.port()).into(),
        Some(address) => address.to_string().into(),
        None => return,
    };
}
