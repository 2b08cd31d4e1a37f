//! `[http]`.

use std::net::SocketAddr;

use mtxfleet_config_reader::Secret;
use mtxfleet_config_reader::addresses::{host_port, http_url, path, socket};
use mtxfleet_config_reader::section::Section;
use url::Url;

use super::CertificateFiles;

/// `[http]`.
#[derive(Debug, Clone)]
pub struct HttpSection {
    pub listen: SocketAddr,
    pub tls: Option<(SocketAddr, CertificateFiles)>,
    pub advertise: Url,
    pub tokens: Vec<Secret>,
    pub worker_tokens: Vec<Secret>,
}

/// `node`: `node.advertise`, where that is good. `None`: it cannot be read.
pub fn http(section: &Section<'_>, node: Option<&str>) -> Option<HttpSection> {
    section.about("The agent's own [HTTP API](http-api.md).");
    let listen = section
        .key("listen", "Workers and other nodes ask here: for them it must not be loopback.")
        .text("127.0.0.1:8780", socket);
    let default = "`http://`, `node.advertise` and the port of `listen`";
    let advertise =
        section.key("advertise", "How others reach it.").otherwise(default).optional("http://10.0.0.7:8780", http_url);
    let tokens = section
        .key(
            "token",
            "For operators, as `Authorization: Bearer` of whatever changes something: 16 to 512 visible ASCII \
             characters, or a list of such texts. Without one nothing can be changed over HTTP.",
        )
        .secrets("token_file", "a long random text", token);
    let worker_tokens = section
        .key("worker_token", "The same for workers and relays: good for their reports, and for recordings.")
        .secrets("worker_token_file", "a long random text", token);
    let beside = |text: &str| path(text).map(|path| section.folder().join(path));
    let tls_listen = section
        .key("tls_listen", "The API and the status page through TLS, for people and scripts.")
        .optional("0.0.0.0:8743", socket);
    let certificate = section
        .key(
            "certificate",
            "For `tls_listen`, in PEM: the server's certificate, then those that vouch for it. It is read again \
             when it changes.",
        )
        .optional("/etc/mtxfleet/tls.crt", beside);
    let key = section.key("certificate_key", "Its key.").optional("/etc/mtxfleet/tls.key", beside);
    let tls = match (tls_listen, certificate, key) {
        (None, None, None) => None,
        (Some(listen), Some(certificate), Some(key)) => Some((listen, CertificateFiles { certificate, key })),
        _ if !section.are_good(&["tls_listen", "certificate", "certificate_key"]) => None,
        _ => {
            section.refuse("tls_listen", "stands with certificate and certificate_key; write all three or none");
            None
        }
    };
    // Without a good [node] the file is refused; where its agent listens is asked all the same.
    let host = node.map_or_else(|| listen.to_string(), |node| host_port(node, listen.port()));
    let advertise = advertise.or_else(|| {
        let refuse =
            |error| section.refuse("advertise", format!("{host} makes no URL: {error}; correct node.advertise"));
        Url::parse(&format!("http://{host}")).map_err(refuse).ok()
    })?;
    section.is_good().then_some(HttpSection { listen, tls, advertise, tokens, worker_tokens })
}

/// Short ones can be tried out over the network.
fn token(text: &str) -> Result<Secret, String> {
    let fits = text.len() >= 16 && text.len() <= 512 && text.chars().all(|c| c.is_ascii_graphic());
    if fits {
        Ok(Secret::new(text))
    } else {
        Err("must be 16 to 512 visible ASCII characters; openssl rand -hex 32 makes one".to_owned())
    }
}
