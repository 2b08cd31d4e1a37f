//! A builder that declares each route together with its documentation. The router and the OpenAPI
//! document are both generated from this one list, so the credentials that a route documents are
//! the ones that the router enforces.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::{FromRequestParts as _, Path, Request, State};
use axum::handler::Handler;
use axum::http::{Method, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::routing::MethodRouter;
use axum::{Router, routing};
use mtxfleet_node::inventory::path_name;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::Serialize;

use super::Snapshot;
use super::auth::Auth;
use super::error::ApiError;
use super::routes::{App, AppState};
use super::serve::Remote;

/// All operations of the API.
#[derive(Default)]
pub(super) struct Routes {
    pub operations: Vec<Operation>,
}

/// One HTTP method on one path, with its handler and documentation.
#[derive(Default)]
pub(super) struct Operation {
    pub method: Method,
    /// The path in axum's syntax.
    pub path: &'static str,
    handler: MethodRouter<Arc<App>>,
    pub summary: &'static str,
    /// The description that follows the summary. May be empty.
    pub details: &'static str,
    pub needs: Option<RequiredAuth>,
    /// The schema of an object whose fields are the query parameters.
    pub query: Option<SchemaOf>,
    /// The name and description of a request header.
    pub header: Option<(&'static str, &'static str)>,
    pub body: Option<Body>,
    pub responses: Vec<ResponseSpec>,
    /// Error statuses that are declared explicitly for this operation. The `errors` method adds
    /// those that it can infer.
    fails: Vec<StatusCode>,
    /// An error status whose body has extra fields, and the schema of those fields.
    pub error_fields: Option<(StatusCode, SchemaOf)>,
}

/// The credentials that an operation requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequiredAuth {
    Operator,
    Worker,
    /// The token that agents use with each other.
    Agent,
    /// For recordings: a worker token, or the credentials of a user with playback permission. The
    /// handler receives the stream name as a request extension.
    Reader,
}

pub(super) type SchemaOf = fn(&mut SchemaGenerator) -> Schema;

pub(super) struct Body {
    pub name: String,
    pub schema: SchemaOf,
    pub is_required: bool,
}

pub(super) struct ResponseSpec {
    pub status: StatusCode,
    pub media_type: &'static str,
    /// The JSON schema of the response body, or `None` if the body is not JSON.
    pub schema: Option<SchemaOf>,
}

impl Routes {
    pub(super) fn get<T: 'static>(
        &mut self,
        path: &'static str,
        handler: impl Handler<T, Arc<App>>,
    ) -> &mut Operation {
        self.add(Method::GET, path, routing::get(handler))
    }

    pub(super) fn post<T: 'static>(
        &mut self,
        path: &'static str,
        handler: impl Handler<T, Arc<App>>,
    ) -> &mut Operation {
        self.add(Method::POST, path, routing::post(handler))
    }

    pub(super) fn delete<T: 'static>(
        &mut self,
        path: &'static str,
        handler: impl Handler<T, Arc<App>>,
    ) -> &mut Operation {
        self.add(Method::DELETE, path, routing::delete(handler))
    }

    /// Adds a `GET` route that serves part of the latest snapshot as JSON.
    pub(super) fn get_from_snapshot<T>(
        &mut self,
        path: &'static str,
        part: fn(&Snapshot) -> T,
    ) -> &mut Operation
    where
        T: Serialize + JsonSchema + 'static,
    {
        self.get(path, move |app: AppState| async move {
            app.answers.json(path, &app.now(), part)
        })
        .returns::<T>()
    }

    fn add(
        &mut self,
        method: Method,
        path: &'static str,
        handler: MethodRouter<Arc<App>>,
    ) -> &mut Operation {
        self.operations.push(Operation {
            method,
            path,
            handler,
            ..Operation::default()
        });
        self.operations
            .last_mut()
            .expect("the operation was just added")
    }

    pub(super) fn router(self, auth: &Arc<Auth>) -> Router<Arc<App>> {
        self.operations.into_iter().fold(
            Router::new(),
            |router,
             Operation {
                 path,
                 handler,
                 needs,
                 ..
             }| match needs {
                Some(required) => router.route(
                    path,
                    handler.route_layer(from_fn_with_state((Arc::clone(auth), required), guard)),
                ),
                None => router.route(path, handler),
            },
        )
    }
}

