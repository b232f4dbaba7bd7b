//! One visitor at a time at each address: many power strips let one user in, and the next one is told that they are busy. A proof
//! makes room for an order.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use palisade_os::sync::lock;
use tokio::sync::{Semaphore, SemaphorePermit, watch};

/// The lines of this process, by address.
static LINES: Mutex<BTreeMap<String, Weak<AddressLock>>> = Mutex::new(BTreeMap::new());

/// Those who want to speak with one address.
pub(super) struct AddressLock {
    free: Semaphore,
    orders: watch::Sender<usize>,
}

/// The right to speak, until it is dropped.
pub(super) struct Turn<'l>(#[allow(dead_code, reason = "held")] SemaphorePermit<'l>);

/// An order is told of until it has ended.
struct Waiting<'l>(&'l AddressLock);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.orders.send_modify(|orders| *orders -= 1);
    }
}

impl AddressLock {
    fn new() -> Arc<Self> {
        Arc::new(Self { free: Semaphore::new(1), orders: watch::Sender::new(0) })
    }

    /// That of an address; a line of its own for an agent that has none.
    pub(super) fn for_address(address: Option<String>) -> Arc<Self> {
        let Some(address) = address else { return Self::new() };
        let mut lines = lock(&LINES);
        lines.retain(|_, line| line.strong_count() > 0);
        if let Some(line) = lines.get(&address).and_then(Weak::upgrade) {
            return line;
        }
        let line = Self::new();
        lines.insert(address, Arc::downgrade(&line));
        line
    }

    /// Does `work` as soon as the one before has ended; a proof ends at once.
    pub(super) async fn run_order<T>(&self, work: impl Future<Output = T>) -> T {
        self.orders.send_modify(|orders| *orders += 1);
        let _waiting = Waiting(self);
        let _turn = self.turn().await;
        work.await
    }

    /// For a proof, once no order wants to go first.
    pub(super) async fn lock_for_check(&self) -> Turn<'_> {
        loop {
            self.orders_are(|orders| orders == 0).await;
            let turn = self.turn().await;
            if *self.orders.borrow() == 0 {
                return turn;
            }
        }
    }

    /// An order waits for the proof that is under way.
    pub(super) async fn wait_for_order(&self) {
        self.orders_are(|orders| orders > 0).await;
    }

    async fn orders_are(&self, so: impl Fn(usize) -> bool) {
        // The sender lives as long as this line.
        let _ = self.orders.subscribe().wait_for(|orders| so(*orders)).await;
    }

    async fn turn(&self) -> Turn<'_> {
        match self.free.acquire().await {
            Ok(permit) => Turn(permit),
            // Nobody closes it.
            Err(_) => std::future::pending().await,
        }
    }
}
