//! The request, response and error types of the local API, and helpers to build them.
//!
//! Tags such as SAFE-7 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::io;

use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::{Request, Response, StatusCode, header};
use serde::{Deserialize, Serialize};

use super::ApiCaller;

pub(super) type AnyBody = UnsyncBoxBody<Bytes, io::Error>;
pub(super) type ApiResponse = Response<Full<Bytes>>;

/// A failed request. The client receives `message` in an [`ErrorBody`].
#[derive(Debug)]
pub(super) struct ApiError {
    pub(super) status: StatusCode,
    pub(super) message: String,
}

impl ApiError {
    pub(super) fn new(status: StatusCode, message: String) -> Self {
        Self { status, message }
    }

    pub(super) fn bad_request(message: String) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub(super) fn forbidden(message: String) -> Self {
        Self::new(StatusCode::FORBIDDEN, message)
    }

    pub(super) fn conflict(message: String) -> Self {
        Self::new(StatusCode::CONFLICT, message)
    }

    pub(super) fn unavailable(message: String) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }
}

/// The JSON body of every error response.
#[derive(Serialize, Deserialize)]
pub(super) struct ErrorBody {
    pub(super) error: String,
}

/// SAFE-7: only root may change anything. The caller's uid comes from the kernel, so it cannot be forged.
pub(super) fn require_root(caller: &ApiCaller) -> Result<(), ApiError> {
    if caller.uid == 0 {
        return Ok(());
    }
    Err(ApiError::forbidden(format!("only root may run this command, and you are {caller}")))
}

pub(super) async fn read_body(request: Request<AnyBody>, max_bytes: usize) -> Result<Bytes, ApiError> {
    let body = Limited::new(request.into_body(), max_bytes).collect().await.map_err(|error| {
        ApiError::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("the request's body cannot be read (at most {max_bytes} bytes): {error}"),
        )
    })?;
    Ok(body.to_bytes())
}

pub(super) fn json_response<T: Serialize>(status: StatusCode, value: &T) -> ApiResponse {
    match serde_json::to_vec(value) {
        Ok(mut body) => {
            body.push(b'\n');
            build_response(status, "application/json", body)
        }
        Err(error) => {
            build_response(StatusCode::INTERNAL_SERVER_ERROR, "text/plain", error.to_string().into_bytes())
        }
    }
}

pub(super) fn build_response(status: StatusCode, content_type: &'static str, body: Vec<u8>) -> ApiResponse {
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static(content_type));
    response
}

/// Returns the raw HTTP response for a connection that is rejected because too many are open.
pub(super) fn overload_response() -> String {
    const BODY: &str = "{\"error\":\"the agent has too many open connections. Try again in a few seconds. Run `ss -xp` to see which processes hold them\"}\n";
    let head = "HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/json\r\nconnection: close";
    format!("{head}\r\ncontent-length: {}\r\n\r\n{BODY}", BODY.len())
}
