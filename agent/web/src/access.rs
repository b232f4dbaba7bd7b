//! Who asks: by a token, or by the session that a login with a token has begun.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use palisade_client::tokens::{TokenError, TokenRole, TokenStore};
use palisade_config::OrderKind;
use zeroize::Zeroizing;

use crate::request_error::{RequestError, RequestErrorKind};
use crate::server::ClientAddress;
use crate::sessions::Sessions;

/// The length of a session that can only read: a shift.
const SESSION_TO_READ: Duration = Duration::from_secs(8 * 3600);
/// The length of a session that can act.
const SESSION_TO_ACT: Duration = Duration::from_secs(3600);
/// A client that has shown so many wrong tokens is told to wait for the end of [`AUTH_FAILURE_PERIOD`]. A valid token still counts, because
/// all clients behind a proxy have one address.
pub(crate) const MAX_AUTH_FAILURES: u32 = 10;
pub(crate) const AUTH_FAILURE_PERIOD: Duration = Duration::from_secs(60);
/// Clients whose failures are remembered. A token cannot be guessed anyway.
const CLIENTS_MAX: usize = 4096;

/// The holder of a valid token.
#[derive(Clone)]
pub(crate) struct AuthenticatedUser {
    pub(crate) name: String,
    pub(crate) role: TokenRole,
    /// The agent checks it again before it carries out an order.
    pub(crate) token: Zeroizing<String>,
    /// The value of the cookie. It is empty for a program.
    pub(crate) session_cookie: String,
}

impl AuthenticatedUser {
    /// Whether the visitor may give any order at all.
    pub(crate) fn check_may_order(&self) -> Result<(), RequestError> {
        if self.role == TokenRole::View { self.check_may_give(OrderKind::Fence) } else { Ok(()) }
    }

    pub(crate) fn check_may_give(&self, verb: OrderKind) -> Result<(), RequestError> {
        let Self { name, role, .. } = self;
        if role.can_give(verb) {
            return Ok(());
        }
        let needed = if verb.is_drill() {
            "drills need the role drill or operate"
        } else if verb == OrderKind::Confirm {
            "only the role admin may confirm that a host is off"
        } else {
            "actions need the role operate"
        };
        Err(RequestErrorKind::WrongRole
            .with_detail(format!("the token of {name} has the role {role}, and {needed}")))
    }
}

pub(crate) struct Authenticator {
    file: PathBuf,
    /// The inode, the size and the time of the last change of the file when it was read.
    version: Option<(u64, u64, i64, i64)>,
    tokens: TokenStore,
    pub(crate) sessions: Sessions,
    /// When the first failure of a client was, and how many there were.
    failures: BTreeMap<ClientAddress, (Instant, u32)>,
}

impl Authenticator {
    pub(crate) fn new(file: PathBuf, kept: &Path) -> Self {
        Self {
            file,
            version: None,
            tokens: TokenStore::default(),
            sessions: Sessions::load(kept),
            failures: BTreeMap::new(),
        }
    }

    pub(crate) fn authenticate_token(
        &mut self,
        token: &str,
        client: ClientAddress,
        now: Instant,
    ) -> Result<AuthenticatedUser, RequestError> {
        self.holder(token).map_err(|wrong| {
            self.failures.retain(|_, (first, _)| now.duration_since(*first) < AUTH_FAILURE_PERIOD);
            if self.failures.len() >= CLIENTS_MAX && !self.failures.contains_key(&client) {
                return wrong;
            }
            let (_, count) = self.failures.entry(client).or_insert((now, 0));
            *count = count.saturating_add(1);
            if *count <= MAX_AUTH_FAILURES {
                wrong
            } else {
                RequestErrorKind::TooManyLogins
                    .with_detail(format!("{}. This address has sent many wrong tokens", wrong.detail))
            }
        })
    }

    /// Begins a session. Returns the value of its cookie, and its length.
    pub(crate) fn log_in(
        &mut self,
        visitor: &AuthenticatedUser,
        now: SystemTime,
    ) -> Result<(String, Duration), RequestError> {
        let length = if visitor.role == TokenRole::View { SESSION_TO_READ } else { SESSION_TO_ACT };
        Ok((self.sessions.begin(&visitor.token, length, now)?, length))
    }

    /// A session ends at once when its token is revoked.
    pub(crate) fn authenticate_session(
        &mut self,
        cookie: &str,
        now: SystemTime,
    ) -> Result<AuthenticatedUser, RequestError> {
        let token = self
            .sessions
            .token(cookie, now)
            .ok_or_else(|| RequestErrorKind::Expired.with_detail("the session has ended"))?;
        Ok(AuthenticatedUser { session_cookie: cookie.to_owned(), ..self.holder(&token)? })
    }

    fn holder(&mut self, token: &str) -> Result<AuthenticatedUser, RequestError> {
        let file = std::fs::metadata(&self.file).ok();
        let version = file.map(|file| (file.ino(), file.size(), file.ctime(), file.ctime_nsec()));
        if version != self.version {
            self.version = version;
            self.tokens = TokenStore::read(&self.file).unwrap_or_else(|why| {
                tracing::error!("no token is accepted: {why}");
                TokenStore::default()
            });
        }
        let found =
            self.tokens.authenticate(token, SystemTime::now()).map_err(|rejected| match rejected {
                TokenError::Unknown => RequestErrorKind::WrongToken.with_detail(rejected.to_string()),
                TokenError::Expired { .. } => RequestErrorKind::Expired.with_detail(rejected.to_string()),
            })?;
        let token = Zeroizing::new(token.to_owned());
        Ok(AuthenticatedUser {
            name: found.name.clone(),
            role: found.role,
            token,
            session_cookie: String::new(),
        })
    }
}
