//! Checks the OpenAPI document against the router. Random requests are generated from the document, and every response
//! must match it.

use std::collections::BTreeSet;

use axum::body::Body;
use axum::http::{Request, header};
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use mtxfleet_leader::random::Random;
use mtxfleet_wire::ReloadView;
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::api::Routes;

struct Document(Value);

impl Document {
    fn resolved<'a>(&'a self, schema: &'a Value) -> &'a Value {
        let Some(name) = schema["$ref"].as_str() else { return schema };
        self.0.pointer(name.trim_start_matches('#')).unwrap_or_else(|| panic!("{name} does not exist"))
    }

    /// Validates `value` against the subset of JSON Schema 2020-12 that the document uses.
    fn check(&self, value: &Value, schema: &Value) -> Result<(), String> {
        let Some(keywords) = schema.as_object() else {
            return if schema == &Value::Bool(true) { Ok(()) } else { Err(format!("{value} is not allowed")) };
        };
        let object = value.as_object();
        let fields = |name: &str| keywords.get(name).and_then(Value::as_object).into_iter().flatten();
        for (keyword, said) in keywords {
            let all = || said.as_array().into_iter().flatten();
            let fitting = || all().filter(|one| self.check(value, one).is_ok()).count();
            let length = value.as_str().map(|text| text.chars().count() as u64);
            let fits = match keyword.as_str() {
                "$ref" => self.check(value, self.resolved(schema)).map(|()| true)?,
                "type" => is_of(value, said) || all().any(|kind| is_of(value, kind)),
                "enum" => all().any(|one| one == value),
                "const" => value == said,
                "oneOf" => fitting() == 1,
                "anyOf" => fitting() > 0,
                "allOf" => all().try_for_each(|one| self.check(value, one)).map(|()| true)?,
                "required" => object.is_none_or(|map| all().all(|name| map.contains_key(name.as_str().expect("text")))),
                "properties" => {
                    for (name, schema) in fields("properties") {
                        if let Some(value) = value.get(name) {
                            self.check(value, schema).map_err(|why| format!("{name}: {why}"))?;
                        }
                    }
                    true
                }
                "patternProperties" => {
                    for (pattern, schema) in fields("patternProperties") {
                        let named = object.into_iter().flatten().filter(|(name, _)| is_like(name, pattern));
                        for (name, value) in named {
                            self.check(value, schema).map_err(|why| format!("{name}: {why}"))?;
                        }
                    }
                    true
                }
                "additionalProperties" => {
                    let is_named = |name: &String| {
                        fields("properties").any(|(known, _)| known == name)
                            || fields("patternProperties").any(|(pattern, _)| is_like(name, pattern))
                    };
                    let mut others = object.into_iter().flatten().filter(|(name, _)| !is_named(name));
                    others.try_for_each(|(_, value)| self.check(value, said))?;
                    true
                }
                "items" => {
                    value.as_array().into_iter().flatten().try_for_each(|item| self.check(item, said))?;
                    true
                }
                "uniqueItems" => {
                    let items: Vec<String> = value.as_array().into_iter().flatten().map(Value::to_string).collect();
                    items.iter().collect::<BTreeSet<_>>().len() == items.len()
                }
                "minimum" => value.as_f64().is_none_or(|number| number >= said.as_f64().expect("a number")),
                "maximum" => value.as_f64().is_none_or(|number| number <= said.as_f64().expect("a number")),
                "exclusiveMinimum" => value.as_f64().is_none_or(|number| number > said.as_f64().expect("a number")),
                "minLength" => length.is_none_or(|length| Some(length) >= said.as_u64()),
                "maxLength" => length.is_none_or(|length| Some(length) <= said.as_u64()),
                "pattern" => value.as_str().is_none_or(|text| is_like(text, said.as_str().expect("text"))),
                "description" | "title" | "default" | "format" => true,
                other => panic!("unsupported schema keyword {other:?}"),
            };
            if !fits {
                return Err(format!("{value} violates {keyword} {said}"));
            }
        }
        Ok(())
    }