/// Middleware that rejects requests without the required credentials.
async fn guard(
    State((auth, required)): State<(Arc<Auth>, RequiredAuth)>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let (mut head, body) = request.into_parts();
    match required {
        RequiredAuth::Operator => auth.operator(&head.headers)?,
        RequiredAuth::Worker => auth.worker(&head.headers)?,
        RequiredAuth::Agent => auth.agent(&head.headers)?,
        RequiredAuth::Reader => {
            let path = Path::<String>::from_request_parts(&mut head, &()).await;
            let Path(stream) =
                path.map_err(|refused| ApiError::new(refused.status(), refused.body_text()))?;
            // Validate the stream name as a MediaMTX path. Otherwise a `..` in it could select a
            // different stream when the request is forwarded to another agent. That agent does not
            // authorize the user again.
            let stream = path_name(&stream).map_err(ApiError::bad)?;
            let peer = head.extensions.get().map(|Remote(address)| *address);
            // A balancer's client on loopback may be a reverse proxy.
            let from = auth
                .forwarded(&head.headers, peer)
                .filter(|client| !client.is_loopback())
                .or(peer);
            auth.recordings(
                &head.headers,
                head.uri.query().unwrap_or_default(),
                from,
                &stream,
            )
            .await?;
            head.extensions.insert(stream);
        }
    }

    Ok(next.run(Request::from_parts(head, body)).await)
}

impl Operation {
    pub(super) fn summary(&mut self, summary: &'static str) -> &mut Self {
        self.summary = summary;
        self
    }

    pub(super) fn details(&mut self, details: &'static str) -> &mut Self {
        self.details = details;
        self
    }

    pub(super) fn needs(&mut self, required: RequiredAuth) -> &mut Self {
        self.needs = Some(required);
        self
    }

    pub(super) fn query<T: JsonSchema>(&mut self) -> &mut Self {
        self.query = Some(T::json_schema);
        self
    }

    pub(super) fn header(&mut self, name: &'static str, meaning: &'static str) -> &mut Self {
        self.header = Some((name, meaning));
        self
    }

    pub(super) fn body<T: JsonSchema>(&mut self) -> &mut Self {
        self.body = Some(Body {
            name: T::schema_name().into_owned(),
            schema: T::json_schema,
            is_required: true,
        });
        self
    }

    /// Declares a request body that may be omitted.
    pub(super) fn optional_body<T: JsonSchema>(&mut self) -> &mut Self {
        self.body = Some(Body {
            name: T::schema_name().into_owned(),
            schema: T::json_schema,
            is_required: false,
        });
        self
    }

    pub(super) fn returns<T: JsonSchema>(&mut self) -> &mut Self {
        self.returns_with_status::<T>(StatusCode::OK)
    }

    pub(super) fn returns_with_status<T: JsonSchema>(&mut self, status: StatusCode) -> &mut Self {
        let schema: SchemaOf = SchemaGenerator::subschema_for::<T>;
        self.responses.push(ResponseSpec {
            status,
            media_type: "application/json",
            schema: Some(schema),
        });
        self
    }

    pub(super) fn returns_media(&mut self, media_type: &'static str) -> &mut Self {
        self.responses.push(ResponseSpec {
            status: StatusCode::OK,
            media_type,
            schema: None,
        });
        self
    }

    pub(super) fn fails_with(&mut self, statuses: &[StatusCode]) -> &mut Self {
        self.fails.extend(statuses);
        self
    }

    /// Declares an error status whose body has the fields of `T` in addition to the standard ones.
    pub(super) fn error_fields<T: JsonSchema>(&mut self, status: StatusCode) -> &mut Self {
        self.error_fields = Some((status, SchemaGenerator::subschema_for::<T>));
        self
    }

    /// Whether the path ends in a stream name, which may contain slashes.
    pub(super) fn has_stream_param(&self) -> bool {
        self.path.contains("{*")
    }

    /// Returns every error status that the operation can respond with.
    pub(super) fn errors(&self) -> BTreeSet<StatusCode> {
        let mut all: BTreeSet<StatusCode> = self.fails.iter().copied().collect();
        // Any route can return 503, because of the connection limit or a busy agent.
        all.insert(StatusCode::SERVICE_UNAVAILABLE);
        all.extend(self.error_fields.as_ref().map(|(status, _)| *status));
        if self.query.is_some() || self.body.is_some() || self.has_stream_param() {
            all.insert(StatusCode::BAD_REQUEST);
        }
        if self.body.is_some() {
            all.extend([StatusCode::REQUEST_TIMEOUT, StatusCode::PAYLOAD_TOO_LARGE]);
        }
        if self.needs.is_some() {
            all.extend([StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN]);
        }

        all
    }
}
