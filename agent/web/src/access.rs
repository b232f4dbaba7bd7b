//! Authenticates requests, and checks which orders a user may give. An *order* is an operator's command to
//! the cluster, such as "drain this host".
//!
//! An API client sends its token with every request. A browser sends the token once, to log in, and then uses
//! a session cookie. Both are checked against the current token file, so a revoked token stops working at
//! once.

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

/// How long the session of a read-only user lasts: one work shift.
const READ_ONLY_SESSION_LIFETIME: Duration = Duration::from_secs(8 * 3600);
/// How long the session of a user who may give orders lasts.
const OPERATOR_SESSION_LIFETIME: Duration = Duration::from_secs(3600);
/// After this many invalid tokens within [`AUTH_FAILURE_PERIOD`], a client is told to wait. Valid tokens are
/// still accepted, because all users behind a proxy share one address and must not lock each other out.
pub(crate) const MAX_AUTH_FAILURES: u32 = 10;
pub(crate) const AUTH_FAILURE_PERIOD: Duration = Duration::from_secs(60);
/// Limits the memory used for counting failures. Further clients are not rate-limited, which is acceptable
/// because tokens are too long to guess.
const MAX_TRACKED_CLIENTS: usize = 4096;

/// The holder of a valid token.
#[derive(Clone)]
pub(crate) struct AuthenticatedUser {
    pub(crate) name: String,
    pub(crate) role: TokenRole,
    /// Sent along with each order, because the agent checks the token again.
    pub(crate) token: Zeroizing<String>,
    /// The value of the session cookie. Empty for an API client, which has no session.
    pub(crate) session_cookie: String,
}

impl AuthenticatedUser {
    /// Fails for a read-only user.
    pub(crate) fn check_may_order(&self) -> Result<(), RequestError> {
        if self.role == TokenRole::View {
            // This role may not give any order. Checking an arbitrary kind of order produces the right error
            // message.
            return self.check_may_give(OrderKind::Fence);
        }
        Ok(())
    }

    /// Fails unless the user's role permits this kind of order.
    pub(crate) fn check_may_give(&self, kind: OrderKind) -> Result<(), RequestError> {
        let Self { name, role, .. } = self;
        if role.can_give(kind) {
            return Ok(());
        }
        let requirement = if kind.is_drill() {
            "drills require the role drill or operate"
        } else if kind == OrderKind::Confirm {
            "only the role admin may confirm that a host is off"
        } else {
            "actions require the role operate"
        };
        Err(RequestErrorKind::WrongRole
            .with_detail(format!("the token of {name} has the role {role}, but {requirement}")))
    }
}

/// File metadata that changes whenever the token file is modified or replaced.
#[derive(PartialEq, Eq)]
struct FileVersion {
    inode: u64,
    size: u64,
    ctime: i64,
    ctime_nsec: i64,
}

impl FileVersion {
    fn read(path: &Path) -> Option<Self> {
        let metadata = std::fs::metadata(path).ok()?;
        Some(Self {
            inode: metadata.ino(),
            size: metadata.size(),
            ctime: metadata.ctime(),
            ctime_nsec: metadata.ctime_nsec(),
        })
    }
}

/// The invalid tokens that one client has sent in the current [`AUTH_FAILURE_PERIOD`].
struct AuthFailures {
    first_at: Instant,
    count: u32,
}

pub(crate) struct Authenticator {
    token_file: PathBuf,
    /// The version of `token_file` from which `tokens` was read.
    loaded_version: Option<FileVersion>,
    tokens: TokenStore,
    pub(crate) sessions: Sessions,
    failures: BTreeMap<ClientAddress, AuthFailures>,
}

impl Authenticator {
    pub(crate) fn new(token_file: PathBuf, runtime_dir: &Path) -> Self {
        Self {
            token_file,
            loaded_version: None,
            tokens: TokenStore::default(),
            sessions: Sessions::load(runtime_dir),
            failures: BTreeMap::new(),
        }
    }

    /// Returns the holder of `token`. An invalid token counts towards the rate limit of `client`.
    pub(crate) fn authenticate_token(
        &mut self,
        token: &str,
        client: ClientAddress,
        now: Instant,
    ) -> Result<AuthenticatedUser, RequestError> {
        let error = match self.look_up_token(token) {
            Ok(user) => return Ok(user),
            Err(error) => error,
        };
        let failure_count = self.record_failure(client, now);
        if failure_count.is_some_and(|count| count > MAX_AUTH_FAILURES) {
            return Err(RequestErrorKind::TooManyLogins.with_detail(format!(
                "{}. Too many invalid tokens have come from this address",
                error.detail
            )));
        }
        Err(error)
    }

    /// Counts a failure, and returns the client's total in the current period. Returns `None` if there is no
    /// room to track another client.
    fn record_failure(&mut self, client: ClientAddress, now: Instant) -> Option<u32> {
        self.failures.retain(|_, failures| now.duration_since(failures.first_at) < AUTH_FAILURE_PERIOD);
        if self.failures.len() >= MAX_TRACKED_CLIENTS && !self.failures.contains_key(&client) {
            return None;
        }
        let failures = self.failures.entry(client).or_insert(AuthFailures { first_at: now, count: 0 });
        failures.count = failures.count.saturating_add(1);
        Some(failures.count)
    }

    /// Starts a session. Returns the value of the session cookie and the session's lifetime.
    pub(crate) fn log_in(
        &mut self,
        user: &AuthenticatedUser,
        now: SystemTime,
    ) -> Result<(String, Duration), RequestError> {
        let lifetime =
            if user.role == TokenRole::View { READ_ONLY_SESSION_LIFETIME } else { OPERATOR_SESSION_LIFETIME };
        let cookie = self.sessions.begin(&user.token, lifetime, now)?;
        Ok((cookie, lifetime))
    }

    /// Returns the user of a session. Fails if the session has expired or its token is no longer valid.
    pub(crate) fn authenticate_session(
        &mut self,
        cookie: &str,
        now: SystemTime,
    ) -> Result<AuthenticatedUser, RequestError> {
        let Some(token) = self.sessions.token(cookie, now) else {
            return Err(RequestErrorKind::Expired.with_detail("your session has expired. Log in again"));
        };
        Ok(AuthenticatedUser { session_cookie: cookie.to_owned(), ..self.look_up_token(&token)? })
    }

    fn look_up_token(&mut self, token: &str) -> Result<AuthenticatedUser, RequestError> {
        self.reload_tokens_if_changed();
        let entry = self.tokens.authenticate(token, SystemTime::now()).map_err(|error| match error {
            TokenError::Unknown => RequestErrorKind::WrongToken.with_detail(error.to_string()),
            TokenError::Expired { .. } => RequestErrorKind::Expired.with_detail(error.to_string()),
        })?;
        Ok(AuthenticatedUser {
            name: entry.name.clone(),
            role: entry.role,
            token: Zeroizing::new(token.to_owned()),
            session_cookie: String::new(),
        })
    }

    fn reload_tokens_if_changed(&mut self) {
        let version = FileVersion::read(&self.token_file);
        if version == self.loaded_version {
            return;
        }
        self.loaded_version = version;
        self.tokens = TokenStore::read(&self.token_file).unwrap_or_else(|error| {
            tracing::error!("cannot read the tokens, so all logins will fail: {error}");
            TokenStore::default()
        });
    }
}
