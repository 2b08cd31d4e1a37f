//! The status page: three files in the binary, and what they ask this agent for, [`live`].
//!
//! What it shows is what this agent knows by gossip, so that every agent can serve it, also without Redis.

pub(super) mod live;

use axum::http::header;

use super::api::Routes;

/// Nothing from elsewhere, and nothing inline: what other machines say is text, whatever it holds.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; connect-src 'self'; \
     base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

pub(super) fn add_to(api: &mut Routes) {
    let files: [(_, _, _, &str); 3] = [
        ("/", "The status page.", "text/html; charset=utf-8", include_str!("page/index.html")),
        ("/page.css", "Its style.", "text/css; charset=utf-8", include_str!("page/page.css")),
        ("/page.js", "Its program.", "text/javascript; charset=utf-8", include_str!("page/page.js")),
    ];
    for (path, summary, media_type, text) in files {
        let headers = [(header::CONTENT_TYPE, media_type), (header::CONTENT_SECURITY_POLICY, POLICY)];
        api.get(path, (headers, text)).says(summary).gives_other(media_type);
    }
}