    /// Generates a random value that approximately matches the schema.
    fn draw(&self, schema: &Value, dice: &mut Random) -> Value {
        let schema = self.resolved(schema);
        for either in ["oneOf", "anyOf", "enum"] {
            if let Some(all) = schema[either].as_array() {
                let one = one_of(all, dice);
                return if either == "enum" { one.clone() } else { self.draw(one, dice) };
            }
        }
        if let Some(only) = schema.get("const") {
            return only.clone();
        }
        let kind = match &schema["type"] {
            Value::Array(kinds) => one_of(kinds, dice),
            kind => kind,
        };
        match kind.as_str().unwrap_or_default() {
            "boolean" => dice.one_in(2).into(),
            "integer" => dice.below(1000).into(),
            "number" => (dice.below(1000) as f64 / 8.0).into(),
            "null" => Value::Null,
            "string" if schema["format"] == "date-time" => "2026-01-31T12:00:00.5Z".into(),
            "string" => format!("w{}", dice.below(1000)).into(),
            "array" => (0..dice.below(3)).map(|_| self.draw(&schema["items"], dice)).collect(),
            "object" => {
                let is_required =
                    |name: &String| schema["required"].as_array().is_some_and(|all| all.contains(&json!(name)));
                let mut drawn = serde_json::Map::new();
                for (name, schema) in schema["properties"].as_object().into_iter().flatten() {
                    if is_required(name) || dice.one_in(2) {
                        drawn.insert(name.clone(), self.draw(schema, dice));
                    }
                }
                Value::Object(drawn)
            }
            other => panic!("cannot generate a value of type {other:?}: {schema}"),
        }
    }

    /// Randomly replaces, removes or adds a part of `value`.
    fn damage(value: &mut Value, dice: &mut Random) {
        let odd = [json!(null), json!(-1), json!([]), json!("?"), json!({ "x": 1 }), json!(true)];
        let fields = value.as_object().map_or(0, serde_json::Map::len);
        match (value, dice.below(fields as u64 + 2) as usize) {
            (Value::Object(map), at) if at < fields => {
                let name = map.keys().nth(at).expect("present").clone();
                match dice.one_in(2) {
                    true => drop(map.remove(&name)),
                    false => drop(map.insert(name, one_of(&odd, dice).clone())),
                }
            }
            (Value::Object(map), at) if at == fields => drop(map.insert("unknown".to_owned(), json!(1))),
            (value, _) => *value = one_of(&odd, dice).clone(),
        }
    }
}

fn is_of(value: &Value, kind: &Value) -> bool {
    match kind.as_str().unwrap_or_default() {
        "null" => value.is_null(),
        "boolean" => value.is_boolean(),
        "integer" => value.is_i64() || value.is_u64(),
        "number" => value.is_number(),
        "string" => value.is_string(),
        "array" => value.is_array(),
        "object" => value.is_object(),
        _ => false,
    }
}

fn is_like(text: &str, pattern: &str) -> bool {
    regex_lite::Regex::new(pattern).expect("a pattern").is_match(text)
}

fn one_of<'a>(values: &'a [Value], dice: &mut Random) -> &'a Value {
    &values[dice.below(values.len() as u64) as usize]
}

/// A mock event loop that replies to every command and refuses every other one.
async fn node_that_answers(mut orders: mpsc::Receiver<HttpRequest>) {
    let mut refuses = false;
    while let Some(order) = orders.recv().await {
        refuses = !refuses;
        let control = |role, renewal| mtxfleet_wire::Control {
            role,
            paused: true,
            version: 3,
            by: node(),
            why: String::new(),
            at: UnixMillis(9),
            renewal,
        };
        match order {
            HttpRequest::Drain { answer, .. } | HttpRequest::Undrain { answer } => {
                let refusal = DrainRefusal::BelowMinimum { role: Role::Distribution, serving: 1, minimum: 2 };
                drop(answer.send(if refuses { Err(refusal) } else { Ok(drain_view()) }));
            }
            HttpRequest::Control { order, answer, .. } => drop(answer.send(control(order.role, None))),
            HttpRequest::Renew { order, answer } => {
                let (by, at, why, old_images) = (node(), UnixMillis(9), String::new(), None);
                let renewal = mtxfleet_wire::Renewal { version: 1, since: 1, stopped: false, old_images, by, why, at };
                drop(answer.send(control(order.role, Some(renewal))));
            }
            HttpRequest::Protect { answer, .. } => drop(answer.send(full_snapshot().node)),
            HttpRequest::Forget { answer, .. } => {
                drop(answer.send(mtxfleet_wire::Forgotten { node: node(), was_known: refuses }));
            }
            HttpRequest::WorkerReport(_) => {}
        }
    }
}

