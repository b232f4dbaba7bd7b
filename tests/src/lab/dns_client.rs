//! Simulates a client in a lab with two sites, to measure the outage during a failover by DNS. The client
//! runs at the third site, resolves the workload's name before each request, and records when it gets
//! answers.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sched::{CloneFlags, setns};

use super::error::{Context, Result};
use super::network::BROKER_ADDRESS;
use super::{Lab, client, clock_ms, lock, wait, workload};

/// The timeout of one attempt, which allows for the latency between sites.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A client in a background thread, which exits soon after this value is dropped.
pub struct DnsClient {
    /// The time and source address of each answer.
    answers: Arc<Mutex<Vec<(u64, Ipv4Addr)>>>,
}

impl DnsClient {
    /// Starts querying `WORKLOAD.lan`.
    ///
    /// # Errors
    /// The lab has no network namespace for clients.
    pub fn start(lab: &Lab, workload: &'static str) -> Result<Self> {
        let path = format!("/run/netns/{}", lab.network.netns("broker"));
        let netns = File::open(&path).context(&path)?;
        let answers = Arc::<Mutex<Vec<_>>>::default();
        let weak_answers = Arc::downgrade(&answers);
        std::thread::spawn(move || {
            // `setns` affects only this thread.
            let has_entered_netns = setns(netns, CloneFlags::CLONE_NEWNET).is_ok();
            while let Some(answers) = weak_answers.upgrade().filter(|_| has_entered_netns) {
                let answers_at = |ip: &Ipv4Addr| {
                    client::query_once(
                        SocketAddr::from((*ip, workload::CLIENT_PORT)),
                        workload,
                        ATTEMPT_TIMEOUT,
                    )
                    .is_some()
                };
                let answer = look_up(workload).filter(answers_at).map(|ip| (clock_ms(), ip));
                lock(&answers).extend(answer);
                wait::pause(RETRY_INTERVAL);
            }
        });
        Ok(Self { answers })
    }

    /// Returns the address of the latest answer, if that answer is less than a second old.
    #[must_use]
    pub fn reached_address(&self) -> Option<Ipv4Addr> {
        let last = lock(&self.answers).last().copied();
        last.filter(|(at_ms, _)| at_ms + 1000 > clock_ms()).map(|(_, ip)| ip)
    }

    /// Returns the longest time without an answer since `since_ms`.
    #[must_use]
    pub fn longest_gap_ms(&self, since_ms: u64) -> u64 {
        let answers = lock(&self.answers);
        client::longest_gap_ms(answers.iter().map(|(at_ms, _)| *at_ms), since_ms)
    }
}

/// Resolves `NAME.lan` with a single A query (RFC 1035, 4.1). Accepts only a response with exactly one
/// record, whose last four bytes are the address.
fn look_up(name: &str) -> Option<Ipv4Addr> {
    let header = [0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, u8::try_from(name.len()).ok()?];
    let question = [&header, name.as_bytes(), b"\x03lan\0\0\x01\0\x01"].concat();
    let socket = UdpSocket::bind((BROKER_ADDRESS, 0)).ok()?;
    socket
        .set_read_timeout(Some(ATTEMPT_TIMEOUT))
        .and_then(|()| socket.send_to(&question, (BROKER_ADDRESS, 53)))
        .ok()?;
    let mut answer = [0; 512];
    let length = socket.recv(&mut answer).ok()?;
    let answer = answer.get(..length).filter(|answer| answer.get(6..12) == Some(&[0, 1, 0, 0, 0, 0]))?;
    answer.last_chunk::<4>().map(|ip| Ipv4Addr::from(*ip))
}
