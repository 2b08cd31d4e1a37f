//! Finds networks whose address does not fit their prefix length. `10.9.0.0/2` is valid, but is
//! more likely a mistyped `10.9.0.0/24`, and admits a quarter of all addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;

use mediamtx_config::Network;
use toml_edit::visit::Visit;
use toml_edit::{DocumentMut, Formatted};

/// Maps the text of each such network to what it means.
#[derive(Default)]
struct Found(BTreeMap<String, Network>);

impl Visit<'_> for Found {
    fn visit_string(&mut self, text: &Formatted<String>) {
        let text = text.value();
        if let Some((address, _)) = text.split_once('/')
            && let (Ok(address), Ok(network)) = (address.parse::<IpAddr>(), text.parse::<Network>())
            && !network.to_string().starts_with(&format!("{address}/"))
        {
            self.0.insert(text.clone(), network);
        }
    }
}

/// Returns a warning for each such network that the `new` settings add.
pub(super) fn warnings(old: &str, new: &str) -> Vec<String> {
    let [old, new] = [old, new].map(|settings| {
        let mut found = Found::default();
        found.visit_document(&settings.parse::<DocumentMut>().unwrap_or_default());
        found.0
    });
    new.iter()
        .filter(|(text, _)| !old.contains_key(*text))
        .map(|(text, network)| {
            format!(
                "{text} means the whole network {network}. If that is too large, correct the \
                 number after the slash with `mtxfleet settings edit`."
            )
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_network_with_host_bits_gets_a_warning() {
        let user = |network: &str| format!("[[access.user]]\nnetworks = ['{network}']\n");
        for (network, meaning) in [("10.9.0.0/2", " 0.0.0.0/2."), ("fd00:1::/6", " fc00::/6.")] {
            let found = warnings("", &user(network));
            assert!(found.len() == 1 && found[0].contains(meaning), "{found:?}");
            assert!(warnings(&user(network), &user(network)).is_empty());
        }
        for exact in ["10.9.0.0/24", "10.9.0.1", "FD00:0::/8", "site/2"] {
            assert!(warnings("", &user(exact)).is_empty(), "{exact}");
        }
    }
}
