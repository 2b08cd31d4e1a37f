//! Checks the OpenAPI document against the router. Random requests are generated from the document,
//! and every response must match it.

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
        let Some(name) = schema["$ref"].as_str() else {
            return schema;
        };
        self.0
            .pointer(name.trim_start_matches('#'))
            .unwrap_or_else(|| panic!("{name} does not exist"))
    }

    /// Validates `value` against the subset of JSON Schema 2020-12 that the document uses.
    fn check(&self, value: &Value, schema: &Value) -> Result<(), String> {
        let Some(keywords) = schema.as_object() else {
            return if schema == &Value::Bool(true) {
                Ok(())
            } else {
                Err(format!("{value} is not allowed"))
            };
        };

        let object = value.as_object();
        let fields = |name: &str| {
            keywords
                .get(name)
                .and_then(Value::as_object)
                .into_iter()
                .flatten()
        };
        for (keyword, spec) in keywords {
            let all = || spec.as_array().into_iter().flatten();
            let fitting = || all().filter(|one| self.check(value, one).is_ok()).count();
            let length = value.as_str().map(|text| text.chars().count() as u64);
            let fits = match keyword.as_str() {
                "$ref" => self.check(value, self.resolved(schema)).map(|()| true)?,
                "type" => has_type(value, spec) || all().any(|kind| has_type(value, kind)),
                "enum" => all().any(|one| one == value),
                "const" => value == spec,
                "oneOf" => fitting() == 1,
                "anyOf" => fitting() > 0,
                "allOf" => all()
                    .try_for_each(|one| self.check(value, one))
                    .map(|()| true)?,
                "required" => object.is_none_or(|map| {
                    all().all(|name| map.contains_key(name.as_str().expect("text")))
                }),
                "properties" => {
                    for (name, schema) in fields("properties") {
                        if let Some(value) = value.get(name) {
                            self.check(value, schema)
                                .map_err(|why| format!("{name}: {why}"))?;
                        }
                    }
                    true
                }
                "patternProperties" => {
                    for (pattern, schema) in fields("patternProperties") {
                        let named = object
                            .into_iter()
                            .flatten()
                            .filter(|(name, _)| matches_pattern(name, pattern));
                        for (name, value) in named {
                            self.check(value, schema)
                                .map_err(|why| format!("{name}: {why}"))?;
                        }
                    }
                    true
                }
                "additionalProperties" => {
                    let is_named = |name: &String| {
                        fields("properties").any(|(known, _)| known == name)
                            || fields("patternProperties")
                                .any(|(pattern, _)| matches_pattern(name, pattern))
                    };
                    let mut others = object
                        .into_iter()
                        .flatten()
                        .filter(|(name, _)| !is_named(name));
                    others.try_for_each(|(_, value)| self.check(value, spec))?;
                    true
                }
                "items" => {
                    value
                        .as_array()
                        .into_iter()
                        .flatten()
                        .try_for_each(|item| self.check(item, spec))?;
                    true
                }
                "uniqueItems" => {
                    let items: Vec<String> = value
                        .as_array()
                        .into_iter()
                        .flatten()
                        .map(Value::to_string)
                        .collect();
                    items.iter().collect::<BTreeSet<_>>().len() == items.len()
                }
                "minimum" => value
                    .as_f64()
                    .is_none_or(|number| number >= spec.as_f64().expect("a number")),
                "maximum" => value
                    .as_f64()
                    .is_none_or(|number| number <= spec.as_f64().expect("a number")),
                "exclusiveMinimum" => value
                    .as_f64()
                    .is_none_or(|number| number > spec.as_f64().expect("a number")),
                "minLength" => length.is_none_or(|length| Some(length) >= spec.as_u64()),
                "maxLength" => length.is_none_or(|length| Some(length) <= spec.as_u64()),
                "pattern" => value
                    .as_str()
                    .is_none_or(|text| matches_pattern(text, spec.as_str().expect("text"))),
                "description" | "title" | "default" | "format" => true,
                other => panic!("unsupported schema keyword {other:?}"),
            };

            if !fits {
                return Err(format!("{value} violates {keyword} {spec}"));
            }
        }

        Ok(())
    }

    /// Generates a random value that approximately matches the schema.
    fn generate(&self, schema: &Value, rng: &mut Random) -> Value {
        let schema = self.resolved(schema);
        for either in ["oneOf", "anyOf", "enum"] {
            if let Some(all) = schema[either].as_array() {
                let one = one_of(all, rng);
                return if either == "enum" {
                    one.clone()
                } else {
                    self.generate(one, rng)
                };
            }
        }

        if let Some(only) = schema.get("const") {
            return only.clone();
        }
        let kind = match &schema["type"] {
            Value::Array(kinds) => one_of(kinds, rng),
            kind => kind,
        };
        match kind.as_str().unwrap_or_default() {
            "boolean" => rng.one_in(2).into(),
            "integer" => rng.below(1000).into(),
            "number" => (rng.below(1000) as f64 / 8.0).into(),
            "null" => Value::Null,
            "string" if schema["format"] == "date-time" => "2026-01-31T12:00:00.5Z".into(),
            "string" if schema["format"] == "ipv4" => format!("192.0.2.{}", rng.below(256)).into(),
            "string" if schema["format"] == "ipv6" => {
                format!("2001:db8::{}", rng.below(256)).into()
            }
            "string" => format!("w{}", rng.below(1000)).into(),
            "array" => (0..rng.below(3))
                .map(|_| self.generate(&schema["items"], rng))
                .collect(),
            "object" => {
                let is_required = |name: &String| {
                    schema["required"]
                        .as_array()
                        .is_some_and(|all| all.contains(&json!(name)))
                };
                let mut drawn = serde_json::Map::new();
                for (name, schema) in schema["properties"].as_object().into_iter().flatten() {
                    if is_required(name) || rng.one_in(2) {
                        drawn.insert(name.clone(), self.generate(schema, rng));
                    }
                }
                Value::Object(drawn)
            }
            other => panic!("cannot generate a value of type {other:?}: {schema}"),
        }
    }

    /// Randomly replaces, removes or adds a part of `value`.
    fn mutate(value: &mut Value, rng: &mut Random) {
        let odd = [
            json!(null),
            json!(-1),
            json!([]),
            json!("?"),
            json!({ "x": 1 }),
            json!(true),
        ];
        let fields = value.as_object().map_or(0, serde_json::Map::len);
        match (value, rng.below(fields as u64 + 2) as usize) {
            (Value::Object(map), at) if at < fields => {
                let name = map.keys().nth(at).expect("present").clone();
                match rng.one_in(2) {
                    true => drop(map.remove(&name)),
                    false => drop(map.insert(name, one_of(&odd, rng).clone())),
                }
            }
            (Value::Object(map), at) if at == fields => {
                drop(map.insert("unknown".to_owned(), json!(1)))
            }
            (value, _) => *value = one_of(&odd, rng).clone(),
        }
    }
}

