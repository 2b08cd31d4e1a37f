//! Has MediaMTX check the paths of a write. Starting MediaMTX is slow, so it is not asked about a
//! path that differs from an accepted one only in its name and its camera's address.

use std::sync::{LazyLock, Mutex};

use mediamtx_config::Document;
use mtxfleet_mediamtx::file::{Refusal, accepts};
use mtxfleet_paths::{Fields, NODE_KEY, Paths, is_pattern, is_pulled, keys, pattern};
use serde_json::{Value, json};

use crate::edit::Edit;
use crate::reply::Error;
use crate::{Control, lock};

const MAX_SHAPES: usize = 32;

/// The defaults and the [shapes](shape) that MediaMTX has accepted, newest first.
pub(crate) type Accepted = Mutex<Vec<Value>>;

impl Control {
    /// Lets MediaMTX check the paths that the edits affect. It exits before it starts any of them.
    pub(crate) async fn validate(&self, edits: &[Edit], paths: &Paths) -> Result<(), Error> {
        let is_affected = |name: &&String| {
            edits
                .iter()
                .any(|edit| edit.name.as_ref().is_none_or(|edited| edited == *name))
        };
        let for_mediamtx = |name: &str| {
            let mut fields = keys::for_mediamtx(paths.effective(name));
            fields.remove(NODE_KEY);
            Value::from(fields)
        };
        let affected: Fields = paths
            .paths
            .keys()
            .filter(is_affected)
            .map(|name| (name.clone(), for_mediamtx(name)))
            .collect();

        let has_other_inventory = self
            .parts
            .host
            .settings()
            .own
            .borrow()
            .iter()
            .any(|key| key == "cameras.file" || key == "cameras.redis");
        if has_other_inventory
            && affected
                .keys()
                .any(|name| is_pulled(name, &paths.effective(name)))
        {
            return Err(Error::unsupported(
                "this fleet takes its cameras from cameras.file or Redis; add the source there",
            ));
        }

        let defaults = for_mediamtx("");
        let mut shapes = vec![defaults.clone()];
        shapes.extend(affected.iter().map(|(name, path)| shape(name, path)));
        if shapes.iter().all(|it| lock(&self.accepted).contains(it)) {
            return Ok(());
        }

        let file = Document::from_json(&Fields::from_iter([
            // Nodes always have a playback server, with which MediaMTX is stricter about `recordPath`.
            ("playback".to_owned(), true.into()),
            ("pathDefaults".to_owned(), defaults),
            ("paths".to_owned(), affected.into()),
        ]));
        accepts(&self.config().mediamtx.rendered.program, &file.to_string())
            .await
            .map_err(|refusal| match refusal {
                Refusal::Refused(why) => Error::bad(why),
                other => Error::unavailable(other),
            })?;

        let mut accepted = lock(&self.accepted);
        shapes.dedup();
        accepted.splice(..0, shapes);
        accepted.truncate(MAX_SHAPES);
        Ok(())
    }
}

/// Returns the parts of a path on which MediaMTX's answer can depend.
fn shape(name: &str, path: &Value) -> Value {
    let mut path = path.clone();
    if let Some(source) = path.get_mut("source")
        && source.as_str().is_some_and(is_plain_rtsp_url)
    {
        *source = "rtsp://camera".into();
    }
    let is_plain_name = name
        .bytes()
        .all(|it| it.is_ascii_alphanumeric() || b"_-/".contains(&it));
    json!([(is_pattern(name) || !is_plain_name).then_some(name), path])
}

/// Whether the URL has none of the characters for which MediaMTX might refuse it.
fn is_plain_rtsp_url(url: &str) -> bool {
    static PLAIN: LazyLock<Option<pattern::Regex>> = LazyLock::new(|| {
        pattern::compile(r"^rtsp://([\w.-]+:[\w.-]+@)?[\w.-]+(:\d{1,5})?(/[\w./?=&-]*)?$")
    });
    PLAIN.as_ref().is_some_and(|it| it.is_match(url))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_and_plain_addresses_are_left_out_of_a_shape() {
        let with = |name, source| shape(name, &json!({ "source": source }));
        let known = with("cam1", "rtsp://10.0.0.1/a");
        assert_eq!(
            with("site/cam2", "rtsp://admin:pw@cam.example:554/b?c=1"),
            known
        );

        for source in [
            "rtsp://admin@h/a",
            "rtsp://h:port/a",
            "rtsp://h/%zz",
            "rtmp://h/a",
        ] {
            assert_ne!(with("cam1", source), known, "{source}");
        }
        for name in ["~^cam", "all_others", "a~b"] {
            assert_ne!(with(name, "rtsp://10.0.0.1/a"), known, "{name}");
        }
        assert_ne!(
            shape(
                "cam1",
                &json!({ "source": "rtsp://10.0.0.1/a", "record": 3 })
            ),
            known
        );
    }
}
