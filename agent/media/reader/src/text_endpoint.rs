//! A small HTTP server for plain-text endpoints, such as metrics and health checks.

use std::convert::Infallible;
use std::time::Duration;

pub use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

const MAX_HEADER_BYTES: usize = 8 * 1024;

/// Answers one request with the status and text that `page` returns for its path. A client that
/// takes longer than `timeout` is disconnected.
pub async fn answer<F: Future<Output = (StatusCode, String)>>(
    client: TcpStream,
    content_type: &'static str,
    timeout: Duration,
    page: impl Fn(String) -> F,
) {
    let service = service_fn(move |request: Request<_>| {
        let page = page(request.uri().path().to_owned());
        async move {
            let (status, text) = page.await;
            let mut response = Response::new(text);
            *response.status_mut() = status;
            response
                .headers_mut()
                .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
            Ok::<_, Infallible>(response)
        }
    });

    let serving = http1::Builder::new()
        .keep_alive(false)
        .half_close(true)
        .max_buf_size(MAX_HEADER_BYTES)
        .serve_connection(TokioIo::new(client), service);
    _ = tokio::time::timeout(timeout, serving).await;
}
