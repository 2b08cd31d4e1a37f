//! Converts between a path's `source` and a camera's URL, user and password.

use std::net::IpAddr;

use percent_encoding::percent_decode_str;
use url::Url;

/// Returns the source with its credentials. Never log it.
pub fn join(mut url: Url, credentials: Option<(&str, &str)>) -> String {
    if let Some((user, password)) = credentials {
        // Neither call can fail, because the URL has a host.
        _ = url.set_username(&escape_userinfo(user));
        _ = url.set_password(Some(&escape_userinfo(password)));
    }
    url.into()
}

/// Reverses [`join`].
pub fn split(source: &str) -> Option<(Url, Option<(String, String)>)> {
    let mut url = Url::parse(source).ok()?;
    let decode = |text: &str| {
        percent_decode_str(&text.replace(NO_QUERY, ""))
            .decode_utf8_lossy()
            .into_owned()
    };
    let credentials = url
        .password()
        .map(|password| (decode(url.username()), decode(password)));
    url.set_username("").and(url.set_password(None)).ok()?;
    Some((url, credentials))
}

/// Whether the URL means another server on each machine.
pub fn is_local(url: &str) -> bool {
    Url::parse(url).is_ok_and(|url| {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        host.eq_ignore_ascii_case("localhost")
            || host
                .parse()
                .is_ok_and(|ip: IpAddr| ip.is_loopback() || ip.is_unspecified())
    })
}

/// Escapes a user or password for a MediaMTX source URL. [`Url`] encodes everything except percent
/// signs, because it assumes that its input may already be encoded.
///
/// MediaMTX 1.19.1 to 1.20 reject a source with an empty user or password. An empty value is
/// therefore written as `$MTX_QUERY`. That placeholder passes the check, and expands to nothing for
/// a source that is not on demand.
fn escape_userinfo(text: &str) -> String {
    match text {
        "" => NO_QUERY.to_owned(),
        text => text.replace('%', "%25").replace(NO_QUERY, "%24MTX_QUERY"),
    }
}

/// MediaMTX replaces this with the query of the reader that starts a source.
pub const NO_QUERY: &str = "$MTX_QUERY";

/// Returns the source that MediaMTX would use for a reader without a query. The placeholder stays
/// in the credentials, where it stands for an empty value.
pub fn without_reader_query(source: &str) -> String {
    let path_start = source.match_indices(['/', '?']).nth(2);
    let (origin, path) = source.split_at(path_start.map_or(source.len(), |(at, _)| at));
    let path = path.strip_suffix("?$MTX_QUERY").unwrap_or(path);
    format!("{origin}{}", path.replace(NO_QUERY, ""))
}

/// Returns, for each percent sign, whether two hexadecimal digits follow it.
pub fn escapes(text: &str) -> impl Iterator<Item = bool> {
    let digits =
        |rest: &str| rest.len() >= 2 && rest.bytes().take(2).all(|byte| byte.is_ascii_hexdigit());
    text.split('%').skip(1).map(digits)
}

/// Parses a camera URL. Errors do not repeat the text, because it may contain a password.
///
/// # Errors
/// Says how to correct the URL.
pub fn camera_url(text: &str) -> Result<Url, String> {
    let invalid_url = || {
        "is not a valid camera URL; use rtsp://HOST:PORT/PATH, or an RTSPS, RTMP, HLS, SRT or \
         WHEP URL"
            .to_owned()
    };
    let url = Url::parse(text.trim()).map_err(|_| invalid_url())?;
    if !crate::keys::is_network_source(url.as_str()) || url.host_str().is_none_or(str::is_empty) {
        return Err(invalid_url());
    }
    if url.fragment().is_some() {
        return Err("contains #, which ends a URL; write %23 instead".into());
    }

    // MediaMTX rejects a path whose source has an invalid escape.
    if escapes(url.path()).any(|is_escape| !is_escape) {
        return Err(
            "contains a % that is not part of an escape such as %20; write %25 instead".into(),
        );
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err(
            "contains credentials; set user and password instead, which keeps them out of logs"
                .into(),
        );
    }

    Ok(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_query_is_removed_without_damaging_the_url() {
        for (source, expected) in [
            ("rtsp://h/$G1?$MTX_QUERY", "rtsp://h/$G1"),
            ("rtsp://h/a?$MTX_QUERY&b=1", "rtsp://h/a?&b=1"),
            ("rtsp://h?b=1&$MTX_QUERY", "rtsp://h?b=1&"),
            ("rtsp://a:$MTX_QUERY@h/a?", "rtsp://a:$MTX_QUERY@h/a?"),
            ("publisher", "publisher"),
        ] {
            assert_eq!(without_reader_query(source), expected);
        }
    }
}
