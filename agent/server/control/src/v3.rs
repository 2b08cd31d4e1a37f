//! The routes of MediaMTX's control API (`internal/api/api.go`, v1.20.1).

use axum::http::request::Parts;
use mtxfleet_paths::Fields;
use mtxfleet_wire::Role;
use percent_encoding::percent_decode_str;

use crate::Control;
use crate::edit::{Edit, Verb};
use crate::peers::Call;
use crate::reply::{Error, Query, Reply, elements, ok, text};
use crate::sessions::Kind;

impl Control {
    pub(crate) async fn v3(&self, request: &Parts, body: &[u8]) -> Reply {
        let path = percent_decode_str(request.uri.path()).decode_utf8_lossy();
        let route = path
            .strip_prefix("/v3/")
            .ok_or_else(|| Error::not_found("not found"))?;
        let route = &with_former_name(route);
        let query = Query::parse(request.uri.query());
        let method = request.method.as_str();
        if let Some(route) = route.strip_prefix("config/") {
            return self.configuration(method, split(route), &query, body).await;
        }

        match (method, split(route)) {
            ("GET", ["info", "", ""]) => {
                self.ask_any(Role::Ingestion, &Call::Get("/v3/info".to_owned()))
                    .await
            }
            ("GET", ["paths", "list", ""]) => self.list_streams(&query).await,
            ("GET", ["paths", "get", name]) => self.stream(name).await,
            ("GET", ["paths", "forward", verb @ ("list" | "get")]) => {
                self.forwards(verb, request.uri.query().unwrap_or_default())
                    .await
            }
            ("GET", ["hlsmuxers", verb @ ("list" | "get"), name]) => {
                let muxers = self.hls_muxers().await?;
                if verb == "list" {
                    return query.page(muxers, |muxer| muxer);
                }
                muxers
                    .into_iter()
                    .find(|muxer| muxer["path"] == name)
                    .ok_or_else(|| Error::not_found("muxer not found"))
            }
            ("GET", ["recordings", "list", ""]) => self.list_recordings(&query).await,
            ("GET", ["recordings", "get", name]) => self.recording(name).await,
            ("DELETE", ["recordings", "deletesegment", ""]) => self.delete_segment(&query).await,
            ("POST", ["auth", "jwks", "refresh"]) => Err(Error::unsupported(
                "the fleet fetches new keys automatically, and drops removed keys within 5 minutes",
            )),
            (_, [list, verb, id]) => match (method, Kind::of_list(list), verb) {
                ("GET", Some(kind), "list") => {
                    query.page(self.listed(kind, list).await?, |item| item)
                }
                ("GET", Some(kind), "get") => Ok(self.session(kind, id).await?.item_of(list)),
                ("POST", Some(kind), "kick") => self.kick(kind, id).await,
                _ => Err(Error::not_found("not found")),
            },
        }
    }

