//! Which orders were taken: a file of `/var/lib/palisade`, written and synced before anything is done for an order, so that none is
//! taken twice, over a crash and a boot neither.
//!
//! The host's clock never makes it forget an order. An order is forgotten once a later order was made long enough after it, by the time of
//! the signer.

use std::fs;
use std::io;
use std::path::Path;
use std::time::SystemTime;

use palisade_client::format_versions::ACCEPTED_ORDERS;
use palisade_client::order::signed::SignableOrder;
use palisade_os::file::{self, Durability, FileAccess};
use palisade_os::time::{duration_ms, from_unix_ms, unix_ms};
use serde::{Deserialize, Serialize};

use super::verification::{MAX_CLOCK_SKEW, RemoteOrderError};

/// Orders that count at once: more within ten minutes are refused.
const KEPT_MAX: usize = 256;

/// The file's content.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Content {
    /// When the newest order that was taken was made, in ms since 1970.
    newest_ms: u64,
    taken: Vec<Taken>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Taken {
    nonce: String,
    expires_ms: u64,
}

/// The orders that were taken and could come again.
pub(crate) struct UsedOrders {
    path: &'static Path,
    /// Absent until the file has been read.
    content: Option<Content>,
}

impl UsedOrders {
    pub(crate) fn new(path: &'static Path) -> Self {
        Self { path, content: None }
    }

    /// Writes down that this order is taken.
    ///
    /// # Errors
    /// It was before; or nobody could know the next time.
    pub(super) fn mark_used(
        &mut self,
        written: &SignableOrder,
        now: SystemTime,
    ) -> Result<(), RemoteOrderError> {
        let before = match self.content.take() {
            Some(content) => content,
            None => read(self.path).map_err(RemoteOrderError::NotRecorded)?,
        };
        let next = before.with(written, now);
        let stored = next.and_then(|next| {
            let failed =
                |error: io::Error| RemoteOrderError::NotRecorded(format!("{}: {error}", self.path.display()));
            write(self.path, &next).map(|()| next).map_err(failed)
        });
        match stored {
            Ok(next) => {
                self.content = Some(next);
                Ok(())
            }
            // A write that failed may have been one: what the file holds is read again.
            Err(refusal @ RemoteOrderError::NotRecorded(_)) => Err(refusal),
            Err(refusal) => {
                self.content = Some(before);
                Err(refusal)
            }
        }
    }
}

impl Content {
    fn with(&self, written: &SignableOrder, now: SystemTime) -> Result<Self, RemoteOrderError> {
        let (made_ms, now_ms) = (unix_ms(written.created_at), unix_ms(now));
        let ahead_ms = duration_ms(MAX_CLOCK_SKEW);
        if now_ms.saturating_add(ahead_ms) < self.newest_ms {
            let newest = from_unix_ms(self.newest_ms);
            return Err(RemoteOrderError::ClockWentBack { newest_order_at: newest, now });
        }
        if self.taken.iter().any(|taken| taken.nonce == written.nonce) {
            return Err(RemoteOrderError::Replayed);
        }
        let newest_ms = self.newest_ms.max(made_ms);
        // Whoever still counted with one of these would be refused by the rule above.
        let mut taken: Vec<Taken> = self
            .taken
            .iter()
            .filter(|taken| taken.expires_ms.saturating_add(ahead_ms) >= newest_ms)
            .cloned()
            .collect();
        if taken.len() >= KEPT_MAX {
            return Err(RemoteOrderError::NotRecorded(format!(
                "the limit of {KEPT_MAX} commands within ten minutes is reached. Wait ten minutes, then make a new command"
            )));
        }
        taken.push(Taken { nonce: written.nonce.clone(), expires_ms: unix_ms(written.expires_at) });
        Ok(Self { newest_ms, taken })
    }
}

/// Nothing there: no order has been taken on this host.
fn read(path: &Path) -> Result<Content, String> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Content::default()),
        Err(error) => return Err(format!("{}: {error}", path.display())),
    };
    ACCEPTED_ORDERS.check_version(&bytes).map_err(|newer| format!("{}: {newer}", path.display()))?;
    serde_json::from_slice(&bytes).map_err(|error| {
        let path = path.display();
        format!("{path} is damaged ({error}). Wait until ten minutes have passed since the last signed command, then delete the file")
    })
}

fn write(path: &Path, content: &Content) -> io::Result<()> {
    file::replace(path, &serde_json::to_vec(content)?, FileAccess::Private, Durability::PowerFailure)
}
