//! The status page: three static files embedded in the binary, plus the data endpoint in [`live`].
//!
//! The page shows what this agent knows from gossip, so every agent can serve it, even without
//! Redis.

pub(super) mod live;

use axum::http::header;

use super::api::Routes;

/// The Content Security Policy. It forbids external and inline resources, so that text reported by
/// other machines can never run as code.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; connect-src \
     'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

pub(super) fn add_to(api: &mut Routes) {
    let files: [(_, _, _, &str); 3] = [
        (
            "/",
            "The status page.",
            "text/html; charset=utf-8",
            include_str!("page/index.html"),
        ),
        (
            "/page.css",
            "The stylesheet of the status page.",
            "text/css; charset=utf-8",
            include_str!("page/page.css"),
        ),
        (
            "/page.js",
            "The script of the status page.",
            "text/javascript; charset=utf-8",
            include_str!("page/page.js"),
        ),
    ];

    for (path, summary, media_type, text) in files {
        let headers = [
            (header::CONTENT_TYPE, media_type),
            (header::CONTENT_SECURITY_POLICY, POLICY),
        ];
        api.get(path, (headers, text))
            .summary(summary)
            .returns_media(media_type);
    }
}
