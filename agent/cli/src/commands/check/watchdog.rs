//! `palisade check watchdog`: lets the hardware watchdog reset this host, and tells after the reset how long that took.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use palisade_agent::identity;
use palisade_agent::watchdog::{self, Watchdog};
use palisade_client::format::WATCHDOG_TEST;
use palisade_os::destroy::{Owner as _, Private};
use palisade_os::file::{self, Access, Survives};
use palisade_os::wait;
use serde::{Deserialize, Serialize};

use crate::command::{Ended, Failure, failed, print};
use crate::files::{CONFIG, Checked, configuration};
use crate::terminal;

/// The last test.
const NOTE: &str = "/var/lib/palisade/watchdog-test";
/// As `[watchdog]` has them by default.
const TIMEOUT: Duration = Duration::from_secs(10);
const MARGIN: Duration = Duration::from_secs(2);
/// How long the command waits beyond both, before it calls the watchdog useless.
const PATIENCE: Duration = Duration::from_secs(10);
const NOTE_EVERY: Duration = Duration::from_millis(200);

/// Let the hardware watchdog reset this host, to prove that the watchdog works. The command asks first, and the agent must be stopped.
///
/// After the reset, run the command again to see the result.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    checked: Checked,
    /// Skip the confirmation.
    #[arg(long)]
    yes: bool,
}

/// A test. It is written again and again while it runs, so the last one tells when the host was reset.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Test {
    boot: String,
    device: PathBuf,
    timeout_ms: u64,
    margin_ms: u64,
    /// How long the host still ran after the watchdog was started: until this file was last written.
    ran_ms: u64,
}

pub(crate) fn run(options: &Options) -> Ended {
    let boot = identity::boot_id().map_err(|error| Failure::failed(error.to_string()))?.to_string();
    let last = WATCHDOG_TEST
        .read_if_intact::<Test>(Path::new(NOTE))
        .map_err(|error| Failure::failed(error.to_string()))?;
    if let Some(last) = last.filter(|last| last.boot != boot) {
        Private.remove(NOTE.as_ref()).map_err(|error| failed(NOTE, &error))?;
        return last.result().map(|result| {
            print(&format!("{result}\nTo test the watchdog again, run the same command again\n"));
            ExitCode::SUCCESS
        });
    }
    // The watchdog is tested before the cluster is set up.
    let path = options.checked.path();
    let has_cluster = path != Path::new(CONFIG) || palisade_client::is_set_up();
    let cluster = has_cluster.then(|| configuration(path)).transpose()?;
    let (device, timeout, margin) = match cluster.as_ref().and_then(|cluster| cluster.watchdog.as_ref()) {
        Some(configured) => {
            let ms = |length: palisade_proto::Duration| Duration::from_millis(length.0);
            (configured.device.clone(), ms(configured.timeout), ms(configured.margin))
        }
        None => (watchdog::found().ok_or_else(|| Failure::failed(NONE))?, TIMEOUT, MARGIN),
    };
    if !palisade_client::is_absent(Path::new(palisade_client::SOCKET)) {
        return Err(Failure::failed(
            "the agent is running, and it keeps the watchdog from resetting this host. Run `systemctl stop palisade`, which moves the workloads \
             to other hosts, then run this command again",
        ));
    }
    let question = format!(
        "{} will reset this host in {} s. Everything that still runs on this host ends without a shutdown.\nType yes to continue: ",
        device.display(),
        timeout.as_secs()
    );
    if !options.yes && !terminal::agrees(&question)? {
        return Err(Failure::failed("nothing was done"));
    }
    bite(&mut Test { boot, device, timeout_ms: millis(timeout), margin_ms: millis(margin), ran_ms: 0 })
}

/// Why there is nothing to test.
const NONE: &str = "this host has no watchdog that keeps running while the host is frozen, or its driver is not loaded. /usr/share/doc/palisade/manual/07-fencing.md lists the \
    drivers, and says how to load them";

/// Starts the watchdog and does not feed it. Returns only if the watchdog fails.
fn bite(test: &mut Test) -> Ended {
    note(test)?;
    nix::unistd::sync();
    let timeout = Duration::from_millis(test.timeout_ms);
    let watchdog =
        Watchdog::open(&test.device, timeout).map_err(|error| Failure::failed(error.to_string()))?;
    let start = Instant::now();
    let limit = timeout + Duration::from_millis(test.margin_ms) + PATIENCE;
    print(
        "the watchdog was started. After the reset, run `palisade check watchdog` again to see the result\n",
    );
    while start.elapsed() < limit {
        wait::pause(NOTE_EVERY);
        test.ran_ms = millis(start.elapsed());
        note(test)?;
    }
    drop(Private.remove(NOTE.as_ref()));
    let stopped = match watchdog.disarm() {
        Ok(()) => String::new(),
        Err((_, error)) => {
            format!(". The watchdog cannot be stopped either ({error}), so it may still reset this host")
        }
    };
    Err(Failure::failed(format!(
        "{} has not reset this host within {} s, so this watchdog does not work. Do not use it under [watchdog]{stopped}",
        test.device.display(),
        limit.as_secs()
    )))
}

/// Writes the test to the disk itself: the host is about to be reset.
fn note(test: &Test) -> Result<(), Failure> {
    let path = Path::new(NOTE);
    let written = WATCHDOG_TEST.encode(test).map_err(std::io::Error::other).and_then(|text| {
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        file::replace(path, &text, Access::Private, Survives::PowerFailure)
    });
    written.map_err(|error| failed(NOTE, &error))
}

fn millis(length: Duration) -> u64 {
    u64::try_from(length.as_millis()).unwrap_or(u64::MAX)
}

impl Test {
    /// The result of the test, which is read after the reset.
    fn result(&self) -> Result<String, Failure> {
        let device = self.device.display();
        let (ran, timeout) = (seconds(self.ran_ms), seconds(self.timeout_ms));
        if self.ran_ms > self.timeout_ms.saturating_add(self.margin_ms) {
            let margin = self.ran_ms.saturating_sub(self.timeout_ms).div_ceil(1000) + 1;
            return Err(Failure::failed(format!(
                "{device} reset this host {ran} after its last feed. That is later than its time-out of {timeout} and the `margin` allow. \
                 Write `margin = \"{margin}s\"` under [watchdog]"
            )));
        }
        Ok(format!(
            "{device} works: it reset this host {ran} after its last feed, with a time-out of {timeout}"
        ))
    }
}

fn seconds(ms: u64) -> String {
    format!("{}.{} s", ms / 1000, ms % 1000 / 100)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_reset_needs_a_longer_margin() {
        let test = |ran_ms| Test {
            boot: String::new(),
            device: "/dev/watchdog0".into(),
            timeout_ms: 10_000,
            margin_ms: 2_000,
            ran_ms,
        };
        let result = test(10_190).result().unwrap();
        assert!(result.starts_with("/dev/watchdog0 works: it reset this host 10.1 s after"), "{result}");
        let late = test(14_300).result().unwrap_err();
        assert!(late.status == 1 && late.message.contains("`margin = \"6s\"`"), "{late:?}");
    }
}
