//! Logging in and out.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use axum::extract::{Extension, Form, State};
use axum::http::{Method, Uri, header};
use axum::response::{IntoResponse, Redirect, Response};
use maud::html;
use palisade_os::sync::lock;
use serde::Deserialize;

use super::parts::prose;
use super::{Address, Visit, document, escaped};
use crate::App;
use crate::refusal::Refusal;
use crate::server::Client;

#[derive(Deserialize)]
pub(super) struct Login {
    token: String,
}

pub(super) async fn ask(uri: Uri) -> Response {
    form(&Address::of(&Method::GET, &uri), None)
}

/// It tells a stranger nothing, not even the name of the cluster.
pub(super) fn form(address: &Address, trouble: Option<&str>) -> Response {
    let body = html! {
        header.top { strong { "Palisade" } span {} }
        main {
            section.verdict { h1 { "Log in" } @if let Some(trouble) = trouble { p role="alert" { (prose(trouble)) } } }
            form.card method="post" action=(address.to(&format!("/login?next={}", escaped(&address.after_login)))) {
                label for="token" { "Token" }
                p.hint #hint { (prose("Root makes a token with `palisade web token NAME`")) }
                input #token name="token" type="password" required autofocus autocomplete="current-password" aria-describedby="hint";
                div.act { button { "Log in" } }
            }
        }
        script src=(address.to("/login.js")) defer {}
    };
    document(address, "Log in", &body, false)
}

pub(super) async fn log_in(
    State(app): State<Arc<App>>,
    Extension(client): Extension<Client>,
    uri: Uri,
    Form(login): Form<Login>,
) -> Result<Response, Refusal> {
    let mut access = lock(&app.access);
    let visitor = access.by_token(&login.token, client, Instant::now())?;
    tracing::info!("{} has logged in from {}", visitor.name, client.0);
    let (cookie, length) = access.log_in(&visitor, SystemTime::now())?;
    let address = Address::of(&Method::POST, &uri);
    Ok(with_cookie(&access.sessions.cookie_name, &cookie, length, &address.to(&address.after_login)))
}

pub(super) async fn log_out(visit: Visit) -> Response {
    let sessions = &mut lock(&visit.app.access).sessions;
    sessions.end(&visit.visitor.session);
    with_cookie(&sessions.cookie_name, "", Duration::ZERO, &visit.address.to("/"))
}

/// With `Lax`, a link in a chat opens the page. No GET changes anything.
fn with_cookie(name: &str, value: &str, length: Duration, next: &str) -> Response {
    let cookie =
        format!("{name}={value}; Max-Age={}; Path=/; Secure; HttpOnly; SameSite=Lax", length.as_secs());
    ([(header::SET_COOKIE, cookie)], Redirect::to(next)).into_response()
}
