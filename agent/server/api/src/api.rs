//! Addresses and what is said of them, declared together: the router and the OpenAPI document are two views of one list, and there
//! is no other way to add an address. Whose credential an address is said to want is what the router asks for.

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

/// All addresses, each with its methods.
#[derive(Default)]
pub(super) struct Routes {
    pub operations: Vec<Operation>,
}

/// One method of one address, and what the document says of it.
#[derive(Default)]
pub(super) struct Operation {
    pub method: Method,
    /// As axum writes it.
    pub path: &'static str,
    handler: MethodRouter<Arc<App>>,
    pub summary: &'static str,
    /// What there is to know beside it; may be empty.
    pub details: &'static str,
    pub needs: Option<Login>,
    /// An object whose fields are the parameters.
    pub query: Option<SchemaOf>,
    /// Name and meaning.
    pub header: Option<(&'static str, &'static str)>,
    pub body: Option<Body>,
    pub answers: Vec<Answer>,
    /// Errors that nothing else here brings with it.
    fails: Vec<StatusCode>,
    /// What the body of an error holds beside the usual.
    pub refuses: Option<(StatusCode, SchemaOf)>,
}

/// Whose credential an address wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Login {
    Operator,
    Worker,
    /// Of another agent.
    Agent,
    /// For recordings: a worker's, or that of a user who may play them. The handler gets the stream as an extension.
    Reader,
}

pub(super) type SchemaOf = fn(&mut SchemaGenerator) -> Schema;

pub(super) struct Body {
    pub name: String,
    pub schema: SchemaOf,
    pub is_required: bool,
}

pub(super) struct Answer {
    pub status: StatusCode,
    pub media_type: &'static str,
    /// `None`: it is no JSON.
    pub schema: Option<SchemaOf>,
}

impl Routes {
    pub(super) fn get<T: 'static>(&mut self, path: &'static str, handler: impl Handler<T, Arc<App>>) -> &mut Operation {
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

    /// `GET` of a part of the newest snapshot.
    pub(super) fn shows<T>(&mut self, path: &'static str, part: fn(&Snapshot) -> T) -> &mut Operation
    where
        T: Serialize + JsonSchema + 'static,
    {
        self.get(path, move |app: AppState| async move { app.answers.json(path, &app.now(), part) }).gives::<T>()
    }

    fn add(&mut self, method: Method, path: &'static str, handler: MethodRouter<Arc<App>>) -> &mut Operation {
        self.operations.push(Operation { method, path, handler, ..Operation::default() });
        self.operations.last_mut().expect("it was just added")
    }

    pub(super) fn router(self, auth: &Arc<Auth>) -> Router<Arc<App>> {
        self.operations.into_iter().fold(Router::new(), |router, Operation { path, handler, needs, .. }| match needs {
            Some(login) => {
                router.route(path, handler.route_layer(from_fn_with_state((Arc::clone(auth), login), guard)))
            }
            None => router.route(path, handler),
        })
    }
}

/// Nobody gets to the handler without this credential.
async fn guard(
    State((auth, login)): State<(Arc<Auth>, Login)>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let (mut head, body) = request.into_parts();
    match login {
        Login::Operator => auth.operator(&head.headers)?,
        Login::Worker => auth.worker(&head.headers)?,
        Login::Agent => auth.agent(&head.headers)?,
        Login::Reader => {
            let path = Path::<String>::from_request_parts(&mut head, &()).await;
            let Path(stream) = path.map_err(|refused| ApiError::new(refused.status(), refused.body_text()))?;
            // A path of MediaMTX: `..` would lead to another stream in the address of the next agent, where no login is asked again.
            let stream = path_name(&stream).map_err(ApiError::bad)?;
            let from = head.extensions.get().map(|Remote(address)| *address);
            auth.recordings(&head.headers, from, &stream).await?;
            head.extensions.insert(stream);
        }
    }
    Ok(next.run(Request::from_parts(head, body)).await)
}

impl Operation {
    /// Its summary.
    pub(super) fn says(&mut self, summary: &'static str) -> &mut Self {
        self.summary = summary;
        self
    }

    pub(super) fn details(&mut self, details: &'static str) -> &mut Self {
        self.details = details;
        self
    }

    pub(super) fn needs(&mut self, login: Login) -> &mut Self {
        self.needs = Some(login);
        self
    }

    pub(super) fn asks<T: JsonSchema>(&mut self) -> &mut Self {
        self.query = Some(T::json_schema);
        self
    }

    pub(super) fn header(&mut self, name: &'static str, meaning: &'static str) -> &mut Self {
        self.header = Some((name, meaning));
        self
    }

    pub(super) fn takes<T: JsonSchema>(&mut self) -> &mut Self {
        self.body = Some(Body { name: T::schema_name().into_owned(), schema: T::json_schema, is_required: true });
        self
    }

    /// The body may be absent, too.
    pub(super) fn may_take<T: JsonSchema>(&mut self) -> &mut Self {
        self.body = Some(Body { name: T::schema_name().into_owned(), schema: T::json_schema, is_required: false });
        self
    }

    pub(super) fn gives<T: JsonSchema>(&mut self) -> &mut Self {
        self.gives_as::<T>(StatusCode::OK)
    }

    pub(super) fn gives_as<T: JsonSchema>(&mut self, status: StatusCode) -> &mut Self {
        let schema: SchemaOf = SchemaGenerator::subschema_for::<T>;
        self.answers.push(Answer { status, media_type: "application/json", schema: Some(schema) });
        self
    }

    pub(super) fn gives_other(&mut self, media_type: &'static str) -> &mut Self {
        self.answers.push(Answer { status: StatusCode::OK, media_type, schema: None });
        self
    }

    pub(super) fn fails(&mut self, statuses: &[StatusCode]) -> &mut Self {
        self.fails.extend(statuses);
        self
    }

    /// Fails so with the fields of `T` beside those of every error.
    pub(super) fn refuses<T: JsonSchema>(&mut self, status: StatusCode) -> &mut Self {
        self.refuses = Some((status, SchemaGenerator::subschema_for::<T>));
        self
    }

    /// An address that holds the name of a stream, slashes and all.
    pub(super) fn is_of_stream(&self) -> bool {
        self.path.contains("{*")
    }

    /// Every status of 400 and above that it may answer with.
    pub(super) fn errors(&self) -> BTreeSet<StatusCode> {
        let mut all: BTreeSet<StatusCode> = self.fails.iter().copied().collect();
        // There may be too many clients anywhere, or somebody is too busy.
        all.insert(StatusCode::SERVICE_UNAVAILABLE);
        all.extend(self.refuses.as_ref().map(|(status, _)| *status));
        if self.query.is_some() || self.body.is_some() || self.is_of_stream() {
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
