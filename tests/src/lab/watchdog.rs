//! A fake hardware watchdog: one file, served by FUSE, that answers the requests of `linux/watchdog.h`. If it is not fed, its host loses
//! power, and stays off. It hangs with its host. The guests test real drivers.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::Path;
use std::time::{Duration, Instant};

use nix::mount::{MsFlags, mount};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::error::{Context, Result};
use super::power::LabMachine;
use super::shell;

/// Its place on each host.
pub(super) const DEVICE_PATH: &str = "/run/watchdog0";

/// While this file exists on a host, its watchdog answers as usual, and resets nothing.
const BROKEN: &str = "/run/watchdog-is-broken";
/// While this file exists on a host, its watchdog refuses to stop.
const STUCK: &str = "/run/watchdog-cannot-stop";

// From `linux/fuse.h`: the kinds of requests, and the length of their header.
const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const WRITE: u32 = 16;
const RELEASE: u32 = 18;
const INIT: u32 = 26;
const IOCTL: u32 = 39;
const HEADER: usize = 40;
/// `FOPEN_DIRECT_IO`: each write arrives as it is.
const DIRECT: u32 = 1;
/// The kernel wants room for its largest request.
const REQUEST_MAX: usize = 16 << 10;

/// `WDIOF_SETTIMEOUT`, `WDIOF_MAGICCLOSE` and `WDIOF_KEEPALIVEPING`.
const OPTIONS: u32 = 0x8180;

/// Gives a host that is being laid out its watchdog, with what sysfs says of one.
pub(super) fn plug_in(machine: &LabMachine) -> Result<()> {
    mount(Some("tmpfs"), "/sys/module", Some("tmpfs"), MsFlags::empty(), None::<&str>)
        .context("/sys/module")?;
    for (folder, name, text) in [
        ("/sys/class/watchdog/watchdog0", "identity", "fake watchdog of the lab"),
        ("/sys/module/watchdog/parameters", "stop_on_reboot", "0"),
    ] {
        shell::make_dir(Path::new(folder))?;
        shell::write(&Path::new(folder).join(name), text, 0o444)?;
    }
    let work = mounted(machine)?;
    std::thread::Builder::new().spawn(work).map(drop).context("a thread")
}

/// Is the watchdog of a machine with systemd, whose script `boot` passes the file on. Prints a line when the file is there.
///
/// # Errors
/// It cannot be mounted.
pub fn main(dir: &Path) -> Result<()> {
    let work = mounted(&LabMachine::load(dir)?)?;
    println!("{DEVICE_PATH}");
    work();
    Ok(())
}

/// Mounts the file, and returns the work of serving it.
fn mounted(machine: &LabMachine) -> Result<impl FnOnce() + use<>> {
    shell::write(Path::new(DEVICE_PATH), "", 0o600)?;
    let kernel = OpenOptions::new().read(true).write(true).open("/dev/fuse").context("/dev/fuse")?;
    let options = format!("fd={},rootmode=100600,user_id=0,group_id=0", kernel.as_raw_fd());
    mount(Some("watchdog"), DEVICE_PATH, Some("fuse"), MsFlags::empty(), Some(options.as_str()))
        .context(DEVICE_PATH)?;
    // Opened now, because a machine with systemd mounts other cgroups over it.
    let mut power = File::create(machine.cgroup.join("cgroup.kill")).context("the power switch")?;
    let unplug: String = (1..=machine.links).map(|link| format!("link set dev eth{link} down\n")).collect();
    Ok(move || {
        Watchdog::default().serve(&kernel);
        // The host's network namespace outlives its processes, and would go on answering for its addresses.
        drop(shell::run_with_input("ip", &["-batch", "-"], &unplug));
        drop(power.write_all(b"1"));
    })
}

#[derive(Default)]
struct Watchdog {
    timeout_s: u32,
    /// When it was fed, while it runs.
    fed: Option<Instant>,
    stops_at_close: bool,
    is_open: bool,
}

impl Watchdog {
    /// Returns when the time is over.
    fn serve(&mut self, mut kernel: &File) {
        let mut request = vec![0; REQUEST_MAX];
        loop {
            let timeout = Duration::from_secs(self.timeout_s.into());
            let left =
                self.fed.filter(|_| self.timeout_s > 0).map(|fed| timeout.saturating_sub(fed.elapsed()));
            let left = left.and_then(|left| PollTimeout::try_from(left).ok()).unwrap_or(PollTimeout::NONE);
            if poll(&mut [PollFd::new(kernel.as_fd(), PollFlags::POLLIN)], left) == Ok(0) {
                if !Path::new(BROKEN).exists() {
                    return;
                }
                self.fed = None;
                continue;
            }
            let Some(request) = kernel.read(&mut request).ok().and_then(|length| request.get(..length))
            else {
                continue;
            };
            let word = |at: usize| {
                request.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |word| u32::from_ne_bytes(*word))
            };
            let (error, words) = self
                .answer(word(4), |at| word(HEADER + 4 * at), request.last().copied())
                .map_or_else(|error| (-error, Vec::new()), |words| (0, words));
            let length = u32::try_from(16 + 4 * words.len()).unwrap_or(0);
            let answer = [length, error.cast_unsigned(), word(8), word(12)].into_iter().chain(words);
            // The kernel refuses the answer to a request that it has given up.
            drop(kernel.write(&answer.flat_map(u32::to_ne_bytes).collect::<Vec<u8>>()));
        }
    }

    /// The answer as the words of its structure. `word` reads those of the request.
    fn answer(
        &mut self,
        kind: u32,
        word: impl Fn(usize) -> u32,
        last_byte: Option<u8>,
    ) -> std::result::Result<Vec<u32>, i32> {
        let padded = |words: &[u32], length: usize| {
            words.iter().copied().chain([0].repeat(length - words.len())).collect()
        };
        Ok(match kind {
            INIT => padded(&[7, 31, 0, 0, 0, 4096], 16),
            GETATTR => [vec![0; 19], padded(&[0o100_600, 1], 7)].concat(),
            OPEN if self.is_open => return Err(nix::libc::EBUSY),
            OPEN => {
                self.is_open = true;
                self.fed = Some(Instant::now());
                padded(&[0, 0, DIRECT], 4)
            }
            WRITE => {
                (self.fed, self.stops_at_close) = (self.fed.map(|_| Instant::now()), last_byte == Some(b'V'));
                vec![word(4), 0]
            }
            RELEASE => {
                self.is_open = false;
                self.stops_at_close &= !Path::new(STUCK).exists();
                // As in the kernel, a device that is already stopped keeps its `V`.
                self.fed =
                    self.fed.filter(|_| !std::mem::take(&mut self.stops_at_close)).map(|_| Instant::now());
                Vec::new()
            }
            IOCTL => {
                let number = word(3) & 0xff;
                if number == 6 {
                    self.timeout_s = word(8);
                }
                let data = match number {
                    0 => padded(&[OPTIONS], 10),
                    4 if Path::new(STUCK).exists() => return Err(nix::libc::EPERM),
                    // `WDIOC_SETOPTIONS` is declared as a read, so FUSE does not pass its option on.
                    4 => {
                        self.fed = None;
                        vec![0]
                    }
                    5 | 6 => {
                        self.fed = self.fed.map(|_| Instant::now());
                        vec![self.timeout_s]
                    }
                    7 => vec![self.timeout_s],
                    _ => vec![0],
                };
                [vec![0; 4], data].concat()
            }
            _ => return Err(nix::libc::ENOSYS),
        })
    }
}
