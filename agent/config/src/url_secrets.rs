//! Hides the passwords and tokens inside URLs for display, and puts them back when the operator
//! submits the text again. Many cameras take their password as a parameter, in the query or even in
//! the path.

use std::ops::Range;

use percent_encoding::percent_decode_str;

/// Stands in for a secret in printed settings and exported files.
pub const HIDDEN: &str = "(hidden)";

/// A parameter is secret if its name contains one of these words.
const SECRET_WORDS: [&str; 10] = [
    "pass", "pw", "psw", "secret", "token", "auth", "cred", "sign", "jwt", "session",
];

/// These words count only at the end of a name, so that `keyframe` stays visible.
const SECRET_ENDINGS: [&str; 7] = ["key", "pas", "psk", "pin", "sig", "hash", "code"];

/// Replaces each secret in a URL with [`HIDDEN`]. Other text is returned unchanged.
pub fn hide(text: &str) -> String {
    replace(
        text,
        secrets(text).into_iter().map(|(_, range)| (range, HIDDEN)),
    )
}

pub fn has_placeholder(text: &str) -> bool {
    text.contains("://") && text.contains(HIDDEN)
}

/// Replaces each placeholder with the secret of the same name in `original`. Returns `None` if
/// there is none.
pub fn restore(url: &str, original: &str) -> Option<String> {
    let mut known = secrets(original);
    let restored = secrets(url).into_iter().filter_map(|(name, range)| {
        let (_, secret) = known.remove(known.iter().position(|(known, _)| *known == name)?);
        (url[range.clone()] == *HIDDEN).then(|| (range, &original[secret]))
    });
    Some(replace(url, restored)).filter(|url| !has_placeholder(url))
}

fn replace<'a>(text: &str, replacements: impl Iterator<Item = (Range<usize>, &'a str)>) -> String {
    let mut result = String::new();
    let mut copied = 0;
    for (range, replacement) in replacements {
        result.extend([&text[copied..range.start], replacement]);
        copied = range.end;
    }
    result + &text[copied..]
}

/// Returns the name and position of each secret, in order. The password before the host has an
/// empty name.
fn secrets(url: &str) -> Vec<(&str, Range<usize>)> {
    let Some(host) = url.find("://").map(|at| at + 3) else {
        return Vec::new();
    };
    let mut offset = url[host..]
        .find(['/', '?'])
        .map_or(url.len(), |at| host + at);
    let mut found = Vec::new();
    if let Some((credentials, _)) = url[host..offset].rsplit_once('@') {
        // A user name without a password is a token.
        found.push((
            "",
            host + credentials.find(':').map_or(0, |at| at + 1)..host + credentials.len(),
        ));
    }

    // In an RTMP URL, MediaMTX takes the text after `#` as the stream key.
    let (rest, stream_key) = url[offset..]
        .split_once('#')
        .filter(|_| url.starts_with("rtmp"))
        .unwrap_or((&url[offset..], ""));

    // Some cameras separate parameters with `_` or `;`. A password may contain those, so only `&`
    // ends a secret.
    for parameters in rest.split('&') {
        found.extend(parameters.match_indices('=').find_map(|(at, _)| {
            let name = parameters[..at]
                .rsplit(['/', '?', ';', '='])
                .next()
                .filter(|name| is_secret(name))?;
            Some((name, offset + at + 1..offset + parameters.len()))
        }));
        if found
            .last()
            .is_none_or(|(_, range)| range.end < offset + parameters.len())
        {
            let end = offset + parameters.len();
            found.extend(srt_password(parameters).map(|rest| ("streamid", end - rest.len()..end)));
        }
        offset += parameters.len() + 1;
    }

    found.push(("#", url.len() - stream_key.len()..url.len()));
    found.retain(|(_, range)| !range.is_empty());
    found
}

/// Returns the end of an SRT stream ID from its password on. MediaMTX accepts the forms
/// `read:PATH:USER:PASSWORD` and `#!::m=request,r=PATH,u=USER,s=PASSWORD`.
fn srt_password(parameter: &str) -> Option<&str> {
    let (_, id) = parameter.split_once("streamid=")?;
    match id.split_once(",s=") {
        Some((_, rest)) => Some(rest),
        None => id.splitn(4, ':').nth(3),
    }
}

fn is_secret(name: &str) -> bool {
    let name = percent_decode_str(name).decode_utf8_lossy().to_lowercase();
    name == "p"
        || SECRET_WORDS.iter().any(|word| name.contains(word))
        || SECRET_ENDINGS.iter().any(|ending| name.ends_with(ending))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_hidden_and_restored_wherever_a_url_has_them() {
        for shown in [
            "rtsp://cam/live?user=admin&password=(hidden)&keyframe=1",
            "rtsp://cam/user=admin&password=(hidden)&channel=1",
            "rtsp://cam/user=admin_password=(hidden)",
            "rtsp://cam?loginuse=admin&loginpas=(hidden)&PWD=(hidden)&pass=",
            "https://hook:(hidden)@example.org/?api_key=(hidden)",
            "srt://cam:8890?streamid=read:gate:bob:(hidden)&latency=1",
            "srt://cam:8890?streamid=#!::m=request,r=gate,u=bob,s=(hidden)",
            "srt://cam:8890?streamid=read:gate",
            "rtmps://example.org/live?pass=(hidden)#(hidden)",
            "rtsp://cam/bypass/live@1?channel=1",
        ] {
            let url = shown
                .replacen(HIDDEN, "s3_c;r=t", 1)
                .replace(HIDDEN, "other");
            assert_eq!(
                (&*hide(&url), restore(shown, &url)),
                (shown, Some(url.clone()))
            );
        }
    }

    #[test]
    fn edited_url_keeps_its_secret_unless_the_placeholder_has_no_counterpart() {
        let restore = |url| restore(url, "rtsp://a/?pwd=1&token=2");
        assert_eq!(
            restore("rtsp://b/?token=(hidden)&pwd=3").unwrap(),
            "rtsp://b/?token=2&pwd=3"
        );

        for url in [
            "rtsp://a/?pass=(hidden)",
            "rtsp://a/?pwd=(hidden)x",
            "rtsp://a/(hidden)",
        ] {
            assert_eq!(restore(url), None, "{url}");
        }
    }
}
