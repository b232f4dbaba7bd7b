//! Caches the addresses of brokers, so that a slow or dead name server does not delay a reconnect.
//!
//! Each connection starts a new lookup, but waits for it only briefly if addresses are already known. The
//! address where the last login succeeded is tried first.
//!
//! A lookup cannot be cancelled, so it may outlive its connection, and its result then serves the next one.
//! Each lookup has its own thread, because in Tokio's blocking pool it would delay other work and the
//! program's exit.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flume::Receiver;
use tokio::time::{Instant, timeout_at};

/// How long to wait for a lookup if no address is known. By default, the resolver asks three servers twice,
/// and waits 5 s each time.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(35);
/// How long to wait for a lookup if addresses are known. A healthy name server answers within this time, so a
/// broker that has moved is found at once.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(250);
/// The maximum number of cached names, which is enough for the agent's two brokers before and after a reload.
/// This also limits the number of threads (SAFE-12).
const MAX_ENTRIES: usize = 4;
/// The maximum number of addresses per name. Each address may need a socket, so their number must be bounded
/// (SAFE-12).
const MAX_ADDRESSES: usize = 16;
/// The stack size of a lookup thread. The process locks its memory, so the default stack of 2 MiB would waste
/// RAM.
const STACK_BYTES: usize = 256 * 1024;

/// The cache for the whole process.
pub(crate) static DNS_CACHE: DnsCache = DnsCache::new();

pub(crate) struct DnsCache(Mutex<Vec<Arc<DnsEntry>>>);

/// The cached state for one broker's host name or IP address.
pub(crate) struct DnsEntry {
    host: String,
    state: Mutex<EntryState>,
}

#[derive(Default)]
struct EntryState {
    /// The addresses from the last successful lookup, in the order in which to try them. Their port is 0.
    addresses: Vec<SocketAddr>,
    /// The error of the last lookup, if it failed.
    last_error: Option<io::Error>,
    lookup: Option<Lookup>,
}

#[derive(Clone)]
struct Lookup {
    started_at: Instant,
    /// A channel without messages, which disconnects when the lookup ends.
    ended: Receiver<()>,
}

/// Resolves `host` with the system's resolver, which blocks.
pub(crate) fn resolve(host: &str) -> io::Result<Vec<SocketAddr>> {
    Ok((host, 0).to_socket_addrs()?.collect())
}

impl DnsCache {
    const fn new() -> Self {
        Self(Mutex::new(Vec::new()))
    }

    /// Returns the entry for `host`, and creates it if necessary. An IP address needs no lookup, and is not
    /// stored.
    pub(crate) fn entry(&self, host: &str) -> io::Result<Arc<DnsEntry>> {
        let new_entry = Arc::new(DnsEntry { host: host.to_owned(), state: Mutex::default() });
        if host.parse::<IpAddr>().is_ok() {
            return Ok(new_entry);
        }
        let mut entries = lock(&self.0);
        if let Some(entry) = entries.iter().find(|entry| entry.host == host) {
            return Ok(Arc::clone(entry));
        }
        if entries.len() == MAX_ENTRIES {
            // A running lookup holds a reference to its entry, so that entry is not evicted.
            let unused_index = entries.iter().position(|entry| Arc::strong_count(entry) == 1);
            entries.remove(
                unused_index.ok_or_else(|| resolve_error(host, "too many other lookups are in progress"))?,
            );
        }
        entries.push(Arc::clone(&new_entry));
        Ok(new_entry)
    }
}

impl DnsEntry {
    /// Returns at least one address, with port 0. `resolve` is not called if an earlier lookup is still
    /// running.
    pub(crate) async fn addresses(
        self: &Arc<Self>,
        resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        if let Ok(ip) = self.host.parse::<IpAddr>() {
            return Ok(vec![SocketAddr::new(ip, 0)]);
        }
        let lookup = self.current_or_new_lookup(resolve);
        let has_cached_addresses = !lock(&self.state).addresses.is_empty();
        let deadline = if has_cached_addresses {
            lookup.started_at + REFRESH_TIMEOUT
        } else {
            Instant::now() + LOOKUP_TIMEOUT
        };
        let has_ended = timeout_at(deadline, lookup.ended.recv_async()).await.is_ok();
        let state = lock(&self.state);
        if !state.addresses.is_empty() {
            return Ok(state.addresses.clone());
        }
        let reason = if has_ended { state.last_error.as_ref().map(ToString::to_string) } else { None };
        Err(resolve_error(
            &self.host,
            reason.as_deref().unwrap_or("no name server has answered with an address"),
        ))
    }

    /// Moves `address` to the front of the list if the login succeeded, and to the back otherwise. A
    /// successful TCP connect is not enough, because the kernel still accepts connections for a broker that
    /// hangs.
    pub(crate) fn note_login_result(&self, address: SocketAddr, has_succeeded: bool) {
        let mut state = lock(&self.state);
        let Some(index) = state.addresses.iter().position(|known| known.ip() == address.ip()) else { return };
        let known = state.addresses.remove(index);
        let new_index = if has_succeeded { 0 } else { state.addresses.len() };
        state.addresses.insert(new_index, known);
    }