fn has_type(value: &Value, kind: &Value) -> bool {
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

fn matches_pattern(text: &str, pattern: &str) -> bool {
    regex_lite::Regex::new(pattern)
        .expect("a pattern")
        .is_match(text)
}

fn one_of<'a>(values: &'a [Value], rng: &mut Random) -> &'a Value {
    &values[rng.below(values.len() as u64) as usize]
}

/// A mock event loop that replies to every command and refuses every other one.
async fn mock_event_loop(mut commands: mpsc::Receiver<HttpRequest>) {
    let mut refuses = false;
    while let Some(order) = commands.recv().await {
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
                let refusal = DrainRefusal::BelowMinimum {
                    role: Role::Distribution,
                    serving: 1,
                    minimum: 2,
                };
                drop(answer.send(if refuses {
                    Err(refusal)
                } else {
                    Ok(drain_view())
                }));
            }
            HttpRequest::Control { order, answer, .. } => {
                drop(answer.send(control(order.role, None)))
            }
            HttpRequest::Renew { order, answer } => {
                let by = node();
                let at = UnixMillis(9);
                let why = String::new();
                let old_images = None;
                let renewal = mtxfleet_wire::Renewal {
                    force: false,
                    version: 1,
                    since: 1,
                    stopped: false,
                    old_images,
                    by,
                    why,
                    at,
                };

                drop(answer.send(control(order.role, Some(renewal))));
            }
            HttpRequest::Protect { answer, .. } => drop(answer.send(full_snapshot().node)),
            HttpRequest::Forget { answer, .. } => {
                drop(answer.send(mtxfleet_wire::Forgotten {
                    node: node(),
                    was_known: refuses,
                    address: Some("10.0.0.7".to_owned()),
                    primary_address: Some([10, 0, 0, 6].into()),
                }));
            }
            HttpRequest::WorkerReport(_) => {}
        }
    }
}

