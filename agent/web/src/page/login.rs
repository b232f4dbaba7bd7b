//! The login form, and the handlers that start and end a browser's session.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use axum::extract::{Extension, Form, State};
use axum::http::{Method, Uri, header};
use axum::response::{IntoResponse, Redirect, Response};
use maud::html;
use palisade_os::sync::lock;
use serde::Deserialize;

use super::widgets::prose_with_commands;
use super::{PageAddress, PageRequest, Refresh, document, url_encode};
use crate::App;
use crate::request_error::RequestError;
use crate::server::ClientAddress;

#[derive(Deserialize)]
pub(super) struct LoginForm {
    token: String,
}

pub(super) async fn show(uri: Uri) -> Response {
    form(&PageAddress::from_request(&Method::GET, &uri), None)
}

/// Renders the login form. Anyone can see it, so it reveals nothing about the cluster, not even its name.
pub(super) fn form(address: &PageAddress, error: Option<&str>) -> Response {
    let submit_url = address.link_to(&format!("/login?next={}", url_encode(&address.path_after_login)));
    let body = html! {
        header.top { strong { "Palisade" } span {} }
        main {
            section.verdict {
                h1 { "Log in" }
                @if let Some(error) = error { p role="alert" { (prose_with_commands(error)) } }
            }
            form.card method="post" action=(submit_url) {
                label for="token" { "Token" }
                p.hint #hint { (prose_with_commands("To create a token, run `palisade web token NAME` as root on this host.")) }
                input #token name="token" type="password" required autofocus
                    autocomplete="current-password" aria-describedby="hint";
                div.act { button { "Log in" } }
            }
        }
        script src=(address.link_to("/login.js")) defer {}
    };
    document(address, "Log in", &body, Refresh::Never)
}

pub(super) async fn log_in(
    State(app): State<Arc<App>>,
    Extension(client): Extension<ClientAddress>,
    uri: Uri,
    Form(login): Form<LoginForm>,
) -> Result<Response, RequestError> {
    let mut authenticator = lock(&app.authenticator);
    let user = authenticator.authenticate_token(&login.token, client, Instant::now())?;
    tracing::info!("{} has logged in from {}", user.name, client.0);
    let (cookie, lifetime) = authenticator.log_in(&user, SystemTime::now())?;
    let address = PageAddress::from_request(&Method::POST, &uri);
    Ok(redirect_with_cookie(
        &authenticator.sessions.cookie_name,
        &cookie,
        lifetime,
        &address.link_to(&address.path_after_login),
    ))
}

pub(super) async fn log_out(request: PageRequest) -> Response {
    let sessions = &mut lock(&request.app.authenticator).sessions;
    sessions.end(&request.user.session_cookie);
    redirect_with_cookie(&sessions.cookie_name, "", Duration::ZERO, &request.address.link_to("/"))
}

/// Redirects to `location` and sets the session cookie. A lifetime of zero deletes the cookie.
///
/// `SameSite=Lax` keeps the user logged in when following a link from another site, such as a chat message.
/// This is safe because no GET request changes anything.
fn redirect_with_cookie(name: &str, value: &str, lifetime: Duration, location: &str) -> Response {
    let cookie =
        format!("{name}={value}; Max-Age={}; Path=/; Secure; HttpOnly; SameSite=Lax", lifetime.as_secs());
    ([(header::SET_COOKIE, cookie)], Redirect::to(location)).into_response()
}
