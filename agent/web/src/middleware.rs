//! The rules for every request: who may ask, how large a request may be, and how a refusal looks.
//!
//! The API knows only tokens, and the page only its cookie. So another site cannot use the API in the name of a browser's user.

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

/// The body of a request. A signed order has at most 6 KiB, and a form triples some characters.
pub(crate) const MAX_BODY_BYTES: usize = 16 * 1024;

/// The headers of every answer.
const HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; img-src data:; form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
    ),
    ("cache-control", "no-store"),
    // Otherwise nginx holds the updates of a page back. It removes this header.
    ("x-accel-buffering", "no"),
    ("x-content-type-options", "nosniff"),
    // With `no-referrer`, browsers would not tell the origin of a form either.
    ("referrer-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];

pub(crate) fn routes(app: &Arc<App>) -> Router {
    page::routes()
        .merge(api::routes())
        .fallback(async || RequestErrorKind::NotFound.with_detail("there is nothing at this address"))
        .layer(middleware::from_fn_with_state(Arc::clone(app), pass))
        .with_state(Arc::clone(app))
}

async fn pass(
    State(app): State<Arc<App>>,
    Extension(client): Extension<ClientAddress>,
    request: Request,
    next: Next,
) -> Response {
    let is_api = api::is_api_path(request.uri().path());
    let (address, mut is_known) = (page::PageAddress::from_request(request.method(), request.uri()), false);
    let mut response = match admit(&app, client, is_api, request).await {
        Ok(request) => {
            is_known = request.extensions().get::<AuthenticatedUser>().is_some();
            if is_known {
                app.pacer.await_fresh_data().await;
            }
            next.run(request).await
        }
        Err(refusal) => refusal.into_response(),
    };
    if response.status().is_client_error() || response.status().is_server_error() {
        let refusal = refusal_of(response).await;
        lock(&app.error_counts).record(client, &refusal);
        response = refuse(&refusal, Some(&address).filter(|_| !is_api));
    }
    if is_known {
        response.extensions_mut().insert(AuthenticatedMarker);
    }
    let headers =
        HEADERS.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
    response.headers_mut().extend(headers);
    response
}

async fn admit(
    app: &App,
    client: ClientAddress,
    is_api: bool,
    request: Request,
) -> Result<Request, RequestError> {
    let (mut head, body) = request.into_parts();
    if is_api {
        head.extensions.insert(by_token(app, client, &head.headers)?);
    } else {
        if ![Method::GET, Method::HEAD].contains(&head.method) && !is_from_own_page(&head.headers) {
            return Err(RequestErrorKind::CrossSite.with_detail("this form was not sent from this page"));
        }
        if !page::PUBLIC_PATHS.contains(&head.uri.path()) {
            head.extensions.insert(by_cookie(app, &head.headers)?);
        }
    }
    let too_large = || {
        RequestErrorKind::TooLarge.with_detail(format!("a request may have at most {MAX_BODY_BYTES} bytes"))
    };
    let announced =
        header_str(&head.headers, "content-length").and_then(|length| length.parse::<usize>().ok());
    if announced.is_some_and(|length| length > MAX_BODY_BYTES) {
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

fn by_token(
    app: &App,
    client: ClientAddress,
    headers: &HeaderMap,
) -> Result<AuthenticatedUser, RequestError> {
    let given = header_str(headers, "authorization").and_then(|value| value.split_once(' '));
    let (_, token) = given.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")).ok_or_else(|| {
        RequestErrorKind::NoToken.with_detail("send a token in the header `Authorization: Bearer TOKEN`")
    })?;
    lock(&app.authenticator).authenticate_token(token, client, Instant::now())
}

fn by_cookie(app: &App, headers: &HeaderMap) -> Result<AuthenticatedUser, RequestError> {
    let mut access = lock(&app.authenticator);
    // The cookies of other programs on this host may have any bytes.
    let cookies =
        headers.get_all(header::COOKIE).iter().flat_map(|all| all.as_bytes().split(|byte| *byte == b';'));
    let name = &access.sessions.cookie_name;
    let cookie = cookies
        .filter_map(|cookie| std::str::from_utf8(cookie).ok()?.trim().strip_prefix(name)?.strip_prefix('='))
        .next();
    let cookie =
        cookie.ok_or_else(|| RequestErrorKind::NoToken.with_detail("the browser has not logged in"))?;
    access.authenticate_session(cookie, SystemTime::now())
}

/// The cookie is not sent with the forms of other sites, but another port of this host is the same site. Browsers since 2023 send `Sec-Fetch-Site`, and older
/// ones `Origin`.
fn is_from_own_page(headers: &HeaderMap) -> bool {
    match (header_str(headers, "sec-fetch-site"), header_str(headers, "origin"), header_str(headers, "host"))
    {
        (Some(site), ..) => site == "same-origin",
        (None, Some(origin), Some(host)) => origin.strip_prefix("https://") == Some(host),
        (None, ..) => false,
    }
}

/// The framework refuses some requests by itself, with a sentence as the body.
async fn refusal_of(mut response: Response) -> RequestError {
    if let Some(refusal) = response.extensions_mut().remove::<RequestError>() {
        return refusal;
    }
    if response.status() == StatusCode::METHOD_NOT_ALLOWED {
        return RequestErrorKind::WrongMethod.with_detail("this address does not accept this method");
    }
    let body = to_bytes(response.into_body(), MAX_BODY_BYTES).await.unwrap_or_default();
    RequestErrorKind::NotValid.with_detail(String::from_utf8_lossy(&body))
}

/// `page` is absent for the API.
fn refuse(refusal: &RequestError, page: Option<&page::PageAddress>) -> Response {
    let status = refusal.kind.status();
    let mut response =
        page.map_or_else(|| problem_details(refusal), |address| page::error_page(refusal, address));
    *response.status_mut() = status;
    if status == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    if status == StatusCode::TOO_MANY_REQUESTS {
        response.headers_mut().insert(header::RETRY_AFTER, AUTH_FAILURE_PERIOD.as_secs().into());
    }
    response
}

/// RFC 9457.
fn problem_details(refusal: &RequestError) -> Response {
    let status = refusal.kind.status();
    let body = json!({
        "type": "about:blank",
        "title": status.canonical_reason(),
        "status": status.as_u16(),
        "code": refusal.kind.code(),
        "detail": refusal.detail,
    });
    ([(header::CONTENT_TYPE, "application/problem+json")], body.to_string()).into_response()
}
