//! Works out which stream and track a viewer's request refers to, by the same rules as MediaMTX.

use rtsp_types::{Method, Request};

const TRACK_PREFIX: &str = "/trackID=";

/// The parts of a request URL.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Target {
    /// The stream's path, without surrounding slashes.
    pub path: String,
    /// The query of the stream's URL, without the control suffix that the viewer appended for SETUP
    /// or PLAY.
    pub query: String,
    /// The text after `trackID=`, if a SETUP request has any.
    pub track: Option<String>,
}

impl Target {
    /// Parses the URL of a request.
    ///
    /// Clients append the control URL to `Content-Base` in one of two ways. FFmpeg appends it to
    /// the whole URL, which gives `/cam1?token=x/trackID=0`. GStreamer appends it to the path,
    /// which gives `/cam1/trackID=0?token=x`.
    pub fn from_request(request: &Request<Vec<u8>>) -> Self {
        let Some(url) = request.request_uri() else {
            return Self::default();
        };
        let mut path = url.path();
        let mut query = url.query().unwrap_or_default();
        let mut track = None;
        if request.method() == Method::Setup {
            for part in [&mut query, &mut path] {
                if let (None, Some((before, id))) = (track, part.rsplit_once(TRACK_PREFIX)) {
                    *part = before;
                    track = Some(id);
                }
            }
        }

        Self {
            path: path.trim_matches('/').to_owned(),
            query: query.strip_suffix('/').unwrap_or(query).to_owned(),
            track: track.map(|id| id.trim_end_matches('/').to_owned()),
        }
    }

    /// Finds the path in the first line of a request that cannot be parsed as RTSP, such as an HTTP
    /// request.
    pub fn of_first_line(bytes: &[u8]) -> Self {
        let url =
            String::from_utf8_lossy(bytes.split(|byte| *byte == b' ').nth(1).unwrap_or_default());
        // The authority may hold a password, and the query a token.
        let path = url.split_once("://").map_or(&*url, |(_, rest)| {
            rest.split_once('/').map_or("", |(_, path)| path)
        });
        Self {
            path: path
                .split('?')
                .next()
                .unwrap_or_default()
                .trim_matches('/')
                .to_owned(),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use rtsp_types::Version;

    use super::*;

    #[test]
    fn track_and_query_are_found_in_the_urls_of_all_clients() {
        for (method, url, query, track) in [
            (
                Method::Setup,
                "site/cam1?token=x/trackID=2",
                "token=x",
                Some("2"),
            ),
            (
                Method::Setup,
                "site/cam1/trackID=2?token=x",
                "token=x",
                Some("2"),
            ),
            (
                Method::Setup,
                "site/cam1/trackID=2?token=x/",
                "token=x",
                Some("2"),
            ),
            (Method::Setup, "site/cam1/", "", None),
            (Method::Play, "site/cam1?token=x/", "token=x", None),
            (Method::Describe, "site/cam1/?token=x", "token=x", None),
        ] {
            let request = Request::builder(method, Version::V1_0).request_uri(
                format!("rtsp://lb/{url}")
                    .parse::<rtsp_types::Url>()
                    .unwrap(),
            );
            let target = Target::from_request(&request.build(Vec::new()));
            assert_eq!(
                (&*target.path, &*target.query, target.track.as_deref()),
                ("site/cam1", query, track),
                "{url}"
            );
        }
    }
}
