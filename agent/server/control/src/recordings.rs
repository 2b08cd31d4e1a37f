//! `/v3/recordings`: the files on all ingestion nodes, including drained ones.

use std::collections::BTreeMap;

use mtxfleet_node::inventory::path_name;
use mtxfleet_sys::rfc3339;
use mtxfleet_wire::{MemberView, Role};
use serde_json::{Value, json};

use crate::Control;
use crate::peers::{Call, has_role};
use crate::reply::{Error, Query, Reply, elements, ok, text};

impl Control {
    pub(crate) async fn list_recordings(&self, query: &Query) -> Reply {
        let mut streams = BTreeMap::<String, Vec<Value>>::new();
        for (_, list) in self
            .ask_each(&self.recorders(), &Call::List("recordings".to_owned()))
            .await?
        {
            for mut item in elements(list) {
                streams
                    .entry(text(&item, "name").to_owned())
                    .or_default()
                    .extend(elements(item["segments"].take()));
            }
        }
        query.page(Vec::from_iter(streams), |(name, segments)| {
            describe(&name, segments)
        })
    }

    pub(crate) async fn recording(&self, name: &str) -> Reply {
        let segments: Vec<Value> = self
            .segments(name)
            .await?
            .into_iter()
            .flat_map(|(_, segments)| segments)
            .collect();
        if segments.is_empty() && self.configured()?.paths.find(name).is_none() {
            return Err(Error::bad(format!("path '{name}' is not configured")));
        }
        Ok(describe(name, segments))
    }

    pub(crate) async fn delete_segment(&self, query: &Query) -> Reply {
        let stream = path_name(query.get("path").unwrap_or_default()).map_err(Error::bad)?;
        let start = query
            .get("start")
            .and_then(rfc3339::parse)
            .ok_or_else(|| Error::bad("invalid 'start' parameter"))?;

        for (member, segments) in self.segments(stream.as_str()).await? {
            if let Some(segment) = segments
                .iter()
                .find(|segment| rfc3339::parse(text(segment, "start")) == Some(start))
            {
                return self
                    .ask(
                        &member,
                        &Call::DeleteSegment {
                            stream,
                            start: text(segment, "start").to_owned(),
                        },
                    )
                    .await
                    .map(|_| ok());
            }
        }
        Err(Error::bad("no segment starts at that time"))
    }

    async fn segments(&self, name: &str) -> Result<Vec<(MemberView, Vec<Value>)>, Error> {
        let call = Call::Get(format!(
            "/v3/recordings/get/{}",
            path_name(name).map_err(Error::bad)?
        ));
        let members = self.recorders();
        let answers = self.ask_each(&members, &call).await?;
        Ok(members
            .into_iter()
            .zip(answers)
            .map(|(member, (_, mut answer))| (member, elements(answer["segments"].take())))
            .collect())
    }

    /// Includes nodes that are down but keep recordings. The request then fails, because their
    /// files must not seem deleted.
    fn recorders(&self) -> Vec<MemberView> {
        let keeps_recordings = |member: &MemberView| {
            member
                .load
                .as_ref()
                .and_then(|load| load.recording.as_ref())
                .is_some_and(|report| report.kept.is_some())
        };
        let mut members = self.parts.host.now().fleet.members.clone();
        members.retain(|member| {
            has_role(member, Role::Ingestion)
                && (member.liveness == mtxfleet_wire::Liveness::Alive || keeps_recordings(member))
        });
        members
    }
}

fn describe(name: &str, mut segments: Vec<Value>) -> Value {
    segments.sort_by_cached_key(|segment| rfc3339::parse(text(segment, "start")));
    json!({ "name": name, "segments": segments })
}
