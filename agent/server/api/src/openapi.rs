//! Generates the OpenAPI 3.1 document from the declared routes and the JSON schemas of their
//! request and response types.

use axum::http::Method;
use mtxfleet_wire::{FleetEvent, StreamName};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema as _, Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

use super::api::{Operation, RequiredAuth};
use super::error::{ApiProblem, PROBLEM};

/// The path at which every agent serves the document.
pub(super) const ADDRESS: &str = "/v1/openapi.json";

/// The JSON pointer to the schemas within the document.
pub(super) const SCHEMAS: &str = "/components/schemas";

/// Matches the names that [`mtxfleet_node::inventory::path_name`] accepts: no segment is empty, `.`
/// or `..`. The pattern does not exclude MediaMTX's two catch-all path names.
pub(super) const PATH_NAME: &str = r"^([A-Za-z0-9_-][A-Za-z0-9._~-]*|\.[A-Za-z0-9_~-][A-Za-z0-9._~-]*|\.\.[A-Za-z0-9._~-]+)(/([A-Za-z0-9_~-][A-Za-z0-9._~-]*|\.[A-Za-z0-9_~-][A-Za-z0-9._~-]*|\.\.[A-Za-z0-9._~-]+))*$";

/// Returns the OpenAPI document of the agent's HTTP API.
pub fn document() -> Value {
    let settings = SchemaSettings::draft2020_12().with(|settings| {
        settings.meta_schema = None;
        settings.definitions_path = SCHEMAS.into();
    });

    // Responses contain every field, but requests may omit some. Request schemas therefore use a
    // separate generator and are fully inlined.
    let mut written = settings.clone().for_serialize().into_generator();
    let mut read = settings
        .for_deserialize()
        .with(|settings| settings.inline_subschemas = true)
        .into_generator();
    let mut request_schemas = Map::new();
    let mut paths = Map::new();
    for operation in &super::routes::api().operations {
        if let Some(body) = &operation.body {
            request_schemas.insert(body.name.clone(), (body.schema)(&mut read).to_value());
        }
        let path = paths
            .entry(operation.path.replace("{*", "{"))
            .or_insert_with(|| json!({}));
        path[operation.method.as_str().to_ascii_lowercase()] =
            describe_operation(operation, &mut written, &mut read);
    }

    // Add the event schema explicitly. No route references it, because events are sent as a stream.
    written.subschema_for::<FleetEvent>();
    let mut schemas = written.take_definitions(false);
    schemas.extend(request_schemas);

    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "mtxfleet agent",
            "summary": "An agent runs alongside every MediaMTX server, and every agent knows the whole \
                 fleet.",
            "version": env!("CARGO_PKG_VERSION"),
            "license": { "name": "Apache-2.0", "identifier": "Apache-2.0" },
        },
        "servers": [{ "url": "/", "description": "The agent that served this document." }],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": {
                "operator": { "type": "http", "scheme": "bearer", "description": "`http.token` from the agent's configuration." },
                "worker": { "type": "http", "scheme": "bearer", "description": "`http.worker_token` from the agent's configuration." },
                "agent": { "type": "http", "scheme": "bearer", "description": "The token that agents derive from `cluster.key`." },
                "reader": { "type": "http", "scheme": "basic", "description": "A user from `[access]` with the `recordings` permission." },
                "reader_token": { "type": "http", "scheme": "bearer", "description": "A JWT signed by a key from `access.jwks`." },
            },
        },
    });

    tidy(&mut document);
    document
}

fn describe_operation(
    operation: &Operation,
    written: &mut SchemaGenerator,
    read: &mut SchemaGenerator,
) -> Value {
    let mut responses = Map::new();
    for spec in &operation.responses {
        let schema = spec.schema.map_or_else(
            || json!({ "type": "string" }),
            |schema| schema(written).to_value(),
        );
        let response = responses.entry(spec.status.as_str()).or_insert_with(
            || json!({ "description": spec.status.canonical_reason().unwrap_or_default(), "content": {} }),
        );
        response["content"][spec.media_type] = json!({ "schema": schema });
    }

    for status in operation.errors() {
        let usual = written.subschema_for::<ApiProblem>().to_value();
        let schema = match &operation.error_fields {
            Some((refused, fields)) if *refused == status => {
                json!({ "allOf": [usual, fields(written).to_value()] })
            }
            _ => usual,
        };
        let reason = status.canonical_reason().unwrap_or_default();
        let response =
            json!({ "description": reason, "content": { PROBLEM: { "schema": schema } } });
        responses.insert(status.as_str().to_owned(), response);
    }

    let mut parameters = Vec::new();
    if operation.has_stream_param() {
        let mut schema = StreamName::json_schema(read).to_value();
        schema["pattern"] = PATH_NAME.into();
        parameters
            .push(json!({ "name": "stream", "in": "path", "required": true, "schema": schema }));
    }

    parameters.extend(
        operation
            .query
            .iter()
            .flat_map(|query| query_parameters(query(read))),
    );
    parameters.extend(operation.header.map(|(name, meaning)| {
        json!({ "name": name, "in": "header", "description": meaning, "schema": { "type": "string" } })
    }));

    let mut description = json!({
        "operationId": id(&operation.method, operation.path),
        "summary": operation.summary,
        "security": match operation.needs {
            None => json!([]),
            Some(RequiredAuth::Operator) => json!([{ "operator": [] }]),
            Some(RequiredAuth::Worker) => json!([{ "worker": [] }]),
            Some(RequiredAuth::Agent) => json!([{ "agent": [] }]),
            Some(RequiredAuth::Reader) => json!([{ "worker": [] }, { "reader": [] }, { "reader_token": [] }]),
        },
        "parameters": parameters,
        "responses": responses,
    });

    if !operation.details.is_empty() {
        description["description"] = operation.details.into();
    }
    if let Some(body) = &operation.body {
        let schema = json!({ "$ref": format!("#{SCHEMAS}/{}", body.name) });
        description["requestBody"] = json!({ "required": body.is_required, "content": { "application/json": { "schema": schema } } });
    }
    description
}