    fn current_or_new_lookup(
        self: &Arc<Self>,
        resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> Lookup {
        let mut state = lock(&self.state);
        if let Some(running) = state.lookup.as_ref().filter(|lookup| !lookup.ended.is_disconnected()) {
            return running.clone();
        }
        let (running_guard, ended) = flume::bounded::<()>(0);
        let entry = Arc::clone(self);
        let thread = std::thread::Builder::new().name("palisade-lookup".to_owned()).stack_size(STACK_BYTES);
        let spawned = thread.spawn(move || {
            let found = resolve(&entry.host);
            lock(&entry.state).store(found);
            drop(entry);
            drop(running_guard);
        });
        if let Err(error) = spawned {
            state.last_error = Some(error);
        }
        state.lookup.insert(Lookup { started_at: Instant::now(), ended }).clone()
    }
}

impl EntryState {
    /// Stores the result of a lookup. Addresses that are still valid keep their order, and a failed or empty
    /// lookup removes none.
    fn store(&mut self, found: io::Result<Vec<SocketAddr>>) {
        self.last_error = None;
        match found {
            Ok(found) if found.is_empty() => {}
            Ok(found) => {
                self.addresses.retain(|known| found.contains(known));
                for address in found {
                    if self.addresses.len() < MAX_ADDRESSES && !self.addresses.contains(&address) {
                        self.addresses.push(address);
                    }
                }
            }
            Err(error) => self.last_error = Some(error),
        }
    }
}

fn resolve_error(host: &str, reason: &str) -> io::Error {
    io::Error::other(format!("the name {host} cannot be resolved: {reason}. Check DNS or /etc/hosts"))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::pin::pin;
    use std::sync::mpsc;

    use tokio::time::{pause, resume, timeout};

    use super::*;

    type LookupResult = io::Result<Vec<SocketAddr>>;

    pub(crate) fn loopback(last_bytes: &[u8]) -> Vec<SocketAddr> {
        last_bytes.iter().map(|last| SocketAddr::from(([127, 0, 0, *last], 0))).collect()
    }

    /// A resolver that hangs until it is sent its answer, or until the sender is dropped.
    pub(crate) fn slow_resolver()
    -> (mpsc::Sender<LookupResult>, impl FnOnce(&str) -> LookupResult + Send + 'static) {
        let (answer, answer_receiver) = mpsc::channel::<LookupResult>();
        (answer, move |_: &str| answer_receiver.recv().unwrap_or_else(|_| Ok(Vec::new())))
    }

    /// Waits until the running lookup ends. If none is running, performs one that returns `found`.
    pub(crate) async fn finish_lookup(entry: &Arc<DnsEntry>, found: LookupResult) {
        let lookup = entry.current_or_new_lookup(move |_: &str| found);
        assert!(lookup.ended.recv_async().await.is_err());
    }

    #[tokio::test]
    async fn the_first_lookup_waits_as_long_as_the_resolver_may_take() {
        let entry = DnsCache::new().entry("broker.test").unwrap();
        let (answer, resolver) = slow_resolver();
        let mut addresses = pin!(entry.addresses(resolver));
        pause();
        assert!(timeout(Duration::from_secs(3 * 2 * 5), &mut addresses).await.is_err());
        resume();
        answer.send(Ok(loopback(&[1]))).unwrap();
        assert_eq!(addresses.await.unwrap(), loopback(&[1]));
    }

    #[tokio::test(start_paused = true)]
    async fn cached_addresses_are_used_until_a_slow_lookup_finishes() {
        let entry = DnsCache::new().entry("broker.test").unwrap();
        finish_lookup(&entry, Ok(loopback(&[1]))).await;
        let (answer, resolver) = slow_resolver();
        let started_at = Instant::now();
        assert_eq!(entry.addresses(resolver).await.unwrap(), loopback(&[1]));
        for _ in 0..10 {
            assert_eq!(entry.addresses(|_: &str| Ok(loopback(&[9]))).await.unwrap(), loopback(&[1]));
        }
        assert!(started_at.elapsed() < 2 * REFRESH_TIMEOUT, "only the first attempt waits");
        answer.send(Ok(loopback(&[2]))).unwrap();
        finish_lookup(&entry, Ok(Vec::new())).await;
        let (_answer, resolver) = slow_resolver();
        assert_eq!(entry.addresses(resolver).await.unwrap(), loopback(&[2]));
    }

    /// A lookup that fails must leave the cached addresses unchanged.
    #[tokio::test]
    async fn later_lookups_keep_the_working_address_first() {
        let entry = DnsCache::new().entry("broker.test").unwrap();
        let error = entry.addresses(|_: &str| Err(io::Error::other("unknown"))).await.unwrap_err();
        assert!(error.to_string().contains("broker.test cannot be resolved: unknown"), "{error}");
        finish_lookup(&entry, Ok(loopback(&[1, 2, 3]))).await;
        entry.note_login_result(SocketAddr::from(([127, 0, 0, 3], 1883)), true);
        finish_lookup(&entry, Ok(loopback(&[4, 2, 3]))).await;
        finish_lookup(&entry, Err(io::Error::other("unknown"))).await;
        assert_eq!(lock(&entry.state).addresses, loopback(&[3, 2, 4]));
    }

    /// SAFE-12: the number of lookup threads is bounded.
    #[tokio::test(start_paused = true)]
    async fn lookups_that_hang_do_not_pile_up() {
        let entries = DnsCache::new();
        let mut answers = Vec::new();
        for number in 0..MAX_ENTRIES {
            let entry = entries.entry(&format!("broker-{number}.test")).unwrap();
            let (answer, resolver) = slow_resolver();
            answers.push(answer);
            assert!(entry.addresses(resolver).await.is_err());
            let (second_answer, resolver) = slow_resolver();
            assert!(entry.addresses(resolver).await.is_err());
            assert!(second_answer.send(Ok(Vec::new())).is_err(), "no thread has the second resolver");
        }
        assert!(entries.entry("another.test").is_err());
        let address = entries.entry("127.0.0.1").unwrap();
        assert_eq!(address.addresses(|_: &str| Ok(Vec::new())).await.unwrap(), loopback(&[1]));
        answers.clear();
        finish_lookup(&entries.entry("broker-0.test").unwrap(), Ok(Vec::new())).await;
        assert!(entries.entry("another.test").is_ok());
    }
}
