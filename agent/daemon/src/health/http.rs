//! The `http` probe, which requests a URL and reads only the status code of the response.
//!
//! A problem with a certificate or a name server must not make a healthy service fail its check. The probe
//! therefore does not verify certificates, and uses the last known addresses if a name lookup fails.
//!
//! Tags such as SAFE-12 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, Mutex};

use palisade_config::probe::HttpServer;
use palisade_devices::unverified_tls;
use palisade_os::sync::lock;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use super::sampler::{Duration, Instant, ProbeContext, ProbeDriver, ProbeSample, micros, probe};

/// The length of `HTTP/1.1 200`, the version and status code with which every response begins (RFC 9112, 4).
const STATUS_LINE_BYTES: usize = 12;
/// The time limit for a name lookup if there are cached addresses to fall back on. A slower lookup continues
/// in the background, and updates the cache for the next run of the probe.
const CACHED_LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);
/// SAFE-12: the maximum number of addresses that are cached and tried for one name.
const MAX_ADDRESSES: usize = 4;

/// The addresses from the last successful name lookup.
pub(super) type CachedAddresses = Arc<Mutex<Vec<SocketAddr>>>;

impl ProbeDriver for probe::Http {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        let (name, addresses) = match &self.server {
            HttpServer::Address(address) => (address.ip().to_string(), vec![*address]),
            HttpServer::Name(name, port) => match resolve(name, *port, context, timeout).await {
                Ok(addresses) => (name.clone(), addresses),
                Err(error) => {
                    return ProbeSample::NotMeasurable(format!(
                        "the name {name} cannot be resolved: {error}"
                    ));
                }
            },
        };
        let server = &self.server;
        let started_at = Instant::now();
        match tokio::time::timeout(timeout, fetch_status(self, &name, &addresses, context, timeout)).await {
            Ok(Ok(status)) => ProbeSample::Http { status, took_us: micros(started_at.elapsed()) },
            Ok(Err(error)) => ProbeSample::Refused(format!("{server}: {error}")),
            Err(_) => ProbeSample::Refused(format!("{server}: no answer within {} ms", timeout.as_millis())),
        }
    }
}

/// Refreshes the cached addresses of `name` if possible, and returns them. Fails only if the cache is empty.
async fn resolve(
    name: &str,
    port: u16,
    context: &ProbeContext,
    timeout: Duration,
) -> Result<Vec<SocketAddr>, String> {
    let name = name.to_owned();
    let cache = Arc::clone(&context.cached_addresses);
    let lookup = move || match (name, port).to_socket_addrs() {
        Ok(found) => {
            *lock(&cache) = found.take(MAX_ADDRESSES).collect();
            ProbeSample::Answered { took_us: 0 }
        }
        Err(error) => ProbeSample::NotMeasurable(error.to_string()),
    };
    let is_cache_empty = lock(&context.cached_addresses).is_empty();
    let lookup_timeout = if is_cache_empty { timeout } else { CACHED_LOOKUP_TIMEOUT };
    let outcome = context.guard.sample(lookup_timeout, lookup).await;

    let addresses = lock(&context.cached_addresses).clone();
    if !addresses.is_empty() {
        Ok(addresses)
    } else if let ProbeSample::NotMeasurable(error) = outcome {
        Err(error)
    } else {
        Err("no name server responded".to_owned())
    }
}

/// Connects to the first reachable address, sends the request, and returns the status code.
async fn fetch_status(
    probe: &probe::Http,
    name: &str,
    addresses: &[SocketAddr],
    context: &ProbeContext,
    timeout: Duration,
) -> Result<u16, String> {
    let mut stream = connect_to_any(addresses, context, timeout).await?;
    if probe.is_tls {
        let mut tls_stream =
            unverified_tls::connect(stream, name).await.map_err(|error| format!("TLS: {error}"))?;
        request(probe, &mut tls_stream).await
    } else {
        request(probe, &mut stream).await
    }
}

async fn connect_to_any(
    addresses: &[SocketAddr],
    context: &ProbeContext,
    timeout: Duration,
) -> Result<TcpStream, String> {
    // If the name resolves to a virtual IP of the checked workload, the other addresses are ignored, so that
    // no other host can answer in the workload's place.
    let is_virtual_ip = |address: &SocketAddr| context.workload_addresses.contains(&address.ip());
    let has_virtual_ip = addresses.iter().any(is_virtual_ip);
    let candidates: Vec<&SocketAddr> =
        addresses.iter().filter(|address| !has_virtual_ip || is_virtual_ip(address)).collect();

    let mut last_error = String::new();
    let mut remaining = u32::try_from(candidates.len()).unwrap_or(1);
    for address in candidates {
        // Limit each attempt, so that an unresponsive address leaves time to try the others. The last attempt
        // is limited only by the caller's timeout.
        let connect_timeout = if remaining > 1 { timeout / (2 * remaining) } else { Duration::MAX };
        remaining -= 1;
        match tokio::time::timeout(connect_timeout, context.connect(*address)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => last_error = error.to_string(),
            Err(_elapsed) => {}
        }
    }
    Err(last_error)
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
    let mut line = [0; STATUS_LINE_BYTES];
    stream.read_exact(&mut line).await.map_err(|error| error.to_string())?;
    parse_status(&line).ok_or_else(|| format!("`{}` is not a valid HTTP response", line.escape_ascii()))
}

fn parse_status(line: &[u8; STATUS_LINE_BYTES]) -> Option<u16> {
    let line = std::str::from_utf8(line).ok()?;
    let (version, status) = line.split_once(' ')?;
    let is_known_version = version == "HTTP/1.1" || version == "HTTP/1.0";
    let has_three_digits = status.len() == 3 && status.bytes().all(|byte| byte.is_ascii_digit());
    if is_known_version && has_three_digits { status.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_http_1_status_line_is_accepted() {
        for (line, code) in [
            (b"HTTP/1.1 200", Some(200)),
            (b"HTTP/1.0 503", Some(503)),
            (b"HTTP/2.0 200", None),
            (b"HTTP/1.1 +20", None),
            (b"HTTP/1.1  20", None),
            (b"SSH-2.0-Open", None),
            (b"\xff\xffTP/1.1 200", None),
        ] {
            assert_eq!(parse_status(line), code, "{}", line.escape_ascii());
        }
    }
}
