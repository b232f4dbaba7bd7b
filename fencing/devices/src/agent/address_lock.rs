//! Ensures that only one fence agent at a time talks to the device at a given address.
//!
//! Several hosts can share one device, such as a power strip, and many of these devices reject a second login
//! while one is active. The lock has two priorities. The commands of a fence (off, on and read) go first, and
//! a periodic check of the device has to release the lock as soon as such a command is waiting.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use palisade_os::sync::lock;
use tokio::sync::{Semaphore, SemaphorePermit, watch};

/// All locks of this process, by device address.
static LOCKS: Mutex<BTreeMap<String, Weak<AddressLock>>> = Mutex::new(BTreeMap::new());

/// The lock that all drivers for one device address share.
pub(super) struct AddressLock {
    semaphore: Semaphore,
    /// The number of commands that hold the lock or are waiting for it.
    pending_commands: watch::Sender<usize>,
}

/// Exclusive access to the device, which is released on drop.
pub(super) struct AddressGuard<'a>(
    #[allow(dead_code, reason = "the permit is only held until it is dropped")] SemaphorePermit<'a>,
);

/// Decrements the number of pending commands on drop, so that the count stays right if a command is
/// cancelled.
struct PendingCommand<'a>(&'a AddressLock);

impl Drop for PendingCommand<'_> {
    fn drop(&mut self) {
        self.0.pending_commands.send_modify(|count| *count -= 1);
    }
}

impl AddressLock {
    fn new() -> Arc<Self> {
        Arc::new(Self { semaphore: Semaphore::new(1), pending_commands: watch::Sender::new(0) })
    }

    /// Returns the shared lock for `address`. If no address is configured, returns a new lock that is not
    /// shared.
    pub(super) fn for_address(address: Option<String>) -> Arc<Self> {
        let Some(address) = address else { return Self::new() };
        let mut locks = lock(&LOCKS);
        locks.retain(|_, entry| entry.strong_count() > 0);
        if let Some(existing) = locks.get(&address).and_then(Weak::upgrade) {
            return existing;
        }
        let created = Self::new();
        locks.insert(address, Arc::downgrade(&created));
        created
    }

    /// Runs `command` while holding the lock. Waits for earlier commands, and asks a running check to release
    /// the lock.
    pub(super) async fn run_command<T>(&self, command: impl Future<Output = T>) -> T {
        self.pending_commands.send_modify(|count| *count += 1);
        let _pending = PendingCommand(self);
        let _guard = self.acquire().await;
        command.await
    }

    /// Acquires the lock for a periodic check, once no command is pending.
    pub(super) async fn lock_for_check(&self) -> AddressGuard<'_> {
        loop {
            self.wait_until_count(|count| count == 0).await;
            let guard = self.acquire().await;
            if *self.pending_commands.borrow() == 0 {
                return guard;
            }
        }
    }

    /// Completes when a command is pending. A check that holds the lock must then release it.
    pub(super) async fn wait_for_command(&self) {
        self.wait_until_count(|count| count > 0).await;
    }

    async fn wait_until_count(&self, condition: impl Fn(usize) -> bool) {
        // `wait_for` fails only if the sender is dropped, and `self` owns the sender.
        let _ = self.pending_commands.subscribe().wait_for(|count| condition(*count)).await;
    }

    async fn acquire(&self) -> AddressGuard<'_> {
        match self.semaphore.acquire().await {
            Ok(permit) => AddressGuard(permit),
            // This cannot happen, because the semaphore is never closed.
            Err(_) => std::future::pending().await,
        }
    }
}
