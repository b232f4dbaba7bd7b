//! Showing who one is: a session, or user and password with each request.
//!
//! A login runs to its own end in a task: a command whose deadline passes meanwhile leaves no session at the service that nobody
//! knows of, and the next command finds it.
//!
//! Services answer a session that they have forgotten in many ways besides a proper 401. So a session that has led to any doubtful answer is
//! retired: the next login deletes it, in case it still exists, and makes a new one.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue, LOCATION};
use hyper::{Method, StatusCode};
use palisade_config::RedfishAuth;
use palisade_ladder::DeviceError;
use tokio::task::JoinHandle;
use tokio::time::{self, Instant};
use zeroize::Zeroizing;

use super::RedfishConfig;
use super::http::{AuthHeader, HttpConnection, HttpReply, location_path};
use super::resource::{self, ResourceLink, ServiceRoot, is_safe_local_path, link_path};
use crate::text::sanitize;
use crate::warrant::no_answer;

/// DSP0266 section 13.3.4.
const TOKEN: HeaderName = HeaderName::from_static("x-auth-token");
/// What the slowest services take for a login; after that it is begun anew.
const LOGIN_WAIT: Duration = Duration::from_secs(30);
/// A fence may be waiting for the login that follows the deletion of a retired session.
const DELETE_WAIT: Duration = Duration::from_secs(1);
/// The shortest time between two retirements, so that a fault with another cause does not lead to a login for each command.
const RETIREMENT_PAUSE: Duration = Duration::from_secs(20);
/// A session that has had no answer for longer than the slowest reading is doubtful too.
const SILENCE_MAX: Duration = Duration::from_millis(palisade_config::Redfish::SLOWEST_READING.0);
/// How long a service that had no session to give is not asked for one again.
const WITHOUT_SESSION: Duration = Duration::from_secs(60);

/// One login's state at the service.
pub(super) struct RedfishAuthenticator {
    config: Arc<RedfishConfig>,
    session: Option<Session>,
    login: Option<JoinHandle<LoggedIn>>,
    /// Until then user and password go with each request.
    basic_until: Option<Instant>,
    /// They were refused so, too.
    basic_refused: bool,
    /// A session that is no longer used, and that the service may still know.
    retired: Option<Session>,
    retired_at: Option<Instant>,
}

struct Session {
    authority: AuthHeader,
    /// Deleted when the agent takes its leave.
    location: Option<String>,
    /// The service has shown the configured UUID within this session.
    is_bound: bool,
    /// A session that the present command has made cannot be stale.
    is_from_earlier_command: bool,
    /// When the oldest request without an answer was sent.
    unanswered_since: Option<Instant>,
}

impl Session {
    /// Best effort: a service forgets an idle session by itself.
    async fn delete(self, connection: &mut HttpConnection) {
        if let Some(location) = &self.location {
            drop(connection.send_if(|| true, Method::DELETE, location, Some(&self.authority), None).await);
        }
    }
}

/// The connection comes back; no session: the service has none to give.
type LoggedIn = (HttpConnection, Result<Option<Session>, DeviceError>);

/// How a request shows who asks.
pub(super) enum Authentication {
    /// With each request anew.
    Basic(AuthHeader),
    /// By a session that this very request began.
    NewSession(AuthHeader),
    /// By a session that may have ended since.
    Session(AuthHeader),
}

impl Authentication {
    pub(super) fn header(&self) -> &AuthHeader {
        match self {
            Self::Basic(authority) | Self::NewSession(authority) | Self::Session(authority) => authority,
        }
    }
}

impl RedfishAuthenticator {
    pub(super) fn new(config: Arc<RedfishConfig>) -> Self {
        Self {
            config,
            session: None,
            login: None,
            basic_until: None,
            basic_refused: false,
            retired: None,
            retired_at: None,
        }
    }

    /// Marks the beginning of a command, and retires a session that the service has long been silent about.
    pub(super) fn begin_command(&mut self) {
        let Some(session) = &mut self.session else { return };
        session.is_from_earlier_command = true;
        if session.unanswered_since.is_some_and(|since| since.elapsed() >= SILENCE_MAX) {
            self.retire_session();
        }
    }

    pub(super) fn note_request(&mut self) {
        if let Some(session) = &mut self.session {
            session.unanswered_since.get_or_insert_with(Instant::now);
        }
    }

