//! The middleware for all requests, which authenticates the user, limits the size of the request body, and
//! renders errors as HTML or JSON.
//!
//! The API accepts only bearer tokens, and the web UI only session cookies. Because the API ignores cookies,
//! another website cannot call it on behalf of a user who is logged in.

use std::sync::Arc;
use std::time::{Instant, SystemTime};

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Extension, Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use palisade_os::sync::lock;
use serde_json::json;

use crate::access::{AUTH_FAILURE_PERIOD, AuthenticatedUser};
use crate::request_error::{RequestError, RequestErrorKind};
use crate::server::{AuthenticatedMarker, ClientAddress, READ_TIMEOUT};
use crate::{App, api, page};

/// The maximum size of a request body. The largest input is a signed order of up to 6 KiB, and form encoding
/// turns some of its characters into three bytes.
pub(crate) const MAX_BODY_BYTES: usize = 16 * 1024;

const COMMON_RESPONSE_HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; img-src data:; form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
    ),
    ("cache-control", "no-store"),
    // Keeps nginx from buffering the live updates of a page. nginx does not pass this header on.
    ("x-accel-buffering", "no"),
    ("x-content-type-options", "nosniff"),
    // With `no-referrer`, browsers would also hide the `Origin` of a form, which `is_same_origin` needs.
    ("referrer-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];

/// Returns all routes of the web UI and the API, wrapped in this middleware.
pub(crate) fn routes(app: &Arc<App>) -> Router {
    page::routes()
        .merge(api::routes())
        .fallback(async || RequestErrorKind::NotFound.with_detail("there is nothing at this URL"))
        .layer(middleware::from_fn_with_state(Arc::clone(app), handle_request))
        .with_state(Arc::clone(app))
}

async fn handle_request(
    State(app): State<Arc<App>>,
    Extension(client): Extension<ClientAddress>,
    request: Request,
    next: Next,
) -> Response {
    let is_api = api::is_api_path(request.uri().path());
    let address = page::PageAddress::from_request(request.method(), request.uri());

    let mut is_authenticated = false;
    let mut response = match validate_request(&app, client, is_api, request).await {
        Ok(request) => {
            is_authenticated = request.extensions().get::<AuthenticatedUser>().is_some();
            if is_authenticated {
                app.pacer.await_fresh_data().await;
            }
            next.run(request).await
        }
        Err(error) => error.into_response(),
    };

    if response.status().is_client_error() || response.status().is_server_error() {
        let error = extract_error(response).await;
        lock(&app.error_counts).record(client, &error);
        let body = if is_api { problem_details(&error) } else { page::error_page(&error, &address) };
        response = with_error_status(body, error.kind);
    }

    if is_authenticated {
        response.extensions_mut().insert(AuthenticatedMarker);
    }
    let headers = COMMON_RESPONSE_HEADERS
        .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
    response.headers_mut().extend(headers);
    response
}

/// Authenticates the request and reads its body. The returned request has an [`AuthenticatedUser`] among its
/// extensions, unless its path is public.
async fn validate_request(
    app: &App,
    client: ClientAddress,
    is_api: bool,
    request: Request,
) -> Result<Request, RequestError> {
    let (mut head, body) = request.into_parts();
    if is_api {
        head.extensions.insert(authenticate_bearer_token(app, client, &head.headers)?);
    } else {
        let is_read_only = [Method::GET, Method::HEAD].contains(&head.method);
        if !is_read_only && !is_same_origin(&head.headers) {
            return Err(RequestErrorKind::CrossSite.with_detail("the form was submitted from another site"));
        }
        if !page::PUBLIC_PATHS.contains(&head.uri.path()) {
            head.extensions.insert(authenticate_cookie(app, &head.headers)?);
        }
    }

    let too_large = || {
        RequestErrorKind::TooLarge
            .with_detail(format!("the request body is larger than {MAX_BODY_BYTES} bytes"))
    };
    let content_length =
        header_str(&head.headers, "content-length").and_then(|length| length.parse::<usize>().ok());
    if content_length.is_some_and(|length| length > MAX_BODY_BYTES) {
        return Err(too_large());
    }
    let body = tokio::time::timeout(READ_TIMEOUT, to_bytes(body, MAX_BODY_BYTES)).await;
    let body =
        body.map_err(|_| RequestErrorKind::TooSlow.with_detail("the request did not arrive in time"))?;
    Ok(Request::from_parts(head, Body::from(body.map_err(|_| too_large())?)))
}

pub(crate) fn header_str<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

fn authenticate_bearer_token(
    app: &App,
    client: ClientAddress,
    headers: &HeaderMap,
) -> Result<AuthenticatedUser, RequestError> {
    let credentials = header_str(headers, "authorization").and_then(|value| value.split_once(' '));
    let (_, token) =
        credentials.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")).ok_or_else(|| {
            RequestErrorKind::NoToken.with_detail("send a token in the header `Authorization: Bearer TOKEN`")
        })?;
    lock(&app.authenticator).authenticate_token(token, client, Instant::now())
}

