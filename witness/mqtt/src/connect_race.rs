//! Connects to whichever of a broker's addresses accepts first, similar to Happy Eyeballs (RFC 8305).
//!
//! The attempts start one after another and then run in parallel, so an address that does not answer delays
//! the others only briefly.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::OnceLock;
use std::task::Poll;
use std::time::Duration;

use tokio::time::{sleep, timeout};

/// The delay between the first attempts on two consecutive addresses, as RFC 8305 recommends.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// The pause before an address that has failed is tried again. Retries continue as long as any other address
/// has not failed yet, because the broker may be restarting.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Returns the first address that accepts, with its connection. Fails once every address has failed at least
/// once.
///
/// `connect_timeout` applies to each attempt. `addresses` must not be empty.
pub(crate) async fn first_to_accept<T, F: Future<Output = io::Result<T>>>(
    addresses: &[SocketAddr],
    connect_timeout: Duration,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<(SocketAddr, T)> {
    let failures: Vec<OnceLock<String>> = addresses.iter().map(|_| OnceLock::new()).collect();
    // The attempts share these by reference.
    let connect = &connect;
    let failures = failures.as_slice();
    let mut attempts = Vec::new();
    for ((&address, failure), position) in addresses.iter().zip(failures).zip(0u32..) {
        attempts.push(Box::pin(async move {
            sleep(ATTEMPT_DELAY * position).await;
            loop {
                let error = match timeout(connect_timeout, connect(address)).await {
                    Ok(Ok(stream)) => return Some((address, stream)),
                    Ok(Err(error)) => error,
                    Err(_) => io::Error::from(io::ErrorKind::TimedOut),
                };
                failure.get_or_init(|| format!("{address}: {error}"));
                if failures.iter().all(|failure| failure.get().is_some()) {
                    return None;
                }
                sleep(RETRY_DELAY).await;
            }
        }));
    }
    let accepted = poll_fn(|context| {
        for attempt in &mut attempts {
            if let Poll::Ready(accepted) = attempt.as_mut().poll(context) {
                return Poll::Ready(accepted);
            }
        }
        Poll::Pending
    })
    .await;
    accepted.ok_or_else(|| {
        let failures: Vec<&str> = failures.iter().filter_map(OnceLock::get).map(String::as_str).collect();
        io::Error::other(failures.join("; "))
    })
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
    const SILENT_ADDRESS: &str = "[::1]:1883";
    const BROKER_ADDRESS: &str = "127.0.0.1:1883";

    /// Runs a race without sockets. IPv6 addresses never answer, and the others refuse for `downtime`.
    /// Returns the winning address or the error, and the elapsed time.
    async fn race(addresses: &[&str], downtime: Duration) -> (String, Duration) {
        let addresses: Vec<SocketAddr> = addresses.iter().map(|address| address.parse().unwrap()).collect();
        let started_at = Instant::now();
        let connect = move |address: SocketAddr| async move {
            if address.is_ipv6() {
                std::future::pending::<()>().await;
            }
            if started_at.elapsed() < downtime { Err(io::Error::other("refused")) } else { Ok(()) }
        };
        let outcome = match first_to_accept(&addresses, CONNECT_TIMEOUT, connect).await {
            Ok((address, ())) => address.to_string(),
            Err(error) => error.to_string(),
        };
        (outcome, started_at.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_address_does_not_hold_up_the_next_one() {
        let (winner, elapsed) = race(&[SILENT_ADDRESS, BROKER_ADDRESS], Duration::ZERO).await;
        assert_eq!(winner, BROKER_ADDRESS);
        assert!(elapsed < 2 * ATTEMPT_DELAY, "{elapsed:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusing_address_is_retried_while_another_is_silent() {
        let downtime = Duration::from_millis(600);
        for addresses in [[SILENT_ADDRESS, BROKER_ADDRESS], [BROKER_ADDRESS, SILENT_ADDRESS]] {
            let (winner, elapsed) = race(&addresses, downtime).await;
            assert_eq!(winner, BROKER_ADDRESS);
            assert!(elapsed < downtime + RETRY_DELAY, "{elapsed:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_error_lists_all_addresses_once_each_has_failed() {
        let (error, elapsed) = race(&[BROKER_ADDRESS], Duration::MAX).await;
        assert_eq!(error, "127.0.0.1:1883: refused");
        assert!(elapsed < RETRY_DELAY, "{elapsed:?}");
        let (error, elapsed) = race(&[SILENT_ADDRESS, BROKER_ADDRESS], Duration::MAX).await;
        assert_eq!(error, "[::1]:1883: timed out; 127.0.0.1:1883: refused");
        assert!(elapsed < CONNECT_TIMEOUT + RETRY_DELAY, "{elapsed:?}");
    }
}