    pub(super) fn note_answer(&mut self) {
        if let Some(session) = &mut self.session {
            session.unanswered_since = None;
        }
    }

    /// Stops using the session after a doubtful answer. Returns whether it did, so that a new login is worth a try.
    pub(super) fn retire_session(&mut self) -> bool {
        let may_be_stale = self.session.as_ref().is_some_and(|session| session.is_from_earlier_command);
        if !may_be_stale || self.retired_at.is_some_and(|at| at.elapsed() < RETIREMENT_PAUSE) {
            return false;
        }
        self.retired = self.session.take();
        self.retired_at = Some(Instant::now());
        true
    }

    /// Logs in if need be, on this connection.
    pub(super) async fn authenticate(
        &mut self,
        connection: &mut HttpConnection,
    ) -> Result<Authentication, DeviceError> {
        if let Some(session) = &self.session {
            return Ok(Authentication::Session(session.authority.clone()));
        }
        if self.config.settings.auth == RedfishAuth::Basic
            || self.basic_until.is_some_and(|until| Instant::now() < until)
        {
            return Ok(Authentication::Basic(basic(&self.config)?));
        }
        // One that an earlier command began may have made a session that has ended since.
        let begun_now = self.login.is_none();
        match self.finish_login(connection).await {
            // Some services refuse a session and take user and password. A wrong password is tried so once: services lock accounts.
            Err(DeviceError::LoginRefused { .. }) if !self.basic_refused => {}
            Err(failure) => return Err(failure),
            Ok(()) => {}
        }
        match &self.session {
            Some(session) if begun_now => Ok(Authentication::NewSession(session.authority.clone())),
            Some(session) => Ok(Authentication::Session(session.authority.clone())),
            None => {
                self.basic_until = Some(Instant::now() + WITHOUT_SESSION);
                Ok(Authentication::Basic(basic(&self.config)?))
            }
        }
    }

    /// Ends with a session, or without one that the service would have.
    async fn finish_login(&mut self, connection: &mut HttpConnection) -> Result<(), DeviceError> {
        if self.login.is_none() {
            let Some(sessions) = sessions(connection).await? else { return Ok(()) };
            let fresh = connection.new_to_same_service();
            let mut connection = std::mem::replace(connection, fresh);
            let config = Arc::clone(&self.config);
            let retired = self.retired.take();
            self.login = Some(tokio::spawn(async move {
                if let Some(retired) = retired {
                    drop(time::timeout(DELETE_WAIT, retired.delete(&mut connection)).await);
                }
                let made = time::timeout(LOGIN_WAIT, log_in(&config, &mut connection, &sessions)).await;
                (connection, made.unwrap_or_else(|_| Err(no_answer(LOGIN_WAIT))))
            }));
        }
        let Some(login) = &mut self.login else { return Ok(()) };
        let ended = login.await;
        self.login = None;
        let Ok((back, made)) = ended else { return Err(DeviceError::Cancelled) };
        *connection = back;
        self.session = made?;
        self.basic_refused &= self.session.is_none();
        Ok(())
    }

    /// User and password with a request are not taken either.
    pub(super) fn note_basic_refused(&mut self) {
        (self.basic_refused, self.basic_until) = (true, None);
    }

    /// SAFE-4: whether the service has shown the configured UUID within the present session. No other service accepts its token.
    pub(super) fn is_identity_verified(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.is_bound)
    }

    pub(super) fn set_identity_verified(&mut self, is_bound: bool) {
        if let Some(session) = &mut self.session {
            session.is_bound = is_bound;
        }
    }

    /// The service knows the session no more.
    pub(super) fn forget_session(&mut self) {
        self.session = None;
    }

    /// Gives the session back, also one that is only being made.
    pub(super) async fn log_out(&mut self, connection: &mut HttpConnection) {
        if self.login.is_some() && self.finish_login(connection).await.is_err() {
            return;
        }
        if let Some(session) = self.session.take().or_else(|| self.retired.take()) {
            session.delete(connection).await;
        }
    }
}