/// Derives an operation ID such as `get_recordings` or `post_worker_reports`.
fn id(method: &Method, path: &str) -> String {
    let named = path
        .trim_start_matches("/v1")
        .split('/')
        .filter(|part| !part.is_empty() && !part.starts_with('{'));
    let named = named.collect::<Vec<_>>().join("_").replace(['-', '.'], "_");
    format!(
        "{}_{}",
        method.as_str().to_ascii_lowercase(),
        if named.is_empty() { "page" } else { &named }
    )
}

/// Converts each field of an object schema into a query parameter. Optional parameters are omitted,
/// never null.
fn query_parameters(query: Schema) -> Vec<Value> {
    let mut query = query.to_value();
    let required = query["required"].take();
    let is_required = |name: &str| {
        required
            .as_array()
            .is_some_and(|all| all.iter().any(|one| one == name))
    };
    let Value::Object(fields) = query["properties"].take() else {
        return Vec::new();
    };

    let parameter = |(name, mut schema): (String, Value)| {
        let description = schema
            .as_object_mut()
            .and_then(|schema| schema.remove("description"));
        let mut parameter = json!({ "name": name, "in": "query", "required": is_required(&name), "schema": without_null(schema) });
        if let Some(description) = description {
            parameter["description"] = description;
        }
        parameter
    };
    fields.into_iter().map(parameter).collect()
}

fn without_null(mut schema: Value) -> Value {
    if let Some(either) = schema.get_mut("anyOf").and_then(Value::as_array_mut) {
        either.retain(|one| one["type"] != "null");
        if either.len() == 1 {
            return either.remove(0);
        }
    }

    let Some(map) = schema.as_object_mut() else {
        return schema;
    };
    if map.get("default").is_some_and(Value::is_null) {
        map.remove("default");
    }
    if let Some(Value::Array(values)) = map.get_mut("enum") {
        values.retain(|value| !value.is_null());
    }
    if let Some(Value::Array(types)) = map.get_mut("type") {
        types.retain(|kind| kind != "null");
        if types.len() == 1 {
            let only = types.remove(0);
            map.insert("type".to_owned(), only);
        }
    }

    schema
}

/// Adds each integer type's maximum to its schema, replaces unregistered formats, and removes Rust
/// syntax from descriptions.
fn tidy(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(tidy),
        Value::Object(map) => {
            if let Some(Value::String(text)) = map.get_mut("description") {
                let words = [
                    ("[`", "`"),
                    ("`]", "`"),
                    ("crate::", ""),
                    ("`None`", "`null`"),
                ];
                *text = words
                    .iter()
                    .fold(std::mem::take(text), |text, (rust, json)| {
                        text.replace(rust, json)
                    });
            }

            if map.get("format").is_some_and(|format| format == "ip") {
                map.remove("format");
                let either = ["ipv4", "ipv6"].map(|it| json!({ "type": "string", "format": it }));
                map.insert("anyOf".to_owned(), json!(either));
            }

            let maximum = match map.get("format").and_then(Value::as_str) {
                Some("uint32") => Some(u64::from(u32::MAX)),
                Some("uint64" | "uint") => Some(u64::MAX),
                _ => None,
            };
            if let Some(maximum) = maximum {
                map.entry("maximum").or_insert_with(|| maximum.into());
                // `uint` is not a registered OpenAPI format.
                map.insert(
                    "format".to_owned(),
                    if maximum > u64::from(u32::MAX) {
                        "uint64"
                    } else {
                        "uint32"
                    }
                    .into(),
                );
            }

            map.values_mut().for_each(tidy);
        }
        _ => {}
    }
}
