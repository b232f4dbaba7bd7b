//! The long links between two sites and a third place. A thread carries Ethernet frames between their three bridges, late and not all of
//! them, because a kernel may have no `netem`.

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

/// The places, as the events `cut` and `heal` name them.
pub(super) const LOCATIONS: [&str; 3] = [SITE_NAMES[0], SITE_NAMES[1], "broker"];
/// More than an Ethernet frame has.
const FRAME_MAX: usize = 2048;
/// The thread ends within this time after its link is dropped.
const IDLE: Duration = Duration::from_millis(100);

/// The name of the port by which the link reaches the bridge of a place.
pub(super) fn port_name(place: &str) -> String {
    format!("far-{place}")
}

/// The running links.
#[derive(Debug)]
pub(super) struct SiteLinks {
    /// One bit for each direction that is cut.
    cuts: Arc<AtomicU16>,
}

impl SiteLinks {
    /// Makes the three ports in the network namespace of the bridges.
    pub(super) fn start(netns: &str, sites: &SitesSpec) -> Result<Self> {
        let path = format!("/run/netns/{netns}");
        let netns = File::open(&path).context(&path)?;
        let open = move || {
            // This thread alone moves there.
            setns(netns, CloneFlags::CLONE_NEWNET).context(&path)?;
            LOCATIONS.iter().map(|place| tap(&port_name(place))).collect::<Result<Vec<File>>>()
        };
        let ports = std::thread::spawn(open).join().ok().context("the ports of the link")??;
        let cuts = Arc::new(AtomicU16::new(0));
        let carrier = Carrier {
            ports,
            cuts: Arc::downgrade(&cuts),
            delay: Duration::from_millis(sites.round_trip_ms) / 2,
            loss_permille: sites.loss_permille,
            random: Random::new(1),
            homes: BTreeMap::new(),
            under_way: VecDeque::new(),
        };
        std::thread::Builder::new().name("link".into()).spawn(|| carrier.run()).context("a thread")?;
        Ok(Self { cuts })
    }

    /// From now on, exactly these directions carry nothing.
    pub(super) fn set_cuts<'a>(&self, directions: impl Iterator<Item = (&'a str, &'a str)>) -> Result<()> {
        let place = |name: &str| {
            let at = LOCATIONS.iter().position(|place| *place == name);
            at.context(format!("{name}: a site has a link only to {}", LOCATIONS.join(", ")))
        };
        let bits: Result<Vec<u16>> = directions.map(|(from, to)| Ok(bit(place(from)?, place(to)?))).collect();
        self.cuts.store(bits?.into_iter().fold(0, |all, one| all | one), Ordering::Relaxed);
        Ok(())
    }
}

fn bit(from: usize, to: usize) -> u16 {
    1 << (from * LOCATIONS.len() + to)
}

/// A new TAP device (`Documentation/networking/tuntap.rst` of Linux). It is gone when the file is closed.
fn tap(name: &str) -> Result<File> {
    /// `struct ifreq`, as far as `TUNSETIFF` reads it.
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
    request.name.iter_mut().zip(name.bytes()).for_each(|(place, byte)| *place = byte);
    // SAFETY: the pointer leads to as many bytes as a `struct ifreq` has, and the kernel keeps none of them.
    let done = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    nix::errno::Errno::result(done).context(name)?;
    Ok(file)
}

/// A switch with three ports, which never sends a frame back to where it came from.
struct Carrier {
    ports: Vec<File>,
    cuts: Weak<AtomicU16>,
    delay: Duration,
    loss_permille: u64,
    random: Random,
    /// The port of each Ethernet address that has sent something.
    homes: BTreeMap<[u8; 6], usize>,
    /// When each frame arrives, and at which port.
    under_way: VecDeque<(Instant, usize, Vec<u8>)>,
}

impl Carrier {
    fn run(mut self) {
        let mut frame = [0; FRAME_MAX];
        while let Some(cuts) = self.cuts.upgrade().map(|cuts| cuts.load(Ordering::Relaxed)) {
            for from in 0..self.ports.len() {
                while let Some(length) = self.ports.get_mut(from).and_then(|port| port.read(&mut frame).ok())
                {
                    self.take(from, frame.get(..length).unwrap_or_default(), cuts);
                }
            }
            while let Some((_, to, frame)) =
                self.under_way.pop_front_if(|(arrives, ..)| *arrives <= Instant::now())
            {
                // A port that is not up yet loses the frame.
                drop(self.ports.get_mut(to).map(|port| port.write(&frame)));
            }
            let left = |(arrives, ..): &(Instant, _, _)| arrives.saturating_duration_since(Instant::now());
            // The time-out has whole milliseconds.
            let left = self.under_way.front().map_or(IDLE, left) + Duration::from_micros(999);
            let mut ports: Vec<_> =
                self.ports.iter().map(|port| PollFd::new(port.as_fd(), PollFlags::POLLIN)).collect();
            let _ = poll(&mut ports, PollTimeout::try_from(left).unwrap_or(PollTimeout::ZERO));
        }
    }

    fn take(&mut self, from: usize, frame: &[u8], cuts: u16) {
        let Some((receiver, rest)) = frame.split_first_chunk::<6>() else { return };
        self.homes.extend(rest.first_chunk::<6>().map(|sender| (*sender, from)));
        let home = self.homes.get(receiver).copied();
        for to in (0..self.ports.len()).filter(|to| *to != from && home.is_none_or(|home| home == *to)) {
            if cuts & bit(from, to) == 0 && self.random.below(1000) >= self.loss_permille {
                self.under_way.push_back((Instant::now() + self.delay, to, frame.to_vec()));
            }
        }
    }
}
