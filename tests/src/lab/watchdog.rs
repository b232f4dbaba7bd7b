//! A fake hardware watchdog: a single FUSE file that implements the interface of `linux/watchdog.h`. If it is
//! not fed in time, it powers its host off, and the host stays off.
//!
//! The watchdog runs inside its host, so freezing the host freezes the watchdog too. Real watchdog drivers
//! are tested in virtual machines, by [`crate::guests`].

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

/// The path of the device inside each host.
pub(super) const DEVICE_PATH: &str = "/run/watchdog0";

/// While this file exists on a host, the watchdog accepts requests as usual but never fires.
const BROKEN_MARKER: &str = "/run/watchdog-is-broken";
/// While this file exists on a host, its watchdog refuses to stop.
const CANNOT_STOP_MARKER: &str = "/run/watchdog-cannot-stop";

// The request opcodes and the length of the request header, from `linux/fuse.h`.
const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const WRITE: u32 = 16;
const RELEASE: u32 = 18;
const INIT: u32 = 26;
const IOCTL: u32 = 39;
const HEADER_BYTES: usize = 40;
/// `FOPEN_DIRECT_IO` bypasses the page cache, so each write reaches us immediately.
const FOPEN_DIRECT_IO: u32 = 1;
/// The kernel requires a read buffer that can hold its largest request.
const MAX_REQUEST_BYTES: usize = 16 << 10;

/// `WDIOF_SETTIMEOUT`, `WDIOF_MAGICCLOSE` and `WDIOF_KEEPALIVEPING`.
const SUPPORTED_OPTIONS: u32 = 0x8180;

/// Creates the watchdog and its sysfs entries during a host's boot, and serves it in a background thread.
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
    let serve = mount_device(machine)?;
    std::thread::Builder::new().spawn(serve).map(drop).context("a thread")
}

/// Serves the watchdog for a host that boots systemd. Prints the device path once the file exists, so that
/// `tests/machines/boot` can bind it into the container.
///
/// # Errors
/// The device cannot be mounted.
pub fn main(dir: &Path) -> Result<()> {
    let serve = mount_device(&LabMachine::load(dir)?)?;
    println!("{DEVICE_PATH}");
    serve();
    Ok(())
}

/// Mounts the device file. The returned closure serves it until the watchdog fires, and then powers the host
/// off.
fn mount_device(machine: &LabMachine) -> Result<impl FnOnce() + use<>> {
    shell::write(Path::new(DEVICE_PATH), "", 0o600)?;
    let fuse_device = OpenOptions::new().read(true).write(true).open("/dev/fuse").context("/dev/fuse")?;
    let options = format!("fd={},rootmode=100600,user_id=0,group_id=0", fuse_device.as_raw_fd());
    mount(Some("watchdog"), DEVICE_PATH, Some("fuse"), MsFlags::empty(), Some(options.as_str()))
        .context(DEVICE_PATH)?;
    // Open the file now, because a host with systemd later mounts another cgroup hierarchy over it.
    let mut kill_file = File::create(machine.cgroup.join("cgroup.kill")).context("the power switch")?;
    let unplug: String = (1..=machine.links).map(|link| format!("link set dev eth{link} down\n")).collect();
    Ok(move || {
        Watchdog::default().serve(&fuse_device);
        // The host's network namespace outlives its processes, and would go on answering for its addresses.
        drop(shell::run_with_input("ip", &["-batch", "-"], &unplug));
        drop(kill_file.write_all(b"1"));
    })
}

#[derive(Default)]
struct Watchdog {
    timeout_s: u32,
    /// When the watchdog was last fed, or `None` while it is stopped.
    last_fed_at: Option<Instant>,
    stops_at_close: bool,
    is_open: bool,
}

