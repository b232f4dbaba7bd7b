//! Runs the agent's watchdog tests (`in_a_guest` in `agent/daemon/src/watchdog.rs`) against real kernel
//! drivers, and checks that a watchdog resets its host when it is no longer fed.

use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::ensure;
use crate::guests::{GuestHardware, QemuGuest, Rack, binaries};
use crate::lab::error::{Context, Result};

/// The module path of the tests in their executable.
const TEST_MODULE: &str = "watchdog::tests::in_a_guest";
/// The timeout that those tests set.
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(4);
/// How much later than its timeout a watchdog may expire on a busy machine.
const LATE_TOLERANCE: Duration = Duration::from_secs(4);
/// How much earlier a watchdog may seem to expire. The timeout is measured from the last feed, which is up to
/// 0.2 s before the fault, or more on a busy machine.
const EARLY_TOLERANCE: Duration = Duration::from_secs(1);
/// The longest test waits for several watchdog timeouts.
const TEST_TIMEOUT: Duration = Duration::from_secs(90);

/// An emulated hardware watchdog, and the kernel's software watchdog.
const DRIVERS: [&str; 2] = ["i6300esb", "softdog"];

pub(super) fn check_driver_control(rack: &Rack) -> Result<()> {
    let tests = binaries::build_tests(rack, "palisade_agent")?;
    for driver in DRIVERS {
        let mut guest = boot(rack, driver, driver, &tests)?;
        for test in [
            "the_host_is_not_reset_while_the_device_is_fed_or_after_it_is_disarmed",
            "an_unsupported_timeout_is_refused_and_the_device_is_stopped",
            "the_pretimeout_of_the_kernel_is_switched_off",
            "nowayout_is_refused_before_it_is_opened",
        ] {
            let output = guest.try_run_within(
                TEST_TIMEOUT,
                &format!("/opt/unit --ignored --exact {TEST_MODULE}::{test}"),
            )?;
            let passed = output.exit_code == Some(0) && output.text.contains("1 passed");
            ensure(passed, || format!("{driver}: {test}: {}", output.text.trim()))?;
        }
    }
    let mut guest = boot(rack, "nowayout", "softdog nowayout=1", &tests)?;
    let test = format!("{TEST_MODULE}::nowayout_is_refused_before_it_is_opened");
    let output = guest.try_run_within(TEST_TIMEOUT, &format!("/opt/unit --ignored --exact {test}"))?;
    ensure(output.exit_code == Some(0), || format!("softdog loaded with nowayout: {}", output.text.trim()))
}

pub(super) fn check_expiry(rack: &Rack) -> Result<()> {
    let tests = binaries::build_tests(rack, "palisade_agent")?;
    // Each fault stops the feeding without disarming the device.
    for (name, driver, fault_command) in [
        ("killed", "i6300esb", "kill -KILL $(cat /tmp/armed)"),
        ("stopped", "i6300esb", "kill -STOP $(cat /tmp/armed)"),
        ("hung", "i6300esb", "echo 0 >/proc/sys/kernel/panic; echo c >/proc/sysrq-trigger"),
        ("softdog-killed", "softdog", "kill -KILL $(cat /tmp/armed)"),
    ] {
        let mut guest = boot(rack, name, driver, &tests)?;
        guest.run(&format!(
            "/opt/unit --ignored --exact {TEST_MODULE}::fed_until_killed >/tmp/words 2>&1 &"
        ))?;
        guest.wait_for(WATCHDOG_TIMEOUT, "test -s /tmp/armed")?;
        // While the watchdog is fed, the machine must survive longer than the timeout.
        guest.try_run(&format!("sleep {}", WATCHDOG_TIMEOUT.as_secs() + 2))?;
        let start = Instant::now();
        guest.send_without_waiting(fault_command)?;
        // The hardware watchdog raises a QEMU event. The software watchdog reboots the guest, which makes
        // QEMU exit.
        let event = if driver == "softdog" { "SHUTDOWN" } else { "WATCHDOG" };
        let event_data = guest
            .qmp()
            .await_event(event, WATCHDOG_TIMEOUT + LATE_TOLERANCE)?
            .context(format!("{name}: the event {event}"))?;
        let time_to_expiry = start.elapsed();
        println!(
            "     {name}: {driver} set to {WATCHDOG_TIMEOUT:?} bit {:.2} s later",
            time_to_expiry.as_secs_f64()
        );
        ensure(time_to_expiry + EARLY_TOLERANCE >= WATCHDOG_TIMEOUT, || {
            format!("{name}: bit after {time_to_expiry:?}, armed with {WATCHDOG_TIMEOUT:?}")
        })?;
        let outcome =
            event_data.get(if driver == "softdog" { "reason" } else { "action" }).and_then(Value::as_str);
        let expected = if driver == "softdog" { "guest-reset" } else { "poweroff" };
        ensure(outcome == Some(expected), || format!("{name}: {event_data}"))?;
        ensure(guest.await_exit(LATE_TOLERANCE), || format!("{name}: still there after the bite"))?;
    }
    Ok(())
}

fn boot(rack: &Rack, name: &str, driver: &str, tests: &Path) -> Result<QemuGuest> {
    let mut hardware = GuestHardware::default();
    hardware.add_device(["-device", "i6300esb", "-action", "watchdog=poweroff"]);
    hardware.files.add_program(tests, "/opt/unit")?;
    let mut guest = QemuGuest::start(rack, name, hardware)?;
    guest.run(&format!("modprobe {driver} && test -c /dev/watchdog0"))?;
    Ok(guest)
}
