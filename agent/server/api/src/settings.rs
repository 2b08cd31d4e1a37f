//! Reads the `[http]` section of the agent's configuration.

use std::net::SocketAddr;

use mtxfleet_config_reader::Secret;
use mtxfleet_config_reader::addresses::{host_port, http_url, path, socket};
use mtxfleet_config_reader::section::Section;
use url::Url;

use super::CertificateFiles;

/// The parsed `[http]` section.
#[derive(Debug, Clone)]
pub struct HttpSection {
    pub listen: SocketAddr,
    pub floating_listen: Option<SocketAddr>,
    pub tls: Option<(SocketAddr, CertificateFiles)>,
    pub advertise: Url,
    pub tokens: Vec<Secret>,
    pub worker_tokens: Vec<Secret>,
}

/// Reads the section, or returns `None` if it is invalid. `node` is the value of `node.advertise`,
/// if that is valid.
pub fn http(section: &Section<'_>, node: Option<&str>) -> Option<HttpSection> {
    section.about("The agent's [HTTP API](http-api.md).");
    let listen = section
        .key(
            "listen",
            "The address on which the API listens. Workers and other nodes cannot reach it on a \
             loopback address.",
        )
        .text("127.0.0.1:8780", socket);
    let floating_listen = section
        .key(
            "floating_listen",
            "An additional address for the API and the status page, which works while this \
             machine has the floating address. Nodes also find the fleet there. `mtxfleet up` sets it.",
        )
        .optional("10.0.0.3:8780", socket);
    let default = "`http://`, `node.advertise` and the port of `listen`";
    let advertise = section
        .key(
            "advertise",
            "The URL at which workers and other nodes reach the API.",
        )
        .otherwise(default)
        .optional("http://10.0.0.7:8780", http_url);

    let tokens = section
        .key(
            "token",
            "The bearer token that operators need for requests that change something. It must \
             be 16 to 512 visible ASCII characters, and may be a list of tokens. Without a \
             token, the API is read-only.",
        )
        .secrets("token_file", "a long random text", token);
    let worker_tokens = section
        .key(
            "worker_token",
            "The bearer token for workers and relays, in the same format as `token`. It is \
             valid only for their reports and for recordings.",
        )
        .secrets("worker_token_file", "a long random text", token);

    let relative_path = |text: &str| path(text).map(|path| section.dir().join(path));
    let tls_listen = section
        .key(
            "tls_listen",
            "An additional address that serves the API and the status page over TLS.",
        )
        .optional("0.0.0.0:8743", socket);
    let certificate = section
        .key(
            "certificate",
            "The PEM file for `tls_listen`, with the server certificate followed by any \
             intermediate certificates. It is reloaded when it changes.",
        )
        .optional("/etc/mtxfleet/tls.crt", relative_path);

    let key = section
        .key(
            "certificate_key",
            "The PEM file with the private key for `certificate`.",
        )
        .optional("/etc/mtxfleet/tls.key", relative_path);
    let tls = match (tls_listen, certificate, key) {
        (None, None, None) => None,
        (Some(listen), Some(certificate), Some(key)) => {
            Some((listen, CertificateFiles { certificate, key }))
        }
        _ if !section.are_valid(&["tls_listen", "certificate", "certificate_key"]) => None,
        _ => {
            section.refuse(
                "tls_listen",
                "requires certificate and certificate_key: set all three or none",
            );
            None
        }
    };

    // `node` is `None` if the `[node]` section is invalid. The file is then rejected anyway, but
    // callers may still need the listen address, so continue with that address as the host.
    let host = node.map_or_else(|| listen.to_string(), |node| host_port(node, listen.port()));
    let advertise = advertise.or_else(|| {
        let refuse = |error| {
            section.refuse(
                "advertise",
                format!("cannot build a URL from {host}: {error}. Correct node.advertise"),
            )
        };
        Url::parse(&format!("http://{host}")).map_err(refuse).ok()
    })?;

    section.is_valid().then_some(HttpSection {
        listen,
        floating_listen,
        tls,
        advertise,
        tokens,
        worker_tokens,
    })
}

/// Validates a token. Short tokens are rejected because they could be guessed over the network.
///
/// # Errors
/// Fails if the token is too short or too long, or has characters other than visible ASCII.
pub fn token(text: &str) -> Result<Secret, String> {
    let fits = text.len() >= 16 && text.len() <= 512 && text.chars().all(|c| c.is_ascii_graphic());
    if fits {
        Ok(Secret::new(text))
    } else {
        Err(
            "must be 16 to 512 visible ASCII characters. To generate one, run: openssl rand \
             -hex 32"
                .to_owned(),
        )
    }
}