/// User and password with a request (RFC 7617).
fn basic(config: &RedfishConfig) -> Result<AuthHeader, DeviceError> {
    let mut pair = Zeroizing::new(config.settings.user.clone().into_bytes());
    pair.push(b':');
    pair.extend_from_slice(config.password.expose());
    let encoded = Zeroizing::new(format!("Basic {}", BASE64_STANDARD.encode(&*pair)));
    let mut value = HeaderValue::from_str(&encoded).map_err(|_| DeviceError::MalformedResponse {
        detail: "the user name or password has a character that HTTP does not allow".to_owned(),
    })?;
    value.set_sensitive(true);
    Ok((AUTHORIZATION, value))
}

/// DSP8010, Session.
#[derive(serde::Serialize)]
struct Login<'c> {
    #[serde(rename = "UserName")]
    user: &'c str,
    #[serde(rename = "Password")]
    password: &'c str,
}

/// A body that is wiped once it was sent.
struct Wiped(Zeroizing<String>);

impl AsRef<[u8]> for Wiped {
    fn as_ref(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

/// Where most services have them, for one that shows its root to nobody without a login.
const USUAL_SESSIONS: &str = "/redfish/v1/SessionService/Sessions";

/// DSP0266 section 13.3.4: a session is made at the Sessions that the root links to.
async fn sessions(connection: &mut HttpConnection) -> Result<Option<String>, DeviceError> {
    let root = connection.get(super::driver::SERVICE_ROOT, None).await?;
    if [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&root.status) {
        return Ok(Some(USUAL_SESSIONS.to_owned()));
    }
    if !root.status.is_success() {
        // The request with user and password that follows is repeated if the fault is transient, and explains it otherwise.
        return Ok(None);
    }
    let root: ServiceRoot = resource::parse_json("the service root", &root.body)
        .map_err(|detail| DeviceError::MalformedResponse { detail: sanitize(&detail) })?;
    let sessions = root.links.unwrap_or_default().sessions;
    sessions.map(|sessions| link_path("Sessions", Some(sessions))).transpose()
}

async fn log_in(
    config: &RedfishConfig,
    connection: &mut HttpConnection,
    sessions: &str,
) -> Result<Option<Session>, DeviceError> {
    let password = core::str::from_utf8(config.password.expose()).unwrap_or_default();
    let body = serde_json::to_string(&Login { user: &config.settings.user, password }).map_err(|error| {
        DeviceError::MalformedResponse {
            detail: format!("cannot create the login request for the Redfish service: {error}"),
        }
    })?;
    let body = Bytes::from_owner(Wiped(Zeroizing::new(body)));
    let reply = connection.send_if(|| true, Method::POST, sessions, None, Some(body)).await?;
    if has_none_left(&reply) {
        return Ok(None);
    }
    if !reply.status.is_success()
        && let Some(obstacle) = resource::known_obstacle(&reply.body)
    {
        return Err(DeviceError::Refused { code: obstacle.to_owned() });
    }
    // SAFE-6: a service may repeat in its words what it was given, so none of them are passed on.
    let said = format!("Sessions: {}", reply.status);
    match reply.status {
        status if status.is_success() => {}
        StatusCode::BAD_REQUEST | StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            return Err(DeviceError::LoginRefused { step: said });
        }
        // The service has no sessions, or cannot make one now.
        _ => return Ok(None),
    }
    let Some(token) = reply.headers.get(TOKEN) else { return Ok(None) };
    let mut token = token.clone();
    token.set_sensitive(true);
    Ok(Some(Session {
        authority: (TOKEN, token),
        location: location(&reply),
        is_bound: false,
        is_from_earlier_command: false,
        unanswered_since: None,
    }))
}

/// Services allow a handful of sessions; DSP8011 has a message for when they are used up.
fn has_none_left(reply: &HttpReply) -> bool {
    let used_up = [StatusCode::SERVICE_UNAVAILABLE, StatusCode::INSUFFICIENT_STORAGE];
    !reply.status.is_success()
        && (used_up.contains(&reply.status)
            || resource::error_id(&reply.body).is_some_and(|id| id.ends_with(".SessionLimitExceeded")))
}

fn location(reply: &HttpReply) -> Option<String> {
    let in_header = reply.headers.get(LOCATION).and_then(|location| location.to_str().ok());
    let location = match in_header {
        Some(location) => location_path(location).to_owned(),
        None => resource::parse_json::<ResourceLink>("Session", &reply.body).ok()?.id,
    };
    is_safe_local_path(&location).then_some(location)
}
