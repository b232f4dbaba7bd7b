//! Simulates a client of a lab workload, to find out when and on which host the workload answers. The client
//! runs in the broker's network namespace, outside the hosts.

use std::fs::File;
use std::io::Read as _;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};

use super::error::{Context, LabError, Result};
use super::hardware::host_address;
use super::{Lab, clock_ms, wait, workload};

/// The timeout of one attempt. A frozen host still accepts connections, but never replies.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// A workload's reply to a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkloadResponse {
    /// The host on which the workload reports that it runs.
    pub host: String,
    /// When the reply arrived, by [`clock_ms`].
    pub at_ms: u64,
}

/// Queries the workload until it answers. Uses the workload's address if it has one, and otherwise tries all
/// hosts in parallel.
///
/// # Errors
/// There is no answer within `timeout`, or the client cannot enter the lab's network.
pub fn query_until_answered(lab: &Lab, name: &str, timeout: Duration) -> Result<WorkloadResponse> {
    let netns = format!("/run/netns/{}", lab.network.netns("broker"));
    let netns = File::open(&netns).context(&netns)?;
    let spec = lab.hardware.workload.iter().find(|workload| workload.name == name);
    let workload_address = spec.and_then(|workload| workload.address.as_deref()?.split('/').next());
    let addresses: Vec<String> = match workload_address {
        Some(address) => vec![address.to_owned()],
        None => (0..lab.hardware.hosts.len()).map(|id| host_address(1, id)).collect(),
    };
    let answer = OnceLock::new();
    let deadline = Instant::now() + timeout;
    std::thread::scope(|scope| {
        let threads: Vec<_> = addresses
            .iter()
            .map(|address| {
                let (netns, answer) = (&netns, &answer);
                scope.spawn(move || {
                    // `setns` affects only this thread.
                    setns(netns, CloneFlags::CLONE_NEWNET).context("the client's network namespace")?;
                    let address: IpAddr = address.parse().context("an address of the workload")?;
                    while answer.get().is_none() && Instant::now() < deadline {
                        match query_once(
                            SocketAddr::new(address, workload::CLIENT_PORT),
                            name,
                            ATTEMPT_TIMEOUT,
                        ) {
                            Some(host) => drop(answer.set(WorkloadResponse { host, at_ms: clock_ms() })),
                            None => wait::pause(RETRY_INTERVAL),
                        }
                    }
                    Ok(())
                })
            })
            .collect();
        threads.into_iter().try_for_each(|thread| thread.join().unwrap_or(Ok(())))
    })?;
    answer.into_inner().ok_or_else(|| LabError::new(format!("{name} answered no client within {timeout:?}")))
}

/// Sends one query, and returns the host on which the workload reports that it runs.
pub(super) fn query_once(address: SocketAddr, name: &str, timeout: Duration) -> Option<String> {
    let mut stream = TcpStream::connect_timeout(&address, timeout).ok()?;
    stream.set_read_timeout(Some(timeout)).ok()?;
    let mut reply = String::new();
    stream.read_to_string(&mut reply).ok()?;
    Some(reply.trim().strip_prefix(name)?.trim().to_owned())
}

/// Returns the longest interval between `since_ms` and now that contains none of `times`, which must be
/// sorted.
pub(super) fn longest_gap_ms(times: impl Iterator<Item = u64>, since_ms: u64) -> u64 {
    let times = times.filter(|at_ms| *at_ms > since_ms);
    let times: Vec<u64> = std::iter::once(since_ms).chain(times).chain([clock_ms()]).collect();
    times.windows(2).filter_map(|pair| pair.get(1)?.checked_sub(*pair.first()?)).max().unwrap_or(0)
}