async fn reader_that_answers(mut orders: mpsc::Receiver<ReloadOrder>) {
    let mut refuses = false;
    while let Some(order) = orders.recv().await {
        refuses = !refuses;
        let view = ReloadView {
            node: node(),
            taken: vec!["drain.notice".to_owned()],
            needs_restart: Vec::new(),
            starts_anew: Vec::new(),
        };
        drop(order.send(if refuses { Err("agent.toml:7: wrong".to_owned()) } else { Ok(view) }));
    }
}

/// A generated request, and whether it is valid according to the document.
struct Asked {
    request: Request<Body>,
    body: String,
    shows_login: bool,
    is_good: bool,
}

fn ask(document: &Document, path: &str, method: &str, said: &Value, dice: &mut Random) -> Asked {
    let mut is_good = true;
    let address = path.replace("{stream}", dice.one_of(&["cam1", "site%2Fcam1"]));
    let mut query = Vec::new();
    for parameter in said["parameters"].as_array().expect("a list").iter().filter(|one| one["in"] == "query") {
        if parameter["required"] != true && dice.one_in(2) {
            continue;
        }
        let mut value = document.draw(&parameter["schema"], dice);
        if dice.below(8) == 0 && parameter["schema"]["type"] != "string" {
            (value, is_good) = ("odd".into(), false);
        }
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        query.push(format!("{}={text}", parameter["name"].as_str().expect("a name")));
    }
    let target = if query.is_empty() { address } else { format!("{address}?{}", query.join("&")) };
    let mut request = Request::builder().method(method.to_ascii_uppercase().as_str()).uri(target);
    let needs_login = !said["security"].as_array().expect("a list").is_empty();
    let shows_login = !needs_login || dice.below(4) != 0;
    if needs_login && shows_login {
        let is_of_agents = said["security"][0].get("agent").is_some();
        request = request.header(header::AUTHORIZATION, if is_of_agents { "Bearer agent" } else { "Bearer secret" });
    }
    let mut body = String::new();
    if let Some(wanted) = said.get("requestBody") {
        let schema = &wanted["content"]["application/json"]["schema"];
        let mut value = document.draw(schema, dice);
        if dice.one_in(2) {
            Document::damage(&mut value, dice);
        }
        is_good &= document.check(&value, schema).is_ok();
        body = value.to_string();
    }
    Asked { request: request.body(Body::from(body.clone())).expect("a request"), body, shows_login, is_good }
}

/// Sends one random request to every operation.
async fn try_all(document: &Document, seed: u64) -> Result<(), TestCaseError> {
    let drain = seed.is_multiple_of(2).then(drain_view);
    let (_snapshot, shown) = watch::channel(Arc::new(Snapshot { drain, ..full_snapshot() }));
    let (orders, requests) = mpsc::channel(8);
    let (reloads, reload_orders) = mpsc::channel(8);
    let answering = [tokio::spawn(node_that_answers(requests)), tokio::spawn(reader_that_answers(reload_orders))];
    let router = TowerToHyperService::new(routes::router(routes::App { reloads, ..app(shown, orders) }));
    let mut dice = Random::new(seed);
    for (path, methods) in document.0["paths"].as_object().expect("addresses") {
        for (method, said) in methods.as_object().expect("methods") {
            let Asked { request, body, shows_login, is_good } = ask(document, path, method, said, &mut dice);
            let address = request.uri().path().to_owned();
            let asked = format!("{method} {} with {body:?}", request.uri());
            let response = router.call(request).await.expect("a response");
            let status = response.status().as_u16();
            let described = &said["responses"][response.status().as_str()];
            prop_assert!(described.is_object(), "{asked}: {status} is not described");
            prop_assert_eq!(status == 401, !shows_login, "{}: {}", asked, status);
            // The playback parameters depend on each other in ways that OpenAPI cannot express.
            if shows_login && !path.starts_with("/v1/playback") {
                prop_assert_eq!(status == 400, !is_good, "{}: {}", asked, status);
            }
            let kind = response.headers()[header::CONTENT_TYPE].to_str().expect("text").to_owned();
            let content = &described["content"];
            let content = content.get(&kind).unwrap_or(&content[kind.split(';').next().unwrap_or_default()]);
            prop_assert!(content.is_object(), "{asked}: {status} as {kind} is not described");
            if !kind.ends_with("json") {
                continue;
            }
            let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.expect("a body");
            let body: Value = serde_json::from_slice(&body).expect("JSON");
            let fits = document.check(&body, &content["schema"]);
            prop_assert!(fits.is_ok(), "{asked}: {status}: {fits:?}");
            if status >= 400 {
                prop_assert_eq!(kind, "application/problem+json");
                prop_assert_eq!(&body["status"], status);
                prop_assert_eq!(&body["detail"], &body["error"]);
                prop_assert_eq!(&body["instance"], &address);
            }
        }
    }
    answering.iter().for_each(tokio::task::JoinHandle::abort);
    Ok(())
}

