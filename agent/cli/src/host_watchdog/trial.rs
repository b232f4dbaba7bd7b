//! Tests the hardware watchdog by letting it reset this host, and keeps the record of that test.

use std::path::Path;
use std::time::{Duration, Instant};

use palisade_agent::identity;
use palisade_agent::watchdog::{self, OpenWatchdog, WatchdogTrial};
use palisade_client::format_versions::WATCHDOG_TEST;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::{time, wait};

use crate::command::{CommandError, CommandResult, io_error, print};
use crate::terminal;

const NOTE: &str = WatchdogTrial::FILE;
/// As `[watchdog]` has `timeout`, `device_timeout` and `margin` by default.
const LONG_TIMEOUT: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(3);
const MARGIN: Duration = Duration::from_secs(2);
/// How long the command waits beyond both, before it calls the watchdog useless.
const PATIENCE: Duration = Duration::from_secs(10);
/// Why there is nothing to test.
pub(crate) const NO_WATCHDOG_MESSAGE: &str = "this host has no watchdog that keeps running while the host is frozen, or its driver is not loaded. /usr/share/doc/palisade/manual/reference/watchdogs.md#drivers lists the \
    drivers, and says how to load them";

/// The id of this boot, and the record of the last test.
pub(crate) fn last_test() -> Result<(String, Option<WatchdogTrial>), CommandError> {
    let boot = identity::boot_id().map_err(|error| CommandError::failed(error.to_string()))?.to_string();
    let last = WATCHDOG_TEST
        .read_if_intact(Path::new(NOTE))
        .map_err(|error| CommandError::failed(error.to_string()))?;
    Ok((boot, last))
}

/// Returns only if the watchdog does not reset this host.
pub(crate) fn run_reset_test(
    configured: Option<&palisade_config::WatchdogSettings>,
    yes: bool,
) -> CommandResult {
    let (boot, last) = last_test()?;
    let (device, timeout, long, margin) = match configured {
        Some(configured) => {
            let ms = |length: palisade_proto::Duration| Duration::from_millis(length.0);
            let timeout = configured.short_timeout().unwrap_or(configured.timeout);
            (configured.device.clone(), ms(timeout), ms(configured.timeout), ms(configured.reset_margin))
        }
        None => (
            watchdog::find_usable(false).ok_or_else(|| CommandError::failed(NO_WATCHDOG_MESSAGE))?,
            TIMEOUT,
            LONG_TIMEOUT,
            MARGIN,
        ),
    };
    if !palisade_client::is_agent_absent(Path::new(palisade_client::AGENT_SOCKET)) {
        return Err(CommandError::failed(
            "the agent is running, and it keeps the watchdog from resetting this host. Run `systemctl stop palisade`, which moves the workloads \
             to other hosts, then run this command again",
        ));
    }
    let question = format!(
        "{} will reset this host in {} s. Everything that still runs on this host ends without a shutdown.\nType yes to continue: ",
        device.display(),
        timeout.as_secs()
    );
    if !yes && !terminal::ask_for_yes(&question)? {
        return Err(CommandError::failed("nothing was done"));
    }
    let (hardware, timeout_ms, margin_ms) =
        (WatchdogTrial::hardware_id(&device), time::duration_ms(timeout), time::duration_ms(margin));
    let has_failed = last.as_ref().is_some_and(|last| last.has_failed_on(&hardware, margin_ms, &boot));
    let others_failed =
        last.as_ref().map(|last| last.other_failed_hardware(&hardware, margin_ms, &boot)).unwrap_or_default();
    let mut test = WatchdogTrial {
        boot_id: boot,
        device,
        timeout_ms,
        margin_ms,
        ran_after_start_ms: 0,
        hardware_id: hardware,
        was_shown_to_operator: false,
        has_failed,
        other_failed_hardware_ids: others_failed,
    };
    bite(&mut test, long, last.as_ref())
}

/// Starts the watchdog and does not feed it. Returns only if the watchdog fails. A device that refuses a short time-out gets the `long` one.
/// If the device cannot be started, the `last` test stands.
fn bite(test: &mut WatchdogTrial, long: Duration, last: Option<&WatchdogTrial>) -> CommandResult {
    // A record that an interrupted command has left would pass for a reset in time.
    let ends = terminal::interrupt_signals();
    ends.thread_block().map_err(|error| CommandError::failed(format!("cannot block signals: {error}")))?;
    store_test_record(test)?;
    nix::unistd::sync();
    let mut timeout = Duration::from_millis(test.timeout_ms);
    let watchdog = OpenWatchdog::open(&test.device, timeout).or_else(|error| {
        let (refused, watchdog) = (timeout.as_secs(), OpenWatchdog::open(&test.device, long)?);
        (timeout, test.timeout_ms) = (long, time::duration_ms(long));
        print(&format!(
            "{error}. So this test uses {} s. For a quicker recovery, raise `device_timeout` under [watchdog] above {refused} s, and test again\n",
            long.as_secs()
        ));
        Ok(watchdog)
    });
    let watchdog = watchdog.map_err(|error: watchdog::WatchdogError| {
        // The record of this test proves nothing either, and has kept a failure.
        drop(last.map_or_else(|| PrivateFiles.remove(NOTE.as_ref()), WatchdogTrial::store));
        CommandError::failed(error.to_string())
    })?;
    let start = Instant::now();
    let limit = timeout + Duration::from_millis(test.margin_ms) + PATIENCE;
    print(
        "the watchdog was started. After the reset, run `palisade check watchdog` again to see the result\n",
    );
    while start.elapsed() < limit {
        wait::pause(Duration::from_millis(WatchdogTrial::WRITE_INTERVAL_MS));
        test.ran_after_start_ms = time::duration_ms(start.elapsed());
        store_test_record(test)?;
    }
    // SAFE-4: the agent reads this. If it cannot be written, the last record shows the failure too.
    drop(WatchdogTrial { has_failed: true, ..test.ended_without_reset() }.store());
    let stopped = match watchdog.disarm() {
        Ok(()) => String::new(),
        Err((_, error)) => {
            format!(". The watchdog cannot be stopped either ({error}), so it may still reset this host")
        }
    };
    Err(CommandError::failed(format!(
        "{} has not reset this host within {} s, so this watchdog does not work, and the agent will not rely on it. Enable it in the firmware's settings, or use another one{stopped}",
        test.device.display(),
        limit.as_secs()
    )))
}

/// Stores the record of a test, so that it survives the reset.
pub(crate) fn store_test_record(test: &WatchdogTrial) -> Result<(), CommandError> {
    test.store().map_err(|error| io_error(NOTE, &error))
}
