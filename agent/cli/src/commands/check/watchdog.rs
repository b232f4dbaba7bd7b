//! `palisade check watchdog`: tests the hardware watchdog by letting it reset this host.
//!
//! The operator runs the command twice. The first run stops feeding the watchdog, and records the elapsed
//! time until the host is reset. The second run, after the reboot, reports whether the reset happened in
//! time.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_agent::watchdog::{ResetTiming, WatchdogTrial};
use palisade_client::duration::seconds_with_tenths;

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::{CONFIG_PATH, ConfigFileArgument, load_config_without_fallback};
use crate::host_watchdog::trial::{last_test, run_reset_test, store_test_record};

/// Test this host's hardware watchdog by letting it reset the host.
///
/// The agent must be stopped, and the command asks for confirmation. After the reset, run the command again
/// to see the result. If the test passes, the agent uses the short `device_timeout` on this host, so that its
/// workloads recover sooner after a power failure. If it fails, the agent does not enable the watchdog.
///
/// To test all hosts in turn, run `palisade watchdog setup` instead.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    checked: ConfigFileArgument,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let (boot_id, previous_test) = last_test()?;
    if let Some(test) = &previous_test
        && test.boot_id != boot_id
        && !test.was_shown_to_operator
    {
        store_test_record(&WatchdogTrial { was_shown_to_operator: true, ..test.clone() })?;
        let result = describe_test_result(test)?;
        print(&format!("{result}\nTo test the watchdog again, run the same command again\n"));
        return Ok(ExitCode::SUCCESS);
    }

    // The watchdog can be tested before the host has a configuration.
    let path = options.checked.path();
    let expects_config = path != Path::new(CONFIG_PATH) || palisade_client::is_set_up();
    let cluster = if expects_config { Some(load_config_without_fallback(path)?) } else { None };
    run_reset_test(cluster.as_ref().and_then(|cluster| cluster.watchdog.as_ref()), options.yes)
}

/// Describes a finished test. Returns the description as an error if the reset happened too early or too
/// late.
fn describe_test_result(test: &WatchdogTrial) -> Result<String, CommandError> {
    let device = test.device.display();
    let elapsed = seconds_with_tenths(test.ran_after_start_ms);
    let timeout = seconds_with_tenths(test.timeout_ms);
    match test.reset_timing(test.margin_ms) {
        ResetTiming::InTime => Ok(format!(
            "{device} works: it reset this host {elapsed} after it was last fed, with a timeout of {timeout}"
        )),
        ResetTiming::Early => Err(CommandError::failed(format!(
            "the test of {device} ended after {elapsed}, before the timeout of {timeout}, so it is inconclusive. Run the same command again"
        ))),
        ResetTiming::NeedsMarginSecs(margin) => Err(CommandError::failed(format!(
            "{device} reset this host {elapsed} after it was last fed, which exceeds its timeout of {timeout} plus the margin. The agent will not enable this watchdog until you set `margin = \"{margin}s\"` under [watchdog] and run `palisade push`"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_reset_needs_a_longer_margin() {
        let test_with_reset_after = |elapsed_ms| WatchdogTrial {
            boot_id: String::new(),
            device: "/dev/watchdog0".into(),
            timeout_ms: 10_000,
            margin_ms: 2_000,
            ran_after_start_ms: elapsed_ms,
            hardware_id: String::new(),
            was_shown_to_operator: false,
            has_failed: false,
            other_failed_hardware_ids: Vec::new(),
        };
        let in_time = describe_test_result(&test_with_reset_after(10_190)).unwrap();
        assert!(in_time.starts_with("/dev/watchdog0 works: it reset this host 10.1 s after"), "{in_time}");
        let late = describe_test_result(&test_with_reset_after(14_300)).unwrap_err();
        assert!(late.exit_status == 1 && late.message.contains("`margin = \"14s\"`"), "{late:?}");
        assert!(
            describe_test_result(&test_with_reset_after(400))
                .unwrap_err()
                .message
                .contains("is inconclusive")
        );
    }
}