async fn mock_config_loader(mut commands: mpsc::Receiver<ReloadRequest>) {
    let mut refuses = false;
    while let Some(order) = commands.recv().await {
        refuses = !refuses;
        let view = ReloadView {
            node: node(),
            applied: vec!["drain.notice".to_owned()],
            needs_restart: Vec::new(),
            triggers_restart: Vec::new(),
        };
        drop(order.send(if refuses {
            Err("agent.toml:7: wrong".to_owned())
        } else {
            Ok(view)
        }));
    }
}

/// A generated request, and whether it is valid according to the document.
struct GeneratedRequest {
    request: Request<Body>,
    body: String,
    is_authorized: bool,
    is_valid: bool,
}

fn generate_request(
    document: &Document,
    path: &str,
    method: &str,
    spec: &Value,
    rng: &mut Random,
) -> GeneratedRequest {
    let mut is_valid = true;
    let address = path.replace("{stream}", rng.one_of(&["cam1", "site%2Fcam1"]));
    let mut query = Vec::new();
    for parameter in spec["parameters"]
        .as_array()
        .expect("a list")
        .iter()
        .filter(|one| one["in"] == "query")
    {
        if parameter["required"] != true && rng.one_in(2) {
            continue;
        }
        let mut value = document.generate(&parameter["schema"], rng);
        if rng.below(8) == 0 && parameter["schema"]["type"] != "string" {
            value = "odd".into();
            is_valid = false;
        }

        let text = value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned);
        query.push(format!(
            "{}={text}",
            parameter["name"].as_str().expect("a name")
        ));
    }

    let target = if query.is_empty() {
        address
    } else {
        format!("{address}?{}", query.join("&"))
    };
    let mut request = Request::builder()
        .method(method.to_ascii_uppercase().as_str())
        .uri(target);
    let needs_login = !spec["security"].as_array().expect("a list").is_empty();
    let is_authorized = !needs_login || rng.below(4) != 0;
    if needs_login && is_authorized {
        let is_of_agents = spec["security"][0].get("agent").is_some();
        request = request.header(
            header::AUTHORIZATION,
            if is_of_agents {
                "Bearer agent"
            } else {
                "Bearer secret"
            },
        );
    }

    let mut body = String::new();
    if let Some(wanted) = spec.get("requestBody") {
        let schema = &wanted["content"]["application/json"]["schema"];
        let mut value = document.generate(schema, rng);
        if rng.one_in(2) {
            Document::mutate(&mut value, rng);
        }
        is_valid &= document.check(&value, schema).is_ok();
        body = value.to_string();
    }

    GeneratedRequest {
        request: request.body(Body::from(body.clone())).expect("a request"),
        body,
        is_authorized,
        is_valid,
    }
}

