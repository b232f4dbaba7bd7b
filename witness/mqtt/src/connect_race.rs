//! Chooses the address of a broker that accepts a connection first, much as RFC 8305 does. A silent address never holds up another one.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::OnceLock;
use std::task::Poll;
use std::time::Duration;

use tokio::time::{sleep, timeout};

/// Of each address over the next one, as RFC 8305 recommends.
const HEAD_START: Duration = Duration::from_millis(250);
/// An address that has refused is tried again while another one is silent, because its broker may be restarting.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Fails when each address has failed once. `limit` is for each of them, and there must be at least one.
pub(crate) async fn first_to_accept<T, F: Future<Output = io::Result<T>>>(
    addresses: &[SocketAddr],
    limit: Duration,
    open: impl Fn(SocketAddr) -> F,
) -> io::Result<(SocketAddr, T)> {
    let failures: Vec<OnceLock<String>> = addresses.iter().map(|_| OnceLock::new()).collect();
    let (open, failures) = (&open, failures.as_slice());
    let mut attempts = Vec::new();
    for ((&address, failure), place) in addresses.iter().zip(failures).zip(0u32..) {
        attempts.push(Box::pin(async move {
            sleep(HEAD_START * place).await;
            loop {
                let error = match timeout(limit, open(address)).await {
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

    const LIMIT: Duration = Duration::from_secs(3);
    const SILENT: &str = "[::1]:1883";
    const BROKER: &str = "127.0.0.1:1883";

    /// Without sockets: the broker refuses for `down`. Returns the address that has won or the error, and the time that this took.
    async fn race(addresses: &[&str], down: Duration) -> (String, Duration) {
        let addresses: Vec<SocketAddr> = addresses.iter().map(|address| address.parse().unwrap()).collect();
        let began = Instant::now();
        let open = move |address: SocketAddr| async move {
            if address.is_ipv6() {
                std::future::pending::<()>().await;
            }
            if began.elapsed() < down { Err(io::Error::other("refused")) } else { Ok(()) }
        };
        let outcome = match first_to_accept(&addresses, LIMIT, open).await {
            Ok((address, ())) => address.to_string(),
            Err(error) => error.to_string(),
        };
        (outcome, began.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_address_does_not_hold_up_the_next_one() {
        let (winner, took) = race(&[SILENT, BROKER], Duration::ZERO).await;
        assert_eq!(winner, BROKER);
        assert!(took < 2 * HEAD_START, "{took:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_address_does_not_hide_that_the_broker_has_restarted() {
        let down = Duration::from_millis(600);
        for addresses in [[SILENT, BROKER], [BROKER, SILENT]] {
            let (winner, took) = race(&addresses, down).await;
            assert_eq!(winner, BROKER);
            assert!(took < down + RETRY_DELAY, "{took:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_error_comes_when_each_address_has_failed_and_names_them() {
        let (error, took) = race(&[BROKER], Duration::MAX).await;
        assert_eq!(error, "127.0.0.1:1883: refused");
        assert!(took < RETRY_DELAY, "{took:?}");
        let (error, took) = race(&[SILENT, BROKER], Duration::MAX).await;
        assert_eq!(error, "[::1]:1883: timed out; 127.0.0.1:1883: refused");
        assert!(took < LIMIT + RETRY_DELAY, "{took:?}");
    }
}
