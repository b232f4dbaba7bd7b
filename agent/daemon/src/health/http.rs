//! Asks an HTTP resource for its status code and reads no further.
//!
//! Neither a certificate nor a name server may make a sound service fail its check: the first is not verified, and without the second the
//! last known addresses count.

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, Mutex};

use palisade_config::probe::HttpServer;
use palisade_devices::unverified_tls;
use palisade_os::sync::lock;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::sampler::{Duration, Instant, ProbeContext, ProbeDriver, ProbeSample, micros, probe};

/// Room for `HTTP/1.1 200`, with which every response begins (RFC 9112, 4).
const STATUS_LINE: usize = 12;
/// A check that knows addresses waits so long for newer ones. A later answer serves the next check.
const QUICK_LOOKUP: Duration = Duration::from_millis(250);
/// So many addresses of a name are tried (SAFE-12).
const ADDRESSES_MAX: usize = 4;

/// The result of the last lookup that has found any.
pub(super) type CachedAddresses = Arc<Mutex<Vec<SocketAddr>>>;

impl ProbeDriver for probe::Http {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        let (name, addresses) = match &self.server {
            HttpServer::Address(address) => (address.ip().to_string(), vec![*address]),
            HttpServer::Name(name, port) => match resolve(name, *port, context, timeout).await {
                Ok(addresses) => (name.clone(), addresses),
                Err(why) => {
                    return ProbeSample::NotMeasurable(format!("the name {name} cannot be resolved: {why}"));
                }
            },
        };
        let (server, begin) = (&self.server, Instant::now());
        match tokio::time::timeout(timeout, ask(self, &name, &addresses, context, timeout)).await {
            Ok(Ok(status)) => ProbeSample::Http { status, took_us: micros(begin.elapsed()) },
            Ok(Err(why)) => ProbeSample::Refused(format!("{server}: {why}")),
            Err(_) => ProbeSample::Refused(format!("{server}: no answer within {} ms", timeout.as_millis())),
        }
    }
}

async fn resolve(
    name: &str,
    port: u16,
    context: &ProbeContext,
    timeout: Duration,
) -> Result<Vec<SocketAddr>, String> {
    let known = || lock(&context.cached_addresses).clone();
    let (name, addresses) = (name.to_owned(), Arc::clone(&context.cached_addresses));
    let lookup = move || match (name, port).to_socket_addrs() {
        Ok(found) => {
            *lock(&addresses) = found.take(ADDRESSES_MAX).collect();
            ProbeSample::Answered { took_us: 0 }
        }
        Err(error) => ProbeSample::NotMeasurable(error.to_string()),
    };
    let looked = context.guard.sample(if known().is_empty() { timeout } else { QUICK_LOOKUP }, lookup).await;
    let why =
        if let ProbeSample::NotMeasurable(why) = looked { why } else { "no name server answers".to_owned() };
    Some(known()).filter(|addresses| !addresses.is_empty()).ok_or(why)
}

async fn ask(
    probe: &probe::Http,
    name: &str,
    addresses: &[SocketAddr],
    context: &ProbeContext,
    timeout: Duration,
) -> Result<u16, String> {
    // If the name also stands for the workload's own address, another host must not answer in its place.
    let is_own = |address: &&SocketAddr| context.workload_addresses.contains(&address.ip());
    let has_own = addresses.iter().any(|address| is_own(&address));
    let addresses: Vec<&SocketAddr> =
        addresses.iter().filter(|address| !has_own || is_own(address)).collect();
    let (mut connected, mut left) = (Err(String::new()), u32::try_from(addresses.len()).unwrap_or(1));
    for address in addresses {
        // A silent address leaves time for the next one. The last one has all the rest.
        let share = if left > 1 { timeout / (2 * left) } else { Duration::MAX };
        left -= 1;
        if let Ok(result) = tokio::time::timeout(share, context.connect(*address)).await {
            connected = result.map_err(|error| error.to_string());
        }
        if connected.is_ok() {
            break;
        }
    }
    match probe.is_tls {
        true => {
            request(
                probe,
                &mut unverified_tls::connect(connected?, name)
                    .await
                    .map_err(|error| format!("TLS: {error}"))?,
            )
            .await
        }
        false => request(probe, &mut connected?).await,
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

async fn request(probe: &probe::Http, stream: &mut dyn Stream) -> Result<u16, String> {
    let request = format!(
        "GET {} HTTP/1.1\r\nhost: {}\r\nuser-agent: palisade\r\nconnection: close\r\n\r\n",
        probe.path,
        probe.authority()
    );
    stream.write_all(request.as_bytes()).await.map_err(|error| error.to_string())?;
    stream.flush().await.map_err(|error| error.to_string())?;
    let mut line = [0; STATUS_LINE];
    stream.read_exact(&mut line).await.map_err(|error| error.to_string())?;
    status(&line).ok_or_else(|| format!("`{}` is not a valid HTTP response", line.escape_ascii()))
}

fn status(line: &[u8; STATUS_LINE]) -> Option<u16> {
    let line = std::str::from_utf8(line).ok()?;
    let (version, status) = line.split_once(' ')?;
    let digits = status.len() == 3 && status.bytes().all(|byte| byte.is_ascii_digit());
    (version == "HTTP/1.1" || version == "HTTP/1.0").then_some(status).filter(|_| digits)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_line_is_read_and_nothing_else() {
        for (line, code) in [
            (b"HTTP/1.1 200", Some(200)),
            (b"HTTP/1.0 503", Some(503)),
            (b"HTTP/2.0 200", None),
            (b"HTTP/1.1 +20", None),
            (b"HTTP/1.1  20", None),
            (b"SSH-2.0-Open", None),
            (b"\xff\xffTP/1.1 200", None),
        ] {
            assert_eq!(status(line), code, "{}", line.escape_ascii());
        }
    }
}