fn authenticate_cookie(app: &App, headers: &HeaderMap) -> Result<AuthenticatedUser, RequestError> {
    let mut authenticator = lock(&app.authenticator);
    // The header is split as bytes, because other applications on this host may set cookies that are not
    // UTF-8.
    let cookies =
        headers.get_all(header::COOKIE).iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b';'));
    let name = &authenticator.sessions.cookie_name;
    let cookie = cookies
        .filter_map(|cookie| std::str::from_utf8(cookie).ok()?.trim().strip_prefix(name)?.strip_prefix('='))
        .next();
    let cookie = cookie.ok_or_else(|| RequestErrorKind::NoToken.with_detail("you are not logged in"))?;
    authenticator.authenticate_session(cookie, SystemTime::now())
}

/// Whether the request comes from one of our own pages. This protects against cross-site request forgery.
///
/// The cookie's `SameSite` attribute is not enough, because another port of this host counts as the same
/// site. Browsers have sent `Sec-Fetch-Site` since 2023. For older ones, `Origin` is compared with `Host`.
fn is_same_origin(headers: &HeaderMap) -> bool {
    match (header_str(headers, "sec-fetch-site"), header_str(headers, "origin"), header_str(headers, "host"))
    {
        (Some(site), ..) => site == "same-origin",
        (None, Some(origin), Some(host)) => origin.strip_prefix("https://") == Some(host),
        (None, ..) => false,
    }
}

/// Returns the error that a handler has attached to the response. If axum itself has rejected the request,
/// builds an error from the response's status and plain-text body.
async fn extract_error(mut response: Response) -> RequestError {
    if let Some(error) = response.extensions_mut().remove::<RequestError>() {
        return error;
    }
    if response.status() == StatusCode::METHOD_NOT_ALLOWED {
        return RequestErrorKind::WrongMethod.with_detail("this URL does not support this HTTP method");
    }
    let body = to_bytes(response.into_body(), MAX_BODY_BYTES).await.unwrap_or_default();
    RequestErrorKind::NotValid.with_detail(String::from_utf8_lossy(&body))
}

/// Sets the status code of an error response, and the headers that this status requires.
fn with_error_status(mut response: Response, kind: RequestErrorKind) -> Response {
    let status = kind.status();
    *response.status_mut() = status;
    if status == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    if status == StatusCode::TOO_MANY_REQUESTS {
        response.headers_mut().insert(header::RETRY_AFTER, AUTH_FAILURE_PERIOD.as_secs().into());
    }
    response
}

/// Formats an error as "problem details" (RFC 9457).
fn problem_details(error: &RequestError) -> Response {
    let status = error.kind.status();
    let body = json!({
        "type": "about:blank",
        "title": status.canonical_reason(),
        "status": status.as_u16(),
        "code": error.kind.code(),
        "detail": error.detail,
    });
    ([(header::CONTENT_TYPE, "application/problem+json")], body.to_string()).into_response()
}