    async fn configuration(
        &self,
        method: &str,
        route: [&str; 3],
        query: &Query,
        body: &[u8],
    ) -> Reply {
        let fields = || serde_json::from_slice::<Fields>(body).map_err(Error::bad);
        let (verb, name) = match (method, route) {
            ("GET", ["global", "get", ""]) => return self.global().await,
            ("PATCH", ["global", "patch", ""]) => {
                let current = self.global().await?;
                return match fields()?
                    .into_iter()
                    .find(|(key, value)| current[key] != *value)
                {
                    Some((key, _)) => Err(Error::unsupported(format!(
                        "{key} cannot be changed through the API of a fleet; use `mtxfleet \
                         settings edit`, agent.toml or mediamtx.overrides"
                    ))),
                    None => Ok(ok()),
                };
            }
            ("GET", ["pathdefaults", "get", ""]) => {
                return Ok(self
                    .configured()?
                    .show(&*self.built_in_defaults().await?, "")
                    .into());
            }
            ("GET", ["paths", verb @ ("list" | "get"), name]) => {
                let defaults = self.built_in_defaults().await?;
                let configured = self.configured()?;
                return match verb {
                    "list" => query.page(configured.paths.paths.keys().collect(), |name| {
                        configured.show(&defaults, name).into()
                    }),
                    _ if configured.paths.paths.contains_key(name) => {
                        Ok(configured.show(&defaults, name).into())
                    }
                    _ => Err(Error::not_found("path configuration not found")),
                };
            }
            ("PATCH", ["pathdefaults", "patch", ""]) => (Verb::Patch, None),
            ("POST", ["paths", "add", name]) => (Verb::Add, Some(name)),
            ("PATCH", ["paths", "patch", name]) => (Verb::Patch, Some(name)),
            ("POST", ["paths", "replace", name]) => (Verb::Replace, Some(name)),
            ("DELETE", ["paths", "delete", name]) => (Verb::Delete, Some(name)),
            _ => return Err(Error::not_found("not found")),
        };

        let fields = if verb == Verb::Delete {
            Fields::new()
        } else {
            fields()?
        };
        let edit = Edit {
            verb,
            name: name.map(str::to_owned),
            fields,
            node: self.nearest_ingestion_node(),
        };
        let defaults = self.built_in_defaults().await?;
        self.write(edit.checked(
            &*self.configured()?,
            &defaults,
            &self.config().applications.allowed_values,
        )?)
        .await
    }

    pub(crate) async fn forwards(&self, verb: &str, query: &str) -> Reply {
        let call = Call::Get(format!("/v3/paths/forward/{verb}?{query}"));
        let query = Query::parse(Some(query));
        let path = query.get("path").unwrap_or_default();
        mtxfleet_node::inventory::path_name(path).map_err(Error::bad)?;
        if verb == "get" {
            uuid::Uuid::parse_str(query.get("id").unwrap_or_default()).map_err(Error::bad)?;
        }
        let answers = self
            .ask_all(Some(Role::Ingestion), &call)
            .await?
            .into_iter()
            .filter(|(_, answer)| !answer.is_null());
        let owner = answers.max_by_key(|(node, _)| self.claim(node, path));
        owner
            .map(|(_, answer)| answer)
            .ok_or_else(|| Error::not_found("path not found"))
    }

    pub(crate) async fn hls_muxers(&self) -> Result<Vec<serde_json::Value>, Error> {
        let answers = self
            .ask_all(
                Some(Role::Distribution),
                &Call::List("hlsmuxers".to_owned()),
            )
            .await?;
        let mut muxers: Vec<_> = answers
            .into_iter()
            .flat_map(|(_, list)| elements(list))
            .collect();
        muxers.sort_by_key(|muxer| text(muxer, "path").to_owned());
        muxers.dedup_by(|a, b| a["path"] == b["path"]);
        Ok(muxers)
    }
}

/// Translates the names that MediaMTX 1.21 gave to existing routes.
fn with_former_name(route: &str) -> String {
    match split(route) {
        ["config", "path-defaults", verb] => format!("config/pathdefaults/{verb}"),
        ["paths", "forward-dests", verb] => format!("paths/forward/{verb}"),
        ["recordings", "segments", "delete"] => "recordings/deletesegment".to_owned(),
        [protocol, list @ ("conns" | "sessions" | "muxers"), rest] => {
            format!("{protocol}{list}/{rest}")
        }
        _ => route.to_owned(),
    }
}

/// Splits a route into the list, the verb and the name, which may contain slashes.
fn split(route: &str) -> [&str; 3] {
    let mut parts = route.splitn(3, '/');
    [(); 3].map(|()| parts.next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_have_both_names_and_streams_keep_theirs() {
        for (new, former) in [
            ("rtsps/sessions/kick/7", "rtspssessions/kick/7"),
            ("hls/muxers/get/site/conns/a", "hlsmuxers/get/site/conns/a"),
            ("config/path-defaults/patch", "config/pathdefaults/patch"),
            ("paths/forward-dests/list", "paths/forward/list"),
            ("recordings/segments/delete", "recordings/deletesegment"),
        ] {
            assert_eq!([new, former].map(with_former_name), [former; 2]);
        }
    }
}