#[test]
fn every_address_answers_as_the_document_says() {
    install_crypto();
    let document = Document(crate::document());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    proptest!(|(seed: u64)| runtime.block_on(try_all(&document, seed))?);
}

#[test]
fn streams_are_named_in_addresses_as_the_document_says() {
    proptest!(|(name in "[a.~/]{1,8}")| {
        let fits = is_like(&name, crate::openapi::PATH_NAME);
        prop_assert_eq!(fits, mtxfleet_node::inventory::path_name(&name).is_ok(), "{}", name);
    });
}

/// The router and the document come from the same declaration, so comparing them cannot detect a forgotten `needs`.
/// This test lists the public routes explicitly.
#[test]
fn without_a_login_nothing_is_changed_and_only_these_are_shown() {
    let shown = "availability availability/record decisions drain events fleet health node openapi.json orchestrators \
        streams worker-records workers";
    for open in routes::api().operations.iter().filter(|operation| operation.needs.is_none()) {
        assert_eq!(open.method, "GET", "{}", open.path);
        let is_listed = open.path.strip_prefix("/v1/").is_none_or(|path| shown.split(' ').any(|of| of == path));
        assert!(is_listed, "{} requires no credentials", open.path);
    }
}

#[test]
fn the_document_has_every_address() {
    let Routes { operations, .. } = routes::api();
    assert!(operations.len() > 25, "{}", operations.len());
    let document = Document(crate::document());
    let mut ids = BTreeSet::new();
    for operation in operations {
        let path = operation.path.replace("{*", "{");
        let said = &document.0["paths"][&path][operation.method.as_str().to_ascii_lowercase()];
        assert!(said["summary"].as_str().is_some_and(|text| text.ends_with('.')), "{path}: {said}");
        assert!(ids.insert(said["operationId"].as_str().expect("an id").to_owned()), "{path}: {said}");
    }
    // Every `$ref` must resolve.
    let mut waiting = vec![&document.0];
    while let Some(value) = waiting.pop() {
        document.resolved(value);
        waiting.extend(value.as_object().into_iter().flatten().map(|(_, value)| value));
        waiting.extend(value.as_array().into_iter().flatten());
    }
}

/// Every route declared through `Routes` is documented, so a route could be undocumented only if it bypassed that
/// builder.
#[test]
fn addresses_are_declared_in_one_way_only() {
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for entry in std::fs::read_dir(folder).expect("present") {
        let path = entry.expect("readable").path();
        let is_source = path.extension().is_some_and(|kind| kind == "rs") && !path.ends_with("tests.rs");
        let text = if is_source { std::fs::read_to_string(&path).expect("text") } else { String::new() };
        assert_eq!(text.contains(".route("), path.ends_with("api.rs"), "{}", path.display());
    }
}

#[tokio::test]
async fn what_no_handler_sees_is_a_problem_too() {
    let api = api().await;
    for (method, path, wanted) in [
        (reqwest::Method::GET, "/v2/node", 404),
        (reqwest::Method::PUT, "/v1/drain", 405),
        (reqwest::Method::GET, "/v1/recordings/%FF", 400),
    ] {
        let response = api.client.request(method, api.url(path)).send().await.expect("a response");
        assert_eq!(response.status().as_u16(), wanted, "{path}");
        assert_eq!(response.headers()["content-type"], "application/problem+json");
        assert_eq!(response.headers().contains_key("allow"), wanted == 405);
        let body: Value = response.json().await.expect("JSON");
        let said = (&body["type"], &body["status"], &body["instance"]);
        assert_eq!(said, (&json!("about:blank"), &json!(wanted), &json!(path)), "{body}");
        assert!(body["error"].as_str().is_some_and(|text| !text.is_empty()), "{body}");
    }
}
