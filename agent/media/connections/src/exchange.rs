//! Sends a client's request to a node, and returns the response to that request.
//!
//! The balancer admits a client because of such a response, so it must agree with the node on what
//! was asked. The two parse malformed requests differently. The node therefore gets a request that
//! is rebuilt from the parsed one, never the client's own bytes, and its response must repeat a
//! `CSeq` that the client cannot predict.

use std::io;

use bytes::BytesMut;
use mtxfleet_rtsp::Socket;
use mtxfleet_rtsp::message::{Headers as _, read_raw};
use ring::rand::{SystemRandom, generate};
use rtsp_types::{Message, Method, Request, Response, StatusCode, Url, Version, headers};
use tokio::io::AsyncWriteExt as _;

/// A node's response, with the client's own `CSeq`.
#[derive(Debug)]
pub struct Answer {
    pub response: Response<Vec<u8>>,
    /// The bytes for the client. Unlike `response`, they keep repeated headers such as
    /// `WWW-Authenticate` apart.
    pub bytes: Vec<u8>,
}

/// Sends `request` and waits for its response. `buffer` holds the bytes that were already read from
/// `node`. The caller must apply a timeout.
///
/// # Errors
/// Fails if the connection fails, or if the next response belongs to another request. The
/// connection is then unusable.
pub async fn exchange(
    node: &mut Socket,
    buffer: &mut BytesMut,
    request: &Request<Vec<u8>>,
) -> io::Result<Answer> {
    let Some(client_cseq) = request.text(&headers::CSEQ).map(single_line) else {
        return refusal(StatusCode::BadRequest, None);
    };

    // MediaMTX skips input until it sees the start of a method that it knows, which could be inside
    // this request.
    if matches!(request.method(), Method::Extension(_)) {
        return refusal(StatusCode::NotImplemented, Some(client_cseq));
    }

    let own_cseq = random_cseq()?;
    let mut request = request.clone();
    request.insert_header(headers::CSEQ, own_cseq.as_str());
    node.write_all(&request_bytes(&request)).await?;
    node.flush().await?;

    loop {
        let (message, bytes) = read_raw(node, buffer)
            .await?
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        let Message::Response(mut response) = message else {
            continue;
        };
        if response.text(&headers::CSEQ) != Some(&own_cseq) {
            return Err(io::Error::other(
                "the node's response has the CSeq of another request",
            ));
        }

        let bytes = replace_cseq(&bytes, &client_cseq);
        response.insert_header(headers::CSEQ, client_cseq);
        return Ok(Answer { response, bytes });
    }
}

/// Serializes a request so that every parser finds the same headers and the same end.
pub fn request_bytes(request: &Request<Vec<u8>>) -> Vec<u8> {
    let method = <&str>::from(request.method());
    let url = request.request_uri().map_or("*", Url::as_str);
    let version = match request.version() {
        Version::V1_0 => "1.0",
        Version::V2_0 => "2.0",
    };

    let mut head = format!("{method} {url} RTSP/{version}\r\n");
    for (name, value) in request.headers() {
        // MediaMTX would read a header without a name as the start of the next header's name.
        if !name.as_str().is_empty() && *name != headers::CONTENT_LENGTH {
            head += &format!("{name}: {}\r\n", single_line(value.as_str()));
        }
    }

    if !request.body().is_empty() {
        head += &format!("Content-Length: {}\r\n", request.body().len());
    }
    [head.as_bytes(), b"\r\n", request.body()].concat()
}

fn single_line(value: &str) -> String {
    value.replace(['\r', '\n'], " ")
}

/// Returns a number with at most nine digits (RFC 7826, section 20.2.3).
fn random_cseq() -> io::Result<String> {
    let random =
        generate(&SystemRandom::new()).map_err(|_| io::Error::other("cannot get random bytes"))?;
    Ok((u32::from_be_bytes(random.expose()) % 1_000_000_000).to_string())
}

fn replace_cseq(response: &[u8], cseq: &str) -> Vec<u8> {
    let header = format!("CSeq: {cseq}\r\n");
    let is_cseq = |line: &[u8]| {
        line.get(..5)
            .is_some_and(|name| name.eq_ignore_ascii_case(b"CSeq:"))
    };
    let mut lines: Vec<&[u8]> = response.split_inclusive(|byte| *byte == b'\n').collect();
    if let Some(line) = lines.iter_mut().find(|line| is_cseq(line)) {
        *line = header.as_bytes();
    }
    lines.concat()
}

