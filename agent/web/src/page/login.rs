//! Logging in and out.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use axum::extract::{Extension, Form, State};
use axum::http::{Method, Uri, header};
use axum::response::{IntoResponse, Redirect, Response};
use maud::html;
use palisade_os::sync::lock;
use serde::Deserialize;

use super::widgets::prose_with_commands;
use super::{PageAddress, PageRequest, document, url_encode};
use crate::App;
use crate::request_error::RequestError;
use crate::server::ClientAddress;

#[derive(Deserialize)]
pub(super) struct Login {
    token: String,
}

pub(super) async fn show(uri: Uri) -> Response {
    form(&PageAddress::from_request(&Method::GET, &uri), None)
}

/// It tells a stranger nothing, not even the name of the cluster.
pub(super) fn form(address: &PageAddress, trouble: Option<&str>) -> Response {
    let body = html! {
        header.top { strong { "Palisade" } span {} }
        main {
            section.verdict { h1 { "Log in" } @if let Some(trouble) = trouble { p role="alert" { (prose_with_commands(trouble)) } } }
            form.card method="post" action=(address.link_to(&format!("/login?next={}", url_encode(&address.path_after_login)))) {
                label for="token" { "Token" }
                p.hint #hint { (prose_with_commands("Root makes a token with `palisade web token NAME`")) }
                input #token name="token" type="password" required autofocus autocomplete="current-password" aria-describedby="hint";
                div.act { button { "Log in" } }
            }
        }
        script src=(address.link_to("/login.js")) defer {}
    };
    document(address, "Log in", &body, false)
}

pub(super) async fn log_in(
    State(app): State<Arc<App>>,
    Extension(client): Extension<ClientAddress>,
    uri: Uri,
    Form(login): Form<Login>,
) -> Result<Response, RequestError> {
    let mut access = lock(&app.authenticator);
    let visitor = access.authenticate_token(&login.token, client, Instant::now())?;
    tracing::info!("{} has logged in from {}", visitor.name, client.0);
    let (cookie, length) = access.log_in(&visitor, SystemTime::now())?;
    let address = PageAddress::from_request(&Method::POST, &uri);
    Ok(with_cookie(
        &access.sessions.cookie_name,
        &cookie,
        length,
        &address.link_to(&address.path_after_login),
    ))
}

pub(super) async fn log_out(visit: PageRequest) -> Response {
    let sessions = &mut lock(&visit.app.authenticator).sessions;
    sessions.end(&visit.user.session_cookie);
    with_cookie(&sessions.cookie_name, "", Duration::ZERO, &visit.address.link_to("/"))
}

/// With `Lax`, a link in a chat opens the page. No GET changes anything.
fn with_cookie(name: &str, value: &str, length: Duration, next: &str) -> Response {
    let cookie =
        format!("{name}={value}; Max-Age={}; Path=/; Secure; HttpOnly; SameSite=Lax", length.as_secs());
    ([(header::SET_COOKIE, cookie)], Redirect::to(next)).into_response()
}
