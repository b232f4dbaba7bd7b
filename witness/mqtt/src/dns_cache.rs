//! The addresses of brokers, and their order. A connection never waits for a slow name server if an earlier lookup has found the broker.
//!
//! A lookup cannot be cancelled. So it belongs to the process, outlasts the connection that has begun it, and its result serves the next
//! one. It has its own thread, because in the runtime's pool it would delay other work and the end of the program.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flume::Receiver;
use tokio::time::{Instant, timeout_at};

/// With its defaults, the resolver asks three servers twice, and waits 5 s each time.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(35);
/// A healthy name server answers within this, so a broker that has moved is not sought at its old address.
const QUICK_LOOKUP: Duration = Duration::from_millis(250);
/// The agent's two brokers, before and after a reload. Each name has at most one thread (SAFE-12).
const NAMES_MAX: usize = 4;
/// Of one name. Each may need a socket (SAFE-12).
const ADDRESSES_MAX: usize = 16;
/// Enough for the resolver. The default of 2 MiB would be locked in memory.
const STACK_BYTES: usize = 256 * 1024;

/// The names that this process has looked up.
pub(crate) static DNS_CACHE: Names = Names::new();

pub(crate) struct Names(Mutex<Vec<Arc<Name>>>);

/// The name or the address of a broker, as it is configured.
pub(crate) struct Name {
    host: String,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// From the last lookup that has found any, the most promising first. They have no port.
    addresses: Vec<SocketAddr>,
    /// Why the last lookup has failed.
    failure: Option<io::Error>,
    lookup: Option<Lookup>,
}

#[derive(Clone)]
struct Lookup {
    began: Instant,
    /// Carries nothing, and is disconnected when the lookup has ended.
    ended: Receiver<()>,
}

/// Asks the resolver of the system.
pub(crate) fn resolve(host: &str) -> io::Result<Vec<SocketAddr>> {
    Ok((host, 0).to_socket_addrs()?.collect())
}

impl Names {
    const fn new() -> Self {
        Self(Mutex::new(Vec::new()))
    }

    pub(crate) fn entry(&self, host: &str) -> io::Result<Arc<Name>> {
        let new = Arc::new(Name { host: host.to_owned(), state: Mutex::default() });
        if host.parse::<IpAddr>().is_ok() {
            return Ok(new);
        }
        let mut names = locked(&self.0);
        if let Some(name) = names.iter().find(|name| name.host == host) {
            return Ok(Arc::clone(name));
        }
        if names.len() == NAMES_MAX {
            // The thread of a lookup holds its name.
            let unused = names.iter().position(|name| Arc::strong_count(name) == 1);
            names.remove(unused.ok_or_else(|| unresolved(host, "too many other lookups have not ended"))?);
        }
        names.push(Arc::clone(&new));
        Ok(new)
    }
}

impl Name {
    /// At least one address, without a port. `resolve` is not called while an earlier lookup still runs.
    pub(crate) async fn addresses(
        self: &Arc<Self>,
        resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        if let Ok(ip) = self.host.parse::<IpAddr>() {
            return Ok(vec![SocketAddr::new(ip, 0)]);
        }
        let lookup = self.look_up(resolve);
        let is_known = !locked(&self.state).addresses.is_empty();
        let until = if is_known { lookup.began + QUICK_LOOKUP } else { Instant::now() + LOOKUP_TIMEOUT };
        let has_ended = timeout_at(until, lookup.ended.recv_async()).await.is_ok();
        let state = locked(&self.state);
        if !state.addresses.is_empty() {
            return Ok(state.addresses.clone());
        }
        let why = state.failure.as_ref().filter(|_| has_ended).map(ToString::to_string);
        Err(unresolved(&self.host, why.as_deref().unwrap_or("no name server has answered with an address")))
    }

    /// The next connection tries this address first if the login has worked there, and otherwise last: the kernel still accepts
    /// connections for a broker that hangs.
    pub(crate) fn note_login_result(&self, address: SocketAddr, has_worked: bool) {
        let mut state = locked(&self.state);
        let Some(at) = state.addresses.iter().position(|known| known.ip() == address.ip()) else { return };
        let known = state.addresses.remove(at);
        let place = if has_worked { 0 } else { state.addresses.len() };
        state.addresses.insert(place, known);
    }

