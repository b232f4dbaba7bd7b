//! Who asks: by a token, or by the session that a login with a token has begun.

use std::collections::{BTreeMap, VecDeque};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use palisade_client::tokens::{Rejected, Role, Tokens, hash};
use palisade_core::config::Verb;
use zeroize::Zeroizing;

use crate::random_id;
use crate::refusal::{Reason, Refusal};
use crate::server::Client;

/// The length of a session that can only read: a shift.
const SESSION_TO_READ: Duration = Duration::from_secs(8 * 3600);
/// The length of a session that can act.
const SESSION_TO_ACT: Duration = Duration::from_secs(3600);
/// Sessions of one token. Another login ends the oldest one.
const SESSIONS_OF_TOKEN: usize = 16;
/// Forms of one session that may be open at once.
const FORMS: usize = 16;
/// A client that has shown so many wrong tokens has to wait for the end of [`FAILURE_PERIOD`].
pub(crate) const FAILURES_MAX: u32 = 10;
pub(crate) const FAILURE_PERIOD: Duration = Duration::from_secs(60);
/// Clients whose failures are remembered. A token cannot be guessed anyway.
const CLIENTS_MAX: usize = 4096;

/// The holder of a valid token.
#[derive(Clone)]
pub(crate) struct Visitor {
    pub(crate) name: String,
    pub(crate) role: Role,
    /// The agent checks it again before it carries out an order.
    pub(crate) token: Zeroizing<String>,
    /// The value of the cookie. A program has none.
    pub(crate) session: Option<String>,
}

impl Visitor {
    /// Whether the visitor may give any order at all.
    pub(crate) fn may_order(&self) -> Result<(), Refusal> {
        if self.role == Role::View { self.may_give(Verb::Fence) } else { Ok(()) }
    }

    pub(crate) fn may_give(&self, verb: Verb) -> Result<(), Refusal> {
        let Self { name, role, .. } = self;
        if role.may_give(verb) {
            return Ok(());
        }
        let needed = if verb.is_drill() {
            "drills need the role drill or operate"
        } else {
            "orders need the role operate"
        };
        Err(Reason::WrongRole.because(format!("the token of {name} has the role {role}, and {needed}")))
    }
}

struct Session {
    token: Zeroizing<String>,
    ends: Instant,
    /// The ids of the forms that were shown and not sent yet.
    forms: VecDeque<String>,
}

pub(crate) struct Access {
    file: PathBuf,
    /// The inode, the size and the time of the last change of the file when it was read.
    version: Option<(u64, u64, i64, i64)>,
    tokens: Tokens,
    /// By the hash of their cookie, so that the time of a search tells nothing about a cookie.
    sessions: BTreeMap<String, Session>,
    /// When the first failure of a client was, and how many there were.
    failures: BTreeMap<Client, (Instant, u32)>,
}

impl Access {
    pub(crate) fn new(file: PathBuf) -> Self {
        let (sessions, failures) = Default::default();
        Self { file, version: None, tokens: Tokens::default(), sessions, failures }
    }

    pub(crate) fn by_token(&mut self, token: &str, client: Client, now: Instant) -> Result<Visitor, Refusal> {
        self.failures.retain(|_, (first, _)| now.duration_since(*first) < FAILURE_PERIOD);
        if self.failures.get(&client).is_some_and(|(_, count)| *count >= FAILURES_MAX) {
            return Err(Reason::TooManyLogins.because("too many wrong tokens. Try again in a minute"));
        }
        self.holder(token).inspect_err(|_| {
            if self.failures.len() < CLIENTS_MAX || self.failures.contains_key(&client) {
                self.failures.entry(client).or_insert((now, 0)).1 += 1;
            }
        })
    }

    /// Begins a session. Returns the value of its cookie, and its length.
    pub(crate) fn log_in(&mut self, visitor: Visitor, now: Instant) -> Result<(String, Duration), Refusal> {
        self.sessions.retain(|_, session| session.ends > now);
        let own = || self.sessions.iter().filter(|(_, session)| hash(&session.token) == hash(&visitor.token));
        if own().count() >= SESSIONS_OF_TOKEN
            && let Some(oldest) = own().min_by_key(|(_, session)| session.ends).map(|(key, _)| key.clone())
        {
            self.sessions.remove(&oldest);
        }
        let length = if visitor.role == Role::View { SESSION_TO_READ } else { SESSION_TO_ACT };
        let cookie = random_id()?;
        let session = Session { token: visitor.token, ends: now + length, forms: VecDeque::new() };
        self.sessions.insert(hash(&cookie), session);
        Ok((cookie, length))
    }

    pub(crate) fn log_out(&mut self, visitor: &Visitor) {
        if let Some(cookie) = &visitor.session {
            self.sessions.remove(&hash(cookie));
        }
    }

    /// A session ends at once when its token is revoked.
    pub(crate) fn by_session(&mut self, cookie: &str, now: Instant) -> Result<Visitor, Refusal> {
        let session = self.sessions.get(&hash(cookie)).filter(|session| session.ends > now);
        let token = session.ok_or_else(|| Reason::Expired.because("the session has ended"))?.token.clone();
        Ok(Visitor { session: Some(cookie.to_owned()), ..self.holder(&token)? })
    }

    /// The id of a form that can be sent once.
    pub(crate) fn open_form(&mut self, visitor: &Visitor) -> Result<String, Refusal> {
        let id = random_id()?;
        if let Some(forms) = self.forms(visitor) {
            forms.truncate(FORMS - 1);
            forms.push_front(id.clone());
        }
        Ok(id)
    }

    pub(crate) fn close_form(&mut self, visitor: &Visitor, id: &str) -> Result<(), Refusal> {
        let closed =
            self.forms(visitor).and_then(|forms| forms.remove(forms.iter().position(|open| open == id)?));
        closed.map(drop).ok_or_else(|| {
            Reason::Replayed
                .because("this form was sent before, or is too old. Look at the orders before you repeat it")
        })
    }

    fn forms(&mut self, visitor: &Visitor) -> Option<&mut VecDeque<String>> {
        Some(&mut self.sessions.get_mut(&hash(visitor.session.as_ref()?))?.forms)
    }

    fn holder(&mut self, token: &str) -> Result<Visitor, Refusal> {
        let file = std::fs::metadata(&self.file).ok();
        let version = file.map(|file| (file.ino(), file.size(), file.ctime(), file.ctime_nsec()));
        if version != self.version {
            self.version = version;
            self.tokens = Tokens::read(&self.file).unwrap_or_else(|why| {
                tracing::error!("no token is accepted: {why}");
                Tokens::default()
            });
        }
        let found = self.tokens.holder(token, SystemTime::now()).map_err(|rejected| match rejected {
            Rejected::Unknown => Reason::WrongToken.because(rejected.to_string()),
            Rejected::Expired { .. } => Reason::Expired.because(rejected.to_string()),
        })?;
        let token = Zeroizing::new(token.to_owned());
        Ok(Visitor { name: found.name.clone(), role: found.role, token, session: None })
    }
}
