//! Distinguishes mistakes from the keys of a newer MediaMTX. An ignored `authInternalUser` would
//! leave the default users in place, which admit everyone.

use mediamtx_config::Map;
use mtxfleet_paths::keys;

use super::paths::Path;
use super::server_keys;

const MAX_EDITS: usize = 2;

pub(super) fn find(root: &Map, paths: &[Path<'_>]) -> Vec<String> {
    let top_level = root
        .entries()
        .filter(|(key, _)| server_keys::all().all(|known| known != *key));
    let in_paths = paths
        .iter()
        .flat_map(|path| path.own.entries())
        .chain(root.map("pathDefaults").entries())
        .filter(|(key, _)| !key.starts_with("rpiCamera") && keys::all().all(|known| known != *key));
    top_level
        .chain(in_paths)
        .filter_map(|(key, _)| describe(key))
        .collect()
}

fn describe(key: &str) -> Option<String> {
    let (edits, known) = server_keys::all()
        .chain(keys::all())
        .filter(|known| known.len().abs_diff(key.len()) <= MAX_EDITS)
        .map(|known| {
            (
                strsim::osa_distance(&known.to_lowercase(), &key.to_lowercase()),
                known,
            )
        })
        .min()?;
    (edits <= MAX_EDITS).then(|| match known == key {
        true => format!("{key}: is in the wrong place; check its indentation"),
        false => format!("{key}: is unknown; change it to {known}, or remove it"),
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn mistakes_are_found_but_new_keys_are_not() {
        for (line, expected) in [
            ("authInternalUser: []", 1),
            ("readUser: anna", 1),
            (
                "pathDefaults: {authInternalUsers: [], recorddeleteafter: 0s}",
                2,
            ),
            (
                "paths: {a: {raedPass: x, runOnReady: x, readIPs: [], sourceProtocol: tcp}}",
                1,
            ),
            ("someNewFeature: yes", 0),
        ] {
            let file = format!("api: yes\n{line}");
            let typos = crate::read(file.as_bytes(), &Default::default())
                .unwrap()
                .typos;
            assert_eq!(typos.len(), expected, "{typos:?}");
        }
    }
}