impl Watchdog {
    /// Handles FUSE requests, and returns when the watchdog fires.
    fn serve(&mut self, mut fuse_device: &File) {
        let mut request = vec![0; MAX_REQUEST_BYTES];
        loop {
            let timeout = Duration::from_secs(self.timeout_s.into());
            let time_left = self
                .last_fed_at
                .filter(|_| self.timeout_s > 0)
                .map(|last_fed_at| timeout.saturating_sub(last_fed_at.elapsed()));
            let time_left = time_left
                .and_then(|time_left| PollTimeout::try_from(time_left).ok())
                .unwrap_or(PollTimeout::NONE);
            if poll(&mut [PollFd::new(fuse_device.as_fd(), PollFlags::POLLIN)], time_left) == Ok(0) {
                if !Path::new(BROKEN_MARKER).exists() {
                    return;
                }
                self.last_fed_at = None;
                continue;
            }
            let Some(request) = fuse_device.read(&mut request).ok().and_then(|length| request.get(..length))
            else {
                continue;
            };
            let word = |offset: usize| {
                request
                    .get(offset..)
                    .and_then(<[u8]>::first_chunk)
                    .map_or(0, |word| u32::from_ne_bytes(*word))
            };
            let (error, words) = self
                .handle_request(word(4), |index| word(HEADER_BYTES + 4 * index), request.last().copied())
                .map_or_else(|error| (-error, Vec::new()), |words| (0, words));
            let length = u32::try_from(16 + 4 * words.len()).unwrap_or(0);
            let reply = [length, error.cast_unsigned(), word(8), word(12)].into_iter().chain(words);
            // Ignore errors: the kernel rejects the reply to a request that has been aborted.
            drop(fuse_device.write(&reply.flat_map(u32::to_ne_bytes).collect::<Vec<u8>>()));
        }
    }

    /// Handles one request, and returns the reply structure as 32-bit words, or an errno. `word` returns a
    /// word of the request body by index.
    fn handle_request(
        &mut self,
        opcode: u32,
        word: impl Fn(usize) -> u32,
        last_byte: Option<u8>,
    ) -> std::result::Result<Vec<u32>, i32> {
        let padded = |words: &[u32], length: usize| {
            words.iter().copied().chain([0].repeat(length - words.len())).collect()
        };
        Ok(match opcode {
            INIT => padded(&[7, 31, 0, 0, 0, 4096], 16),
            GETATTR => [vec![0; 19], padded(&[0o100_600, 1], 7)].concat(),
            OPEN if self.is_open => return Err(nix::libc::EBUSY),
            OPEN => {
                self.is_open = true;
                self.last_fed_at = Some(Instant::now());
                padded(&[0, 0, FOPEN_DIRECT_IO], 4)
            }
            WRITE => {
                (self.last_fed_at, self.stops_at_close) =
                    (self.last_fed_at.map(|_| Instant::now()), last_byte == Some(b'V'));
                vec![word(4), 0]
            }
            RELEASE => {
                self.is_open = false;
                self.stops_at_close &= !Path::new(CANNOT_STOP_MARKER).exists();
                // Writing `V` before closing stops the watchdog ("magic close"). As in the kernel, the flag
                // is not cleared if the device is already stopped, and then applies to the next close.
                self.last_fed_at = self
                    .last_fed_at
                    .filter(|_| !std::mem::take(&mut self.stops_at_close))
                    .map(|_| Instant::now());
                Vec::new()
            }
            IOCTL => {
                let ioctl_number = word(3) & 0xff;
                if ioctl_number == 6 {
                    self.timeout_s = word(8);
                }
                let data = match ioctl_number {
                    0 => padded(&[SUPPORTED_OPTIONS], 10),
                    4 if Path::new(CANNOT_STOP_MARKER).exists() => return Err(nix::libc::EPERM),
                    // `WDIOC_SETOPTIONS` is declared as a read ioctl, so FUSE does not pass its argument.
                    // Assume that it asks to disable the watchdog.
                    4 => {
                        self.last_fed_at = None;
                        vec![0]
                    }
                    5 | 6 => {
                        self.last_fed_at = self.last_fed_at.map(|_| Instant::now());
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
