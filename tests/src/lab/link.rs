//! Simulates the wide-area links between the two host sites and the third site, which has the broker. A
//! thread forwards Ethernet frames between the three bridges with delay and loss, because the kernel may lack
//! `netem`.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, setns};

use super::error::{Context, Result};
use super::hardware::{SITE_NAMES, SitesSpec};
use super::random::Random;

/// The three sites, by the names that the steps `cut` and `heal` use.
pub(super) const LOCATIONS: [&str; 3] = [SITE_NAMES[0], SITE_NAMES[1], "broker"];
/// Larger than any Ethernet frame in the lab.
const MAX_FRAME_BYTES: usize = 2048;
/// How often an idle forwarding thread checks whether [`SiteLinks`] has been dropped.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the name of the TAP device that connects a site's bridge to the links.
pub(super) fn port_name(location: &str) -> String {
    format!("far-{location}")
}

/// A handle to the links. Dropping it stops the forwarding thread.
#[derive(Debug)]
pub(super) struct SiteLinks {
    /// One bit for each direction that is cut.
    cuts: Arc<AtomicU16>,
}

impl SiteLinks {
    /// Creates a TAP device for each site in the bridges' network namespace, and starts forwarding.
    pub(super) fn start(netns: &str, sites: &SitesSpec) -> Result<Self> {
        let path = format!("/run/netns/{netns}");
        let netns = File::open(&path).context(&path)?;
        let open = move || {
            // `setns` affects only this thread.
            setns(netns, CloneFlags::CLONE_NEWNET).context(&path)?;
            LOCATIONS.iter().map(|location| create_tap(&port_name(location))).collect::<Result<Vec<File>>>()
        };
        let ports = std::thread::spawn(open).join().ok().context("the ports of the link")??;
        let cuts = Arc::new(AtomicU16::new(0));
        let forwarder = Forwarder {
            ports,
            cuts: Arc::downgrade(&cuts),
            delay: Duration::from_millis(sites.round_trip_ms) / 2,
            loss_permille: sites.loss_permille,
            random: Random::new(1),
            port_by_mac: BTreeMap::new(),
            in_flight: VecDeque::new(),
        };
        std::thread::Builder::new().name("link".into()).spawn(|| forwarder.run()).context("a thread")?;
        Ok(Self { cuts })
    }

    /// Cuts the given `(from, to)` directions, and restores all others.
    pub(super) fn set_cuts<'a>(&self, directions: impl Iterator<Item = (&'a str, &'a str)>) -> Result<()> {
        let index_of = |name: &str| {
            let index = LOCATIONS.iter().position(|location| *location == name);
            index.context(format!("{name}: a site has a link only to {}", LOCATIONS.join(", ")))
        };
        let bits: Result<Vec<u16>> =
            directions.map(|(from, to)| Ok(direction_bit(index_of(from)?, index_of(to)?))).collect();
        self.cuts.store(bits?.into_iter().fold(0, |mask, direction| mask | direction), Ordering::Relaxed);
        Ok(())
    }
}

fn direction_bit(from: usize, to: usize) -> u16 {
    1 << (from * LOCATIONS.len() + to)
}

/// Creates a TAP device, which exists until the file is closed. See Linux's
/// `Documentation/networking/tuntap.rst`.
fn create_tap(name: &str) -> Result<File> {
    /// The layout of `struct ifreq` for `TUNSETIFF`.
    #[repr(C)]
    struct Request {
        name: [u8; libc::IFNAMSIZ],
        flags: libc::c_short,
        rest: [u8; 22],
    }
    let mut options = OpenOptions::new();
    let file = options.read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun");
    let file = file.context("/dev/net/tun")?;
    let flags = libc::c_short::try_from(libc::IFF_TAP | libc::IFF_NO_PI).context("the flags of a port")?;
    let mut request = Request { name: [0; libc::IFNAMSIZ], flags, rest: [0; 22] };
    request.name.iter_mut().zip(name.bytes()).for_each(|(slot, byte)| *slot = byte);
    // SAFETY: `request` has the size of a `struct ifreq`, and the kernel does not keep the pointer.
    let status = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    nix::errno::Errno::result(status).context(name)?;
    Ok(file)
}

/// A learning switch with one port per site, which delays and drops frames.
struct Forwarder {
    ports: Vec<File>,
    cuts: Weak<AtomicU16>,
    delay: Duration,
    loss_permille: u64,
    random: Random,
    /// The port on which each source Ethernet address was last seen.
    port_by_mac: BTreeMap<[u8; 6], usize>,
    /// The arrival time, destination port and content of each delayed frame.
    in_flight: VecDeque<(Instant, usize, Vec<u8>)>,
}

impl Forwarder {
    fn run(mut self) {
        let mut frame = [0; MAX_FRAME_BYTES];
        while let Some(cuts) = self.cuts.upgrade().map(|cuts| cuts.load(Ordering::Relaxed)) {
            for from in 0..self.ports.len() {
                while let Some(length) = self.ports.get_mut(from).and_then(|port| port.read(&mut frame).ok())
                {
                    self.enqueue_frame(from, frame.get(..length).unwrap_or_default(), cuts);
                }
            }
            while let Some((_, to, frame)) =
                self.in_flight.pop_front_if(|(arrival, ..)| *arrival <= Instant::now())
            {
                // Ignore errors: a port that is not up yet drops the frame.
                drop(self.ports.get_mut(to).map(|port| port.write(&frame)));
            }
            let time_left =
                |(arrival, ..): &(Instant, _, _)| arrival.saturating_duration_since(Instant::now());
            // Round up, because the timeout of `poll` is in whole milliseconds.
            let time_left =
                self.in_flight.front().map_or(IDLE_POLL_INTERVAL, time_left) + Duration::from_micros(999);
            let mut ports: Vec<_> =
                self.ports.iter().map(|port| PollFd::new(port.as_fd(), PollFlags::POLLIN)).collect();
            let _ = poll(&mut ports, PollTimeout::try_from(time_left).unwrap_or(PollTimeout::ZERO));
        }
    }

    fn enqueue_frame(&mut self, from: usize, frame: &[u8], cuts: u16) {
        let Some((receiver, rest)) = frame.split_first_chunk::<6>() else { return };
        self.port_by_mac.extend(rest.first_chunk::<6>().map(|sender| (*sender, from)));
        let known_port = self.port_by_mac.get(receiver).copied();
        for to in (0..self.ports.len())
            .filter(|to| *to != from && known_port.is_none_or(|known_port| known_port == *to))
        {
            if cuts & direction_bit(from, to) == 0 && self.random.below(1000) >= self.loss_permille {
                self.in_flight.push_back((Instant::now() + self.delay, to, frame.to_vec()));
            }
        }
    }
}
