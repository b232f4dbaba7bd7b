//! Stores the sessions of logged-in browsers, in a file that survives a restart of the server.
//!
//! A session has to keep its user's token, because the agent checks the token for each order. To keep secrets
//! out of the file (SAFE-6 in `agent/ARCHITECTURE.md`), the token is encrypted with a key derived from the
//! session cookie, and only a hash of the cookie is stored.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use palisade_client::tokens::hash_secret;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::hmac;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::request_error::{RequestError, RequestErrorKind};
use crate::{random_id, storage};

/// The limit on sessions per token. A login beyond it ends the token's oldest session.
const MAX_SESSIONS_PER_TOKEN: usize = 16;
/// The number of unsubmitted forms per session. Opening another one invalidates the oldest.
const MAX_OPEN_FORMS: usize = 16;

#[derive(Serialize, Deserialize)]
pub(crate) struct Sessions {
    /// The name of the session cookie. The name has a random suffix, because browsers share cookies between
    /// the ports of a host. Two servers reached through SSH tunnels on `localhost` would otherwise overwrite
    /// each other's cookie. The prefix `__Host-` makes browsers accept the cookie only over TLS, and only for
    /// this exact host.
    pub(crate) cookie_name: String,
    /// Keyed by a hash, so that the duration of a lookup reveals nothing about a cookie.
    #[serde(rename = "all")]
    by_cookie_hash: BTreeMap<String, Session>,
    #[serde(skip)]
    file: PathBuf,
}

#[derive(Serialize, Deserialize)]
struct Session {
    #[serde(rename = "owner")]
    token_hash: String,
    sealed_token: Vec<u8>,
    #[serde(rename = "ends")]
    expires_at: SystemTime,
    /// The ids of the forms that have been shown but not yet submitted, newest first.
    #[serde(skip)]
    open_form_ids: VecDeque<String>,
}

impl Sessions {
    pub(crate) fn load(runtime_dir: &Path) -> Self {
        let file = runtime_dir.join("sessions.json");
        let cookie_name = format!("__Host-palisade-{:.8}", random_id().unwrap_or_default());
        let sessions = storage::read(&file).unwrap_or(Self {
            cookie_name,
            by_cookie_hash: BTreeMap::new(),
            file: PathBuf::new(),
        });
        Self { file, ..sessions }
    }

    /// Starts a session, and returns the value of its cookie.
    pub(crate) fn begin(
        &mut self,
        token: &str,
        lifetime: Duration,
        now: SystemTime,
    ) -> Result<String, RequestError> {
        let token_hash = hash_secret(token);
        let cookie = random_id()?;
        self.make_room_for(&token_hash, now);
        let sealed_token = seal_token(token, &cookie).ok_or_else(|| {
            RequestErrorKind::Unavailable.with_detail("cannot encrypt the token for the session")
        })?;
        self.by_cookie_hash.insert(
            hash_secret(&cookie),
            Session { token_hash, sealed_token, expires_at: now + lifetime, open_form_ids: VecDeque::new() },
        );
        storage::write(&self.file, self);
        Ok(cookie)
    }

    /// Removes all expired sessions, and the oldest session of this token if the token has reached its limit.
    fn make_room_for(&mut self, token_hash: &str, now: SystemTime) {
        self.by_cookie_hash.retain(|_, session| session.expires_at > now);
        let sessions_of_token =
            || self.by_cookie_hash.iter().filter(|(_, session)| session.token_hash == token_hash);
        if sessions_of_token().count() >= MAX_SESSIONS_PER_TOKEN
            && let Some(oldest) =
                sessions_of_token().min_by_key(|(_, session)| session.expires_at).map(|(key, _)| key.clone())
        {
            self.by_cookie_hash.remove(&oldest);
        }
    }

    pub(crate) fn end(&mut self, cookie: &str) {
        self.by_cookie_hash.remove(&hash_secret(cookie));
        storage::write(&self.file, self);
    }

    /// Returns the token of the session with this cookie, or `None` if there is no such session or it has
    /// expired.
    pub(crate) fn token(&self, cookie: &str, now: SystemTime) -> Option<Zeroizing<String>> {
        let session =
            self.by_cookie_hash.get(&hash_secret(cookie)).filter(|session| session.expires_at > now)?;
        let (key, nonce) = derive_key(cookie)?;
        let mut sealed = Zeroizing::new(session.sealed_token.clone());
        let token = key.open_in_place(nonce, Aad::empty(), &mut sealed).ok()?;
        Some(Zeroizing::new(std::str::from_utf8(token).ok()?.to_owned()))
    }

    /// Returns a new id with which a form can be submitted once.
    pub(crate) fn issue_form_id(&mut self, cookie: &str) -> Result<String, RequestError> {
        let id = random_id()?;
        if let Some(Session { open_form_ids, .. }) = self.by_cookie_hash.get_mut(&hash_secret(cookie)) {
            open_form_ids.truncate(MAX_OPEN_FORMS - 1);
            open_form_ids.push_front(id.clone());
        }
        Ok(id)
    }

    /// Marks a form as submitted. Fails if the id is unknown or has been used already.
    pub(crate) fn consume_form_id(&mut self, cookie: &str, id: &str) -> Result<(), RequestError> {
        if let Some(session) = self.by_cookie_hash.get_mut(&hash_secret(cookie))
            && let Some(index) = session.open_form_ids.iter().position(|open_id| open_id == id)
        {
            session.open_form_ids.remove(index);
            return Ok(());
        }
        Err(RequestErrorKind::Replayed.with_detail(
            "this form was already submitted, or has expired. Check the audit log before you try again",
        ))
    }
}

fn seal_token(token: &str, cookie: &str) -> Option<Vec<u8>> {
    let (key, nonce) = derive_key(cookie)?;
    let mut sealed_token = token.as_bytes().to_vec();
    key.seal_in_place_append_tag(nonce, Aad::empty(), &mut sealed_token).ok()?;
    Some(sealed_token)
}

/// Derives a session's key from its cookie. A constant nonce is safe, because each key encrypts only one
/// message.
fn derive_key(cookie: &str) -> Option<(LessSafeKey, Nonce)> {
    let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, cookie.as_bytes()), b"palisade session");
    let key = UnboundKey::new(&CHACHA20_POLY1305, derived.as_ref()).ok()?;
    Some((LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12])))
}
