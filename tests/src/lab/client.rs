//! A client of a workload: a machine of the network that is not a host. It asks the workload's address, or else every host until one answers.

use std::fs::File;
use std::io::Read as _;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};

use super::error::{Context, LabError, Result};
use super::hardware::host_address;
use super::{Lab, clock_ms, wait, workload};

/// How long one try may take. A host that hangs still takes the connection, and says nothing.
const TRY: Duration = Duration::from_millis(100);
/// Between two tries.
const PAUSE: Duration = Duration::from_millis(10);

/// What a client got.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkloadResponse {
    /// The host that the workload says it runs on.
    pub host: String,
    /// When, by [`clock_ms`].
    pub at_ms: u64,
}

/// Asks again and again until the workload answers: at its address if it has one, else on all hosts at once.
///
/// # Errors
/// It does not within `limit`, or the client cannot be placed in the lab's network.
pub fn query_until_answered(lab: &Lab, name: &str, limit: Duration) -> Result<WorkloadResponse> {
    let netns = format!("/run/netns/{}", lab.network.netns("broker"));
    let netns = File::open(&netns).context(&netns)?;
    let own = lab.hardware.workload.iter().find(|workload| workload.name == name);
    let own = own.and_then(|workload| workload.address.as_deref()?.split('/').next());
    let addresses: Vec<String> = match own {
        Some(address) => vec![address.to_owned()],
        None => (0..lab.hardware.hosts.len()).map(|id| host_address(1, id)).collect(),
    };
    let answer = OnceLock::new();
    let end = Instant::now() + limit;
    std::thread::scope(|scope| {
        let hosts: Vec<_> = addresses
            .iter()
            .map(|address| {
                let (netns, answer) = (&netns, &answer);
                scope.spawn(move || {
                    // This thread alone moves there.
                    setns(netns, CloneFlags::CLONE_NEWNET).context("the client's network namespace")?;
                    let address: IpAddr = address.parse().context("an address of the workload")?;
                    while answer.get().is_none() && Instant::now() < end {
                        match query_once(SocketAddr::new(address, workload::CLIENT_PORT), name, TRY) {
                            Some(host) => drop(answer.set(WorkloadResponse { host, at_ms: clock_ms() })),
                            None => wait::pause(PAUSE),
                        }
                    }
                    Ok(())
                })
            })
            .collect();
        hosts.into_iter().try_for_each(|host| host.join().unwrap_or(Ok(())))
    })?;
    answer.into_inner().ok_or_else(|| LabError::new(format!("{name} answered no client within {limit:?}")))
}

/// The host on which the workload says that it runs.
pub(super) fn query_once(address: SocketAddr, name: &str, limit: Duration) -> Option<String> {
    let mut service = TcpStream::connect_timeout(&address, limit).ok()?;
    service.set_read_timeout(Some(limit)).ok()?;
    let mut said = String::new();
    service.read_to_string(&mut said).ok()?;
    Some(said.trim().strip_prefix(name)?.trim().to_owned())
}

/// The longest time since `since_ms` between two of these moments, or since the last one.
pub(super) fn longest_gap_ms(times: impl Iterator<Item = u64>, since_ms: u64) -> u64 {
    let times = times.filter(|at_ms| *at_ms > since_ms);
    let times: Vec<u64> = std::iter::once(since_ms).chain(times).chain([clock_ms()]).collect();
    times.windows(2).filter_map(|pair| pair.get(1)?.checked_sub(*pair.first()?)).max().unwrap_or(0)
}