/// Sends one random request to every operation.
async fn try_all(document: &Document, seed: u64) -> Result<(), TestCaseError> {
    let drain = seed.is_multiple_of(2).then(drain_view);
    let (_snapshot, shown) = watch::channel(Arc::new(Snapshot {
        drain,
        ..full_snapshot()
    }));
    let (commands, requests) = mpsc::channel(8);
    let (reloads, reload_orders) = mpsc::channel(8);
    let answering = [
        tokio::spawn(mock_event_loop(requests)),
        tokio::spawn(mock_config_loader(reload_orders)),
    ];
    let router = TowerToHyperService::new(routes::router(routes::App {
        reloads,
        ..app(shown, commands)
    }));
    let mut rng = Random::new(seed);

    for (path, methods) in document.0["paths"].as_object().expect("addresses") {
        for (method, spec) in methods.as_object().expect("methods") {
            let GeneratedRequest {
                request,
                body,
                is_authorized,
                is_valid,
            } = generate_request(document, path, method, spec, &mut rng);
            let address = request.uri().path().to_owned();
            let asked = format!("{method} {} with {body:?}", request.uri());
            let response = router.call(request).await.expect("a response");
            let status = response.status().as_u16();
            let described = &spec["responses"][response.status().as_str()];
            prop_assert!(described.is_object(), "{asked}: {status} is not described");
            prop_assert_eq!(status == 401, !is_authorized, "{}: {}", asked, status);

            // The playback parameters depend on each other in ways that OpenAPI cannot express.
            if is_authorized && !path.starts_with("/v1/playback") {
                prop_assert_eq!(status == 400, !is_valid, "{}: {}", asked, status);
            }

            let kind = response.headers()[header::CONTENT_TYPE]
                .to_str()
                .expect("text")
                .to_owned();
            let content = &described["content"];
            let content = content
                .get(&kind)
                .unwrap_or(&content[kind.split(';').next().unwrap_or_default()]);
            prop_assert!(
                content.is_object(),
                "{asked}: {status} as {kind} is not described"
            );

            if !kind.ends_with("json") {
                continue;
            }
            let body = axum::body::to_bytes(response.into_body(), usize::MAX)
                .await
                .expect("a body");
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
fn every_route_responds_as_documented() {
    install_crypto();
    let document = Document(crate::document());
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    proptest!(|(seed: u64)| runtime.block_on(try_all(&document, seed))?);
}

#[test]
fn documented_stream_name_pattern_matches_validation() {
    proptest!(|(name in "[a.~/]{1,8}")| {
        let fits = matches_pattern(&name, crate::openapi::PATH_NAME);
        prop_assert_eq!(fits, mtxfleet_node::inventory::path_name(&name).is_ok(), "{}", name);
    });
}

/// Lists the routes that need no credentials explicitly. The router and the OpenAPI document come
/// from the same declaration, so comparing the two cannot detect a route whose `needs` (required
/// credentials) was forgotten.
#[test]
fn only_listed_read_routes_are_public() {
    let shown = "availability availability/record balancers decisions drain events fleet health node \
         openapi.json orchestrators revocations/check streams worker-records workers";
    for open in routes::api()
        .operations
        .iter()
        .filter(|operation| operation.needs.is_none())
    {
        assert_eq!(open.method, "GET", "{}", open.path);
        let is_listed = open
            .path
            .strip_prefix("/v1/")
            .is_none_or(|path| shown.split(' ').any(|of| of == path));
        assert!(is_listed, "{} requires no credentials", open.path);
    }
}

#[test]
fn document_describes_every_route() {
    let Routes { operations, .. } = routes::api();
    assert!(operations.len() > 25, "{}", operations.len());
    let document = Document(crate::document());
    let mut ids = BTreeSet::new();
    for operation in operations {
        let path = operation.path.replace("{*", "{");
        let spec = &document.0["paths"][&path][operation.method.as_str().to_ascii_lowercase()];
        assert!(
            spec["summary"]
                .as_str()
                .is_some_and(|text| text.ends_with('.')),
            "{path}: {spec}"
        );
        assert!(
            ids.insert(spec["operationId"].as_str().expect("an id").to_owned()),
            "{path}: {spec}"
        );
    }

    // Every `$ref` must resolve.
    let mut waiting = vec![&document.0];
    while let Some(value) = waiting.pop() {
        document.resolved(value);
        waiting.extend(
            value
                .as_object()
                .into_iter()
                .flatten()
                .map(|(_, value)| value),
        );
        waiting.extend(value.as_array().into_iter().flatten());
    }
}

/// Every route declared through `Routes` is documented, so a route could be undocumented only if it
/// bypassed that builder.
#[test]
fn routes_are_added_only_through_the_builder() {
    let source_dir = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for entry in std::fs::read_dir(source_dir).expect("present") {
        let path = entry.expect("readable").path();
        let is_source =
            path.extension().is_some_and(|kind| kind == "rs") && !path.ends_with("tests.rs");
        let text = if is_source {
            std::fs::read_to_string(&path).expect("text")
        } else {
            String::new()
        };
        // The camera pages are not part of the API.
        assert_eq!(
            text.contains(".route("),
            path.ends_with("api.rs") || path.ends_with("camera_pages.rs"),
            "{}",
            path.display()
        );
    }
}

#[tokio::test]
async fn router_errors_use_the_problem_format() {
    let api = api().await;
    for (method, path, wanted) in [
        (reqwest::Method::GET, "/v2/node", 404),
        (reqwest::Method::PUT, "/v1/drain", 405),
        (reqwest::Method::GET, "/v1/recordings/%FF", 400),
    ] {
        let response = api
            .client
            .request(method, api.url(path))
            .send()
            .await
            .expect("a response");
        assert_eq!(response.status().as_u16(), wanted, "{path}");
        assert_eq!(
            response.headers()["content-type"],
            "application/problem+json"
        );
        assert_eq!(response.headers().contains_key("allow"), wanted == 405);

        let body: Value = response.json().await.expect("JSON");
        let spec = (&body["type"], &body["status"], &body["instance"]);
        assert_eq!(
            spec,
            (&json!("about:blank"), &json!(wanted), &json!(path)),
            "{body}"
        );
        assert!(
            body["error"].as_str().is_some_and(|text| !text.is_empty()),
            "{body}"
        );
    }
}
