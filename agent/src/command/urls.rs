//! Builds the stream URLs that commands print. They lead to a balancer, because only its clients
//! are protected in a drain.

use mtxfleet_wire::{BalancerUrls, BalancerView, FleetView, Role};
use url::Url;

use super::api::{Api, live_members};

/// Returns the base URLs of the fleet. A port that no balancer has falls back to a node.
pub(super) async fn of_fleet(api: &Api) -> anyhow::Result<BalancerUrls> {
    let fleet = api.fleet().await?;
    let urls = of_balancers(&fleet, &api.balancer_states().await?);
    let node = |role: Role| {
        let facts = live_members(&fleet).filter_map(|member| member.facts.as_ref());
        facts
            .filter(|facts| facts.role == role)
            .map(|facts| format!("rtsp://{}/", facts.rtsp))
            .min()
    };

    Ok(BalancerUrls {
        publish: urls.publish.or_else(|| node(Role::Ingestion)),
        watch: urls
            .watch
            .or_else(|| node(Role::Distribution))
            .or_else(|| node(Role::Ingestion)),
        browser: urls.browser,
    })
}

/// Prefers the balancer on the machine that was asked.
pub(super) fn of_balancers(fleet: &FleetView, balancers: &[BalancerView]) -> BalancerUrls {
    let mut serving: Vec<_> = balancers
        .iter()
        .filter(|view| view.responding && view.status.state.is_in_service())
        .collect();
    serving.sort_by_key(|view| view.status.balancer != fleet.seen_by.as_str());

    let first = |url: fn(&BalancerUrls) -> &Option<String>| {
        serving
            .iter()
            .find_map(|view| url(&view.status.urls).clone())
    };
    BalancerUrls {
        publish: first(|urls| &urls.publish),
        watch: first(|urls| &urls.watch),
        browser: first(|urls| &urls.browser),
    }
}

/// Returns the RTSP URL of a stream, with a user name and password if they are given.
pub(super) fn rtsp(base: Option<&str>, stream: &str, credentials: Option<(&str, &str)>) -> String {
    let plain = format!("{}{stream}", base.unwrap_or("rtsp://HOST:8554/"));
    let (Ok(mut url), Some((name, password))) = (Url::parse(&plain), credentials) else {
        return plain;
    };

    // These calls cannot fail, because the URL has a host.
    _ = (url.set_username(name), url.set_password(Some(password)));
    url.into()
}