    /// The lookup that runs, or else a new one.
    fn look_up(
        self: &Arc<Self>,
        resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> Lookup {
        let mut state = locked(&self.state);
        if let Some(running) = state.lookup.as_ref().filter(|lookup| !lookup.ended.is_disconnected()) {
            return running.clone();
        }
        let (running, ended) = flume::bounded::<()>(0);
        let name = Arc::clone(self);
        let thread = std::thread::Builder::new().name("palisade-lookup".to_owned()).stack_size(STACK_BYTES);
        let spawned = thread.spawn(move || {
            let found = resolve(&name.host);
            locked(&name.state).store(found);
            drop(name);
            drop(running);
        });
        if let Err(error) = spawned {
            state.failure = Some(error);
        }
        state.lookup.insert(Lookup { began: Instant::now(), ended }).clone()
    }
}

impl State {
    /// Addresses that are still valid keep their order. A lookup that has failed removes none.
    fn store(&mut self, found: io::Result<Vec<SocketAddr>>) {
        self.failure = None;
        match found {
            Ok(found) if found.is_empty() => {}
            Ok(found) => {
                self.addresses.retain(|known| found.contains(known));
                for address in found {
                    if self.addresses.len() < ADDRESSES_MAX && !self.addresses.contains(&address) {
                        self.addresses.push(address);
                    }
                }
            }
            Err(error) => self.failure = Some(error),
        }
    }
}

fn unresolved(host: &str, why: &str) -> io::Error {
    io::Error::other(format!("the name {host} cannot be resolved: {why}. Check DNS or /etc/hosts"))
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::pin::pin;
    use std::sync::mpsc;

    use tokio::time::{pause, resume, timeout};

    use super::*;

    type Found = io::Result<Vec<SocketAddr>>;

    pub(crate) fn loopback(last_bytes: &[u8]) -> Vec<SocketAddr> {
        last_bytes.iter().map(|last| SocketAddr::from(([127, 0, 0, *last], 0))).collect()
    }

    /// A resolver that hangs until it is sent its answer, or until the sender is dropped.
    pub(crate) fn slow_resolver() -> (mpsc::Sender<Found>, impl FnOnce(&str) -> Found + Send + 'static) {
        let (answer, answered) = mpsc::channel::<Found>();
        (answer, move |_: &str| answered.recv().unwrap_or_else(|_| Ok(Vec::new())))
    }

    /// Waits for the end of the lookup that runs, or else of one that finds this.
    pub(crate) async fn finish_lookup(name: &Arc<Name>, found: Found) {
        let lookup = name.look_up(move |_: &str| found);
        assert!(lookup.ended.recv_async().await.is_err());
    }

    #[tokio::test]
    async fn the_first_lookup_has_the_time_that_the_resolver_needs() {
        let name = Names::new().entry("broker.test").unwrap();
        let (answer, resolver) = slow_resolver();
        let mut addresses = pin!(name.addresses(resolver));
        pause();
        assert!(timeout(Duration::from_secs(3 * 2 * 5), &mut addresses).await.is_err());
        resume();
        answer.send(Ok(loopback(&[1]))).unwrap();
        assert_eq!(addresses.await.unwrap(), loopback(&[1]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_known_broker_is_tried_while_the_name_server_is_slow_and_the_late_answer_is_used() {
        let name = Names::new().entry("broker.test").unwrap();
        finish_lookup(&name, Ok(loopback(&[1]))).await;
        let (answer, resolver) = slow_resolver();
        let began = Instant::now();
        assert_eq!(name.addresses(resolver).await.unwrap(), loopback(&[1]));
        for _ in 0..10 {
            assert_eq!(name.addresses(|_: &str| Ok(loopback(&[9]))).await.unwrap(), loopback(&[1]));
        }
        assert!(began.elapsed() < 2 * QUICK_LOOKUP, "only the first attempt waits");
        answer.send(Ok(loopback(&[2]))).unwrap();
        finish_lookup(&name, Ok(Vec::new())).await;
        let (_answer, resolver) = slow_resolver();
        assert_eq!(name.addresses(resolver).await.unwrap(), loopback(&[2]));
    }

    #[tokio::test]
    async fn a_lookup_keeps_the_address_that_has_worked_first_and_a_failed_one_forgets_nothing() {
        let name = Names::new().entry("broker.test").unwrap();
        let error = name.addresses(|_: &str| Err(io::Error::other("unknown"))).await.unwrap_err();
        assert!(error.to_string().contains("broker.test cannot be resolved: unknown"), "{error}");
        finish_lookup(&name, Ok(loopback(&[1, 2, 3]))).await;
        name.note_login_result(SocketAddr::from(([127, 0, 0, 3], 1883)), true);
        finish_lookup(&name, Ok(loopback(&[4, 2, 3]))).await;
        finish_lookup(&name, Err(io::Error::other("unknown"))).await;
        assert_eq!(locked(&name.state).addresses, loopback(&[3, 2, 4]));
    }

    /// SAFE-12
    #[tokio::test(start_paused = true)]
    async fn lookups_that_hang_do_not_pile_up() {
        let names = Names::new();
        let mut answers = Vec::new();
        for number in 0..NAMES_MAX {
            let name = names.entry(&format!("broker-{number}.test")).unwrap();
            let (answer, resolver) = slow_resolver();
            answers.push(answer);
            assert!(name.addresses(resolver).await.is_err());
            let (second, resolver) = slow_resolver();
            assert!(name.addresses(resolver).await.is_err());
            assert!(second.send(Ok(Vec::new())).is_err(), "no thread has the second resolver");
        }
        assert!(names.entry("another.test").is_err());
        let address = names.entry("127.0.0.1").unwrap();
        assert_eq!(address.addresses(|_: &str| Ok(Vec::new())).await.unwrap(), loopback(&[1]));
        answers.clear();
        finish_lookup(&names.entry("broker-0.test").unwrap(), Ok(Vec::new())).await;
        assert!(names.entry("another.test").is_ok());
    }
}
