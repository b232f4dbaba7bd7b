//! Logging in and out.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::{Extension, Form, State};
use axum::http::header;
use axum::response::{IntoResponse, Redirect, Response};
use maud::html;
use serde::Deserialize;

use super::parts::prose;
use super::{Visit, document};
use crate::gate::COOKIE;
use crate::refusal::Refusal;
use crate::server::Client;
use crate::{App, locked};

#[derive(Deserialize)]
pub(super) struct Login {
    token: String,
}

pub(super) async fn ask() -> Response {
    form(None)
}

/// It tells a stranger nothing, not even the name of the cluster.
pub(super) fn form(trouble: Option<&str>) -> Response {
    let body = html! {
        header.top { strong { "Palisade" } span {} }
        main {
            section.verdict { h1 { "Log in" } @if let Some(trouble) = trouble { p role="alert" { (prose(trouble)) } } }
            form method="post" action="/login" {
                label for="token" { "Token" }
                p.hint #hint { (prose("Root makes a token with `palisade web token NAME`")) }
                input #token name="token" type="password" required autofocus autocomplete="current-password" aria-describedby="hint";
                div.act { button { "Log in" } }
            }
        }
    };
    document("Log in", &body, false)
}

pub(super) async fn log_in(
    State(app): State<Arc<App>>,
    Extension(client): Extension<Client>,
    Form(login): Form<Login>,
) -> Result<Response, Refusal> {
    let mut access = locked(&app.access);
    let visitor = access.by_token(&login.token, client, Instant::now())?;
    tracing::info!("{} has logged in from {}", visitor.name, client.0);
    let (cookie, length) = access.log_in(visitor, Instant::now())?;
    Ok(with_cookie(&cookie, length))
}

pub(super) async fn log_out(visit: Visit) -> Response {
    locked(&visit.app.access).log_out(&visit.visitor);
    with_cookie("", Duration::ZERO)
}

fn with_cookie(value: &str, length: Duration) -> Response {
    let cookie =
        format!("{COOKIE}={value}; Max-Age={}; Path=/; Secure; HttpOnly; SameSite=Strict", length.as_secs());
    ([(header::SET_COOKIE, cookie)], Redirect::to("/")).into_response()
}
