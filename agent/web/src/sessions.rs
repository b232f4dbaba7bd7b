//! The logins of browsers. The file has each token only sealed with its cookie, and each cookie only as a hash (SAFE-6).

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

/// Sessions of one token. Another login ends the oldest one.
const SESSIONS_OF_TOKEN: usize = 16;
/// Forms of one session that may be open at once.
const FORMS: usize = 16;

#[derive(Serialize, Deserialize)]
pub(crate) struct Sessions {
    /// Browsers share cookies between the ports of a host, so two servers behind two tunnels need two names. With the prefix `__Host-`,
    /// browsers accept the cookie only over TLS, and only for exactly this host.
    pub(crate) cookie_name: String,
    /// By the hash of their cookie, so that the time of a search tells nothing about a cookie.
    all: BTreeMap<String, Session>,
    #[serde(skip)]
    file: PathBuf,
}

#[derive(Serialize, Deserialize)]
struct Session {
    /// The hash of the token.
    owner: String,
    sealed_token: Vec<u8>,
    ends: SystemTime,
    /// The ids of the forms that were shown and not sent yet.
    #[serde(skip)]
    forms: VecDeque<String>,
}

impl Sessions {
    pub(crate) fn load(folder: &Path) -> Self {
        let file = folder.join("sessions.json");
        let cookie_name = format!("__Host-palisade-{:.8}", random_id().unwrap_or_default());
        let sessions =
            storage::read(&file).unwrap_or(Self { cookie_name, all: BTreeMap::new(), file: PathBuf::new() });
        Self { file, ..sessions }
    }

    /// Returns the value of the cookie.
    pub(crate) fn begin(
        &mut self,
        token: &str,
        length: Duration,
        now: SystemTime,
    ) -> Result<String, RequestError> {
        let (owner, cookie) = (hash_secret(token), random_id()?);
        self.all.retain(|_, session| session.ends > now);
        let own = || self.all.iter().filter(|(_, session)| session.owner == owner);
        if own().count() >= SESSIONS_OF_TOKEN
            && let Some(oldest) = own().min_by_key(|(_, session)| session.ends).map(|(key, _)| key.clone())
        {
            self.all.remove(&oldest);
        }
        let mut sealed_token = token.as_bytes().to_vec();
        key(&cookie)
            .and_then(|(key, nonce)| {
                key.seal_in_place_append_tag(nonce, Aad::empty(), &mut sealed_token).ok()
            })
            .ok_or_else(|| RequestErrorKind::Unavailable.with_detail("the token cannot be sealed"))?;
        self.all.insert(
            hash_secret(&cookie),
            Session { owner, sealed_token, ends: now + length, forms: VecDeque::new() },
        );
        storage::write(&self.file, self);
        Ok(cookie)
    }

    pub(crate) fn end(&mut self, cookie: &str) {
        self.all.remove(&hash_secret(cookie));
        storage::write(&self.file, self);
    }

    /// `None`: the session has ended.
    pub(crate) fn token(&self, cookie: &str, now: SystemTime) -> Option<Zeroizing<String>> {
        let session = self.all.get(&hash_secret(cookie)).filter(|session| session.ends > now)?;
        let (mut sealed, (key, nonce)) = (Zeroizing::new(session.sealed_token.clone()), key(cookie)?);
        let token = key.open_in_place(nonce, Aad::empty(), &mut sealed).ok()?;
        Some(Zeroizing::new(std::str::from_utf8(token).ok()?.to_owned()))
    }

    /// The id of a form that can be sent once.
    pub(crate) fn issue_form_id(&mut self, cookie: &str) -> Result<String, RequestError> {
        let id = random_id()?;
        if let Some(Session { forms, .. }) = self.all.get_mut(&hash_secret(cookie)) {
            forms.truncate(FORMS - 1);
            forms.push_front(id.clone());
        }
        Ok(id)
    }

    pub(crate) fn consume_form_id(&mut self, cookie: &str, id: &str) -> Result<(), RequestError> {
        let forms = self.all.get_mut(&hash_secret(cookie)).map(|session| &mut session.forms);
        forms.and_then(|forms| forms.remove(forms.iter().position(|open| open == id)?)).map(drop).ok_or_else(
            || {
                RequestErrorKind::Replayed.with_detail(
                    "this form was sent before, or is too old. Look at the actions before you repeat it",
                )
            },
        )
    }
}

/// Each key seals one text, so its nonce need not change.
fn key(cookie: &str) -> Option<(LessSafeKey, Nonce)> {
    let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, cookie.as_bytes()), b"palisade session");
    let key = UnboundKey::new(&CHACHA20_POLY1305, derived.as_ref()).ok()?;
    Some((LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12])))
}
