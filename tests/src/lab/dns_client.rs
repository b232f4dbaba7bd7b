//! A client at the third place that looks up the name of a workload in the DNS before each request, and remembers when it got answers.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sched::{CloneFlags, setns};

use super::error::{Context, Result};
use super::network::BROKER_ADDRESS;
use super::{Lab, client, clock_ms, lock, wait, workload};

/// How long one try may take, over a long link.
const TRY: Duration = Duration::from_millis(250);
/// Between two tries.
const PAUSE: Duration = Duration::from_millis(20);

/// The running client. Its thread ends soon after it is dropped.
pub struct DnsClient {
    /// When each answer came, and from which address.
    answers: Arc<Mutex<Vec<(u64, Ipv4Addr)>>>,
}

impl DnsClient {
    /// Begins to ask `WORKLOAD.lan`.
    ///
    /// # Errors
    /// The lab has no network namespace for clients.
    pub fn start(lab: &Lab, workload: &'static str) -> Result<Self> {
        let path = format!("/run/netns/{}", lab.network.netns("broker"));
        let netns = File::open(&path).context(&path)?;
        let answers = Arc::<Mutex<Vec<_>>>::default();
        let told = Arc::downgrade(&answers);
        std::thread::spawn(move || {
            // This thread alone moves there.
            let has_moved = setns(netns, CloneFlags::CLONE_NEWNET).is_ok();
            while let Some(answers) = told.upgrade().filter(|_| has_moved) {
                let answers_at = |ip: &Ipv4Addr| {
                    client::query_once(SocketAddr::from((*ip, workload::CLIENT_PORT)), workload, TRY)
                        .is_some()
                };
                let answer = look_up(workload).filter(answers_at).map(|ip| (clock_ms(), ip));
                lock(&answers).extend(answer);
                wait::pause(PAUSE);
            }
        });
        Ok(Self { answers })
    }

    /// The address that has answered within the last second.
    #[must_use]
    pub fn reached_address(&self) -> Option<Ipv4Addr> {
        let last = lock(&self.answers).last().copied();
        last.filter(|(at_ms, _)| at_ms + 1000 > clock_ms()).map(|(_, ip)| ip)
    }

    /// The longest time without an answer since this moment.
    #[must_use]
    pub fn longest_gap_ms(&self, since_ms: u64) -> u64 {
        let answers = lock(&self.answers);
        client::longest_gap_ms(answers.iter().map(|(at_ms, _)| *at_ms), since_ms)
    }
}

/// RFC 1035, 4.1: one question for an address. The address is the end of an answer with one record.
fn look_up(name: &str) -> Option<Ipv4Addr> {
    let header = [0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, u8::try_from(name.len()).ok()?];
    let question = [&header, name.as_bytes(), b"\x03lan\0\0\x01\0\x01"].concat();
    let socket = UdpSocket::bind((BROKER_ADDRESS, 0)).ok()?;
    socket.set_read_timeout(Some(TRY)).and_then(|()| socket.send_to(&question, (BROKER_ADDRESS, 53))).ok()?;
    let mut answer = [0; 512];
    let length = socket.recv(&mut answer).ok()?;
    let answer = answer.get(..length).filter(|answer| answer.get(6..12) == Some(&[0, 1, 0, 0, 0, 0]))?;
    answer.last_chunk::<4>().map(|ip| Ipv4Addr::from(*ip))
}