/// Builds the response to a request that is not sent to the node.
fn refusal(status: StatusCode, cseq: Option<String>) -> io::Result<Answer> {
    let mut response = Response::builder(Version::V1_0, status).build(Vec::new());
    if let Some(cseq) = cseq {
        response.insert_header(headers::CSEQ, cseq);
    }
    let mut bytes = Vec::new();
    response.write(&mut bytes).map_err(io::Error::other)?;
    Ok(Answer { response, bytes })
}

#[cfg(test)]
mod tests {
    use mtxfleet_rtsp::message::parse;

    use super::*;

    fn request(text: &str) -> Request<Vec<u8>> {
        match parse(text.as_bytes()) {
            Ok(Some((Message::Request(request), _))) => request,
            other => panic!("{text:?}: {other:?}"),
        }
    }

    /// Asks a node that answers with `response`, in which `{}` stands for the `CSeq` that it
    /// received.
    async fn ask(text: &str, response: &'static str) -> io::Result<String> {
        let (near, mut far) = tokio::io::duplex(4096);
        tokio::spawn(async move {
            if let Ok(Some((Message::Request(request), _))) =
                read_raw(&mut far, &mut BytesMut::new()).await
            {
                let response = response.replace("{}", request.text(&headers::CSEQ).unwrap());
                far.write_all(response.as_bytes()).await.unwrap();
            }
        });

        let answer = exchange(
            &mut Socket::plaintext(near),
            &mut BytesMut::new(),
            &request(text),
        )
        .await?;
        Ok(String::from_utf8(answer.bytes).unwrap())
    }

    #[test]
    fn rebuilt_request_has_one_plain_content_length() {
        for headers in [
            "Note\r\nContent-Length: 2",
            ": note\r\nContent-Length: 2",
            "Content-Length: 2\r\ncontent-length: 2",
            "Content-Length:\t+2",
        ] {
            let rebuilt = request_bytes(&request(&format!(
                "OPTIONS * RTSP/1.0\r\n{headers}\r\n\r\nhi"
            )));
            assert_eq!(
                rebuilt, b"OPTIONS * RTSP/1.0\r\nContent-Length: 2\r\n\r\nhi",
                "{headers:?}"
            );
        }

        let rebuilt = request_bytes(&request(
            "OPTIONS * RTSP/1.0\r\nNote: a\nContent-Length: 2\r\n\r\n",
        ));
        assert_eq!(
            rebuilt,
            b"OPTIONS * RTSP/1.0\r\nNote: a Content-Length: 2\r\n\r\n"
        );
    }

    #[tokio::test]
    async fn client_gets_the_response_unchanged_with_its_own_cseq() {
        let response = "RTSP/1.0 401 No\r\nWWW-Authenticate: Digest\r\nCSeq: {}\r\n\
             WWW-Authenticate: Basic\r\n\r\n";
        let received = ask("OPTIONS * RTSP/1.0\r\ncseq: 007\r\n\r\n", response)
            .await
            .unwrap();
        assert_eq!(received, response.replace("{}", "007"));
    }

    #[tokio::test]
    async fn response_to_another_request_is_an_error() {
        for response in [
            "RTSP/1.0 200 OK\r\nCSeq: 007\r\n\r\n",
            "RTSP/1.0 200 OK\r\n\r\n",
        ] {
            ask("OPTIONS * RTSP/1.0\r\nCSeq: 007\r\n\r\n", response)
                .await
                .unwrap_err();
        }
    }

    #[tokio::test]
    async fn unknown_method_and_missing_cseq_are_refused_without_asking_the_node() {
        for (text, status) in [
            ("XANNOUNCE * RTSP/1.0\r\nCSeq: 1\r\n\r\n", 501),
            ("OPTIONS * RTSP/1.0\r\n\r\n", 400),
        ] {
            let received = ask(text, "RTSP/1.0 200 OK\r\nCSeq: {}\r\n\r\n")
                .await
                .unwrap();
            assert!(
                received.starts_with(&format!("RTSP/1.0 {status} ")),
                "{received}"
            );
        }
    }
}
