//! Parses and matches the web origins whose pages may use the fleet.

/// Parses an origin as browsers send it. MediaMTX also accepts a `*` wildcard in the host.
pub(crate) fn parse(text: &str) -> Result<String, String> {
    let site = ["https://", "http://"]
        .iter()
        .find_map(|scheme| text.strip_prefix(scheme))
        .map(|site| site.trim_end_matches('/'));
    if text == "*"
        || site.is_some_and(|site| !site.is_empty() && !site.contains(['/', '?', '#', ' ']))
    {
        return Ok(text.trim_end_matches('/').to_owned());
    }

    Err(format!(
        "{text:?} is not an origin; use a form such as https://app.example without a path, or * \
         for all"
    ))
}

/// Whether a pattern other than `*` names this origin. As in MediaMTX, `*.example.com` includes
/// `example.com`.
pub fn matches(pattern: &str, origin: &str) -> bool {
    let default_port = if pattern.starts_with("https:") {
        ":443"
    } else {
        ":80"
    };
    let literal = pattern.trim_end_matches('/').trim_end_matches(default_port);
    let regex = literal
        .replace("*.", r"\E([\w.-]+\.)?\Q")
        .replace('*', r"\E[\w.-]*\Q");
    pattern != "*"
        && mtxfleet_paths::pattern::compile(&format!(r"^\Q{regex}\E$"))
            .is_some_and(|it| it.is_match(origin))
}

#[cfg(test)]
mod tests {
    #[test]
    fn wildcard_origin_covers_only_its_domain() {
        for (origin, is_allowed) in [
            ("https://a.b.example.com", true),
            ("https://example.com", true),
            ("http://a.example.com", false),
            ("https://badexample.com", false),
            ("https://example.com.test", false),
            ("https://a.example.com:8443", false),
        ] {
            assert_eq!(
                super::matches("https://*.example.com:443", origin),
                is_allowed,
                "{origin}"
            );
        }
    }
}
