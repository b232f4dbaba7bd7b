//! Tests the hardware watchdog by letting it reset this host.
//!
//! The test starts the watchdog without feeding it, and keeps writing the elapsed time to a record on disk.
//! After the reboot, the last value in that record (a [`WatchdogTrial`]) shows how long the reset took.

use std::path::Path;
use std::time::{Duration, Instant};

use palisade_agent::identity;
use palisade_agent::watchdog::{self, OpenWatchdog, WatchdogTrial};
use palisade_client::format_versions::WATCHDOG_TEST;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::{time, wait};

use crate::command::{CommandError, CommandResult, io_error, print};
use crate::terminal;

const RECORD_PATH: &str = WatchdogTrial::FILE;
/// The default of `timeout` in `[watchdog]`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// The default of `device_timeout` in `[watchdog]`.
const DEFAULT_DEVICE_TIMEOUT: Duration = Duration::from_secs(3);
/// The default of `margin` in `[watchdog]`.
const DEFAULT_MARGIN: Duration = Duration::from_secs(2);
/// How long the test waits beyond the timeout and the margin before it declares the watchdog broken.
const EXTRA_WAIT: Duration = Duration::from_secs(10);
pub(crate) const NO_WATCHDOG_MESSAGE: &str = "this host has no watchdog that keeps running while the host is frozen, or its driver is not loaded. For the drivers and how to load them, see /usr/share/doc/palisade/manual/reference/watchdogs.md#drivers";

/// Returns the current boot id, and the record of the last test.
pub(crate) fn last_test() -> Result<(String, Option<WatchdogTrial>), CommandError> {
    let boot_id = identity::boot_id().map_err(|error| CommandError::failed(error.to_string()))?.to_string();
    let previous = WATCHDOG_TEST
        .read_if_intact(Path::new(RECORD_PATH))
        .map_err(|error| CommandError::failed(error.to_string()))?;
    Ok((boot_id, previous))
}

/// Runs the test, with default settings if `configured` is `None`. A successful test never returns, because
/// the host is reset.
pub(crate) fn run_reset_test(
    configured: Option<&palisade_config::WatchdogSettings>,
    assume_yes: bool,
) -> CommandResult {
    let (boot_id, previous) = last_test()?;
    let (device, timeout, fallback_timeout, margin) = match configured {
        Some(configured) => {
            let to_std_duration = |duration: palisade_proto::Duration| Duration::from_millis(duration.0);
            let timeout = configured.short_timeout().unwrap_or(configured.timeout);
            (
                configured.device.clone(),
                to_std_duration(timeout),
                to_std_duration(configured.timeout),
                to_std_duration(configured.reset_margin),
            )
        }
        None => (
            watchdog::find_usable(false).ok_or_else(|| CommandError::failed(NO_WATCHDOG_MESSAGE))?,
            DEFAULT_DEVICE_TIMEOUT,
            DEFAULT_TIMEOUT,
            DEFAULT_MARGIN,
        ),
    };
    if !palisade_client::is_agent_absent(Path::new(palisade_client::AGENT_SOCKET)) {
        return Err(CommandError::failed(
            "the agent is running, and it keeps the watchdog from resetting this host. Run `systemctl stop palisade`, which moves the workloads \
             to other hosts, then run this command again",
        ));
    }
    let question = format!(
        "{} will reset this host in {} s. Anything still running on this host will be killed without a clean shutdown.\nType yes to continue: ",
        device.display(),
        timeout.as_secs()
    );
    if !assume_yes && !terminal::ask_for_yes(&question)? {
        return Err(CommandError::failed("nothing was done"));
    }
    let hardware_id = WatchdogTrial::hardware_id(&device);
    let timeout_ms = time::duration_ms(timeout);
    let margin_ms = time::duration_ms(margin);
    let has_failed =
        previous.as_ref().is_some_and(|previous| previous.has_failed_on(&hardware_id, margin_ms, &boot_id));
    let other_failed_hardware_ids = previous
        .as_ref()
        .map(|previous| previous.other_failed_hardware(&hardware_id, margin_ms, &boot_id))
        .unwrap_or_default();
    let mut test = WatchdogTrial {
        boot_id,
        device,
        timeout_ms,
        margin_ms,
        ran_after_start_ms: 0,
        hardware_id,
        was_shown_to_operator: false,
        has_failed,
        other_failed_hardware_ids,
    };
    wait_for_reset(&mut test, fallback_timeout, previous.as_ref())
}

/// Starts the watchdog and waits for the reset. Returns only if the test fails.
///
/// If the device rejects the test's timeout, `fallback_timeout` is used. If it cannot be started at all, the
/// record of the `previous` test is restored.
fn wait_for_reset(
    test: &mut WatchdogTrial,
    fallback_timeout: Duration,
    previous: Option<&WatchdogTrial>,
) -> CommandResult {
    // Block Ctrl-C and similar signals. The record of an interrupted test would look like that of a timely
    // reset.
    let signals = terminal::interrupt_signals();
    signals.thread_block().map_err(|error| CommandError::failed(format!("cannot block signals: {error}")))?;
    store_test_record(test)?;
    nix::unistd::sync();
    let mut timeout = Duration::from_millis(test.timeout_ms);
    let watchdog = OpenWatchdog::open(&test.device, timeout).or_else(|error| {
        let rejected_secs = timeout.as_secs();
        let watchdog = OpenWatchdog::open(&test.device, fallback_timeout)?;
        timeout = fallback_timeout;
        test.timeout_ms = time::duration_ms(fallback_timeout);
        print(&format!(
            "{error}. This test uses {} s instead. For faster recovery, raise `device_timeout` under [watchdog] above {rejected_secs} s, and test again\n",
            fallback_timeout.as_secs()
        ));
        Ok(watchdog)
    });
    let watchdog = watchdog.map_err(|error: watchdog::WatchdogError| {
        // The watchdog never started, so restore the previous record. An error here is harmless: the record
        // written above preserves any earlier failure, and does not show a successful reset.
        drop(previous.map_or_else(|| PrivateFiles.remove(RECORD_PATH.as_ref()), WatchdogTrial::store));
        CommandError::failed(error.to_string())
    })?;
    let start = Instant::now();
    let limit = timeout + Duration::from_millis(test.margin_ms) + EXTRA_WAIT;
    print(
        "the watchdog was started. After the reset, run `palisade check watchdog` again to see the result\n",
    );
    while start.elapsed() < limit {
        wait::pause(Duration::from_millis(WatchdogTrial::WRITE_INTERVAL_MS));
        test.ran_after_start_ms = time::duration_ms(start.elapsed());
        store_test_record(test)?;
    }
    // SAFE-4 (`agent/ARCHITECTURE.md`): this record stops the agent from relying on the watchdog. If it
    // cannot be written, the elapsed time in the last written record also shows the failure.
    drop(WatchdogTrial { has_failed: true, ..test.ended_without_reset() }.store());
    let disarm_warning = match watchdog.disarm() {
        Ok(()) => String::new(),
        Err((_, error)) => {
            format!(". The watchdog cannot be stopped either ({error}), so it may still reset this host")
        }
    };
    Err(CommandError::failed(format!(
        "{} did not reset this host within {} s, so this watchdog does not work, and the agent will not rely on it. Enable it in the firmware settings, or use another one{disarm_warning}",
        test.device.display(),
        limit.as_secs()
    )))
}

/// Stores the record of a test, so that it survives the reset.
pub(crate) fn store_test_record(test: &WatchdogTrial) -> Result<(), CommandError> {
    test.store().map_err(|error| io_error(RECORD_PATH, &error))
}
