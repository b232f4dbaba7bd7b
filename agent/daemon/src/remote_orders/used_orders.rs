//! Protects against replays of signed orders (operators' commands that arrive through the broker).
//!
//! Each order has a random nonce. Before an order is carried out, its nonce is written and synced to a file
//! in `/var/lib/palisade`, so the order cannot be used twice, even after a crash or a reboot.
//!
//! This host's clock may be wrong, so it is not used to decide when a nonce can be removed. Instead, each new
//! order serves as a signed timestamp: nonces are removed if their orders expired well before the new order
//! was created.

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

/// The maximum number of stored nonces. An order is valid for ten minutes at most, so this limits the number
/// of orders in that time.
const MAX_STORED_ORDERS: usize = 256;

/// The file's content.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct UsedOrdersFile {
    /// The creation time of the newest used order, in Unix milliseconds.
    newest_ms: u64,
    #[serde(rename = "taken")]
    orders: Vec<UsedOrder>,
}

/// A used order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct UsedOrder {
    nonce: String,
    expires_ms: u64,
}

/// The used orders that could still be replayed.
pub(crate) struct UsedOrders {
    path: &'static Path,
    /// The cached content of the file, or `None` if the file has to be read.
    content: Option<UsedOrdersFile>,
}

impl UsedOrders {
    pub(crate) fn new(path: &'static Path) -> Self {
        Self { path, content: None }
    }

    /// Records on the disk that `order` has been used.
    ///
    /// # Errors
    /// Fails if the order was already used, if this host's clock has gone back, or if the order cannot be
    /// recorded.
    pub(super) fn mark_used(
        &mut self,
        order: &SignableOrder,
        now: SystemTime,
    ) -> Result<(), RemoteOrderError> {
        let previous = match self.content.take() {
            Some(content) => content,
            None => read(self.path).map_err(RemoteOrderError::NotRecorded)?,
        };
        let stored = previous.with_order(order, now).and_then(|updated| match write(self.path, &updated) {
            Ok(()) => Ok(updated),
            Err(error) => Err(RemoteOrderError::NotRecorded(format!("{}: {error}", self.path.display()))),
        });
        match stored {
            Ok(updated) => {
                self.content = Some(updated);
                Ok(())
            }
            // A failed write may still have changed the file, so the cache stays empty and the file is read
            // again next time.
            Err(error @ RemoteOrderError::NotRecorded(_)) => Err(error),
            Err(error) => {
                self.content = Some(previous);
                Err(error)
            }
        }
    }
}

impl UsedOrdersFile {
    /// Returns the content with `order` added, and without the nonces that are no longer needed.
    fn with_order(&self, order: &SignableOrder, now: SystemTime) -> Result<Self, RemoteOrderError> {
        let created_ms = unix_ms(order.created_at);
        let now_ms = unix_ms(now);
        let max_skew_ms = duration_ms(MAX_CLOCK_SKEW);
        if now_ms.saturating_add(max_skew_ms) < self.newest_ms {
            let newest = from_unix_ms(self.newest_ms);
            return Err(RemoteOrderError::ClockWentBack { newest_order_at: newest, now });
        }
        if self.orders.iter().any(|entry| entry.nonce == order.nonce) {
            return Err(RemoteOrderError::Replayed);
        }
        let newest_ms = self.newest_ms.max(created_ms);
        // Drop the orders that expired more than `MAX_CLOCK_SKEW` before the newest order was created. Such
        // an order looks unexpired only if this host's clock is more than `MAX_CLOCK_SKEW` behind
        // `newest_ms`, and in that case the `ClockWentBack` check above rejects it.
        let mut orders: Vec<UsedOrder> = self
            .orders
            .iter()
            .filter(|entry| entry.expires_ms.saturating_add(max_skew_ms) >= newest_ms)
            .cloned()
            .collect();
        if orders.len() >= MAX_STORED_ORDERS {
            return Err(RemoteOrderError::NotRecorded(format!(
                "the limit of {MAX_STORED_ORDERS} commands within ten minutes is reached. Wait ten minutes, then create a new command"
            )));
        }
        orders.push(UsedOrder { nonce: order.nonce.clone(), expires_ms: unix_ms(order.expires_at) });
        Ok(Self { newest_ms, orders })
    }
}

/// Reads the file. A missing file means that this host has not used any order yet.
fn read(path: &Path) -> Result<UsedOrdersFile, String> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(UsedOrdersFile::default()),
        Err(error) => return Err(format!("{}: {error}", path.display())),
    };
    ACCEPTED_ORDERS.check_version(&bytes).map_err(|error| format!("{}: {error}", path.display()))?;
    serde_json::from_slice(&bytes).map_err(|error| {
        let path = path.display();
        format!("{path} is damaged ({error}). Wait until ten minutes have passed since the last signed command, then delete the file")
    })
}

fn write(path: &Path, content: &UsedOrdersFile) -> io::Result<()> {
    file::replace(path, &serde_json::to_vec(content)?, FileAccess::Private, Durability::PowerFailure)
}
