//! Tests of the watchdog code, first with a fake device, and then with real devices in a virtual machine.
//!
//! Tags such as SAFE-4 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use palisade_os::wait;

use super::*;
use crate::testing::TempDir;

/// SAFE-4: other hosts must not rely on a watchdog that may fail to reset this host.
#[test]
fn a_watchdog_that_may_not_reset_its_host_is_rejected_with_a_reason() {
    let kernel = |identity: &str, stop_on_reboot: &str| proof::WatchdogKernelInfo {
        identity: Some(identity.to_owned()),
        stop_on_reboot: if stop_on_reboot.is_empty() { None } else { Some(stop_on_reboot.to_owned()) },
        ..Default::default()
    };
    let hpe = "HPE iLO2+ HW Watchdog Timer";
    let legacy = proof::WatchdogKernelInfo { identity: None, ..kernel("", "0") };
    let ipmi = proof::WatchdogKernelInfo { has_ipmi: true, ..legacy.clone() };
    let stops_on_panic =
        proof::WatchdogKernelInfo { stop_on_panic: Some("Y".to_owned()), ..kernel("iTCO_wdt", "0") };
    for (kernel, is_virtual, never_paused, expected_reason) in [
        (kernel("iTCO_wdt", "0"), false, false, None),
        (kernel("iTCO_wdt", "-1"), false, false, Some("watchdog.stop_on_reboot=0")),
        (kernel("wdat_wdt", ""), false, false, Some("watchdog.stop_on_reboot=0")),
        (kernel(hpe, "-1"), false, false, None),
        (kernel(hpe, "1"), false, false, Some("watchdog.stop_on_reboot=0")),
        (stops_on_panic, false, false, Some("watchdog.stop_on_panic")),
        (kernel("Software Watchdog", "0"), false, false, Some("softdog")),
        (kernel("Software Watchdog", "0"), true, true, Some("softdog")),
        (kernel("i6300ESB timer", "0"), true, false, Some("never_paused = true")),
        (kernel("i6300ESB timer", "0"), true, true, None),
        (ipmi, false, true, Some("another 120 s")),
        (legacy, false, false, Some("not known")),
        (kernel("", "0"), false, false, None),
    ] {
        let reason = kernel
            .unreliable_device_reason(is_virtual, never_paused)
            .or_else(|| kernel.unsafe_kernel_parameter_reason());
        assert_eq!(reason.is_none(), expected_reason.is_none(), "{kernel:?}: {reason:?}");
        assert!(
            reason.is_none_or(|reason| reason.contains(expected_reason.unwrap_or_default())),
            "{kernel:?}: {reason:?}"
        );
    }
}

/// A fake device that records the calls that change its state.
#[derive(Clone, Debug)]
struct FakeDevice {
    options: u32,
    timeout_s: u32,
    /// The device rounds a new timeout up to a multiple of this value.
    granularity_s: u32,
    pretimeout_s: Cell<u32>,
    keeps_pretimeout: bool,
    write_fails: bool,
    disable_error: Option<i32>,
    calls: Rc<RefCell<Vec<String>>>,
}

impl FakeDevice {
    fn new() -> Self {
        Self {
            options: MAGIC_CLOSE,
            timeout_s: 60,
            granularity_s: 1,
            pretimeout_s: Cell::new(0),
            keeps_pretimeout: false,
            write_fails: false,
            disable_error: None,
            calls: Rc::default(),
        }
    }

    fn record(&self, call: String) {
        self.calls.borrow_mut().push(call);
    }
}

impl WatchdogDevice for FakeDevice {
    fn options(&self) -> io::Result<u32> {
        Ok(self.options)
    }
    fn timeout_s(&self) -> io::Result<u32> {
        Ok(self.timeout_s)
    }
    fn set_timeout_s(&self, seconds: u32) -> io::Result<u32> {
        self.record(format!("set {seconds}"));
        Ok(seconds.next_multiple_of(self.granularity_s))
    }
    fn pretimeout_s(&self) -> io::Result<u32> {
        Ok(self.pretimeout_s.get())
    }
    fn clear_pretimeout(&self) -> io::Result<()> {
        self.record("clear pretimeout".into());
        if !self.keeps_pretimeout {
            self.pretimeout_s.set(0);
        }
        Ok(())
    }
    fn keep_alive(&self) -> io::Result<()> {
        self.record("feed".into());
        Ok(())
    }
    fn disable(&self) -> io::Result<()> {
        self.record("disable".into());
        self.disable_error.map_or(Ok(()), |errno| Err(io::Error::from_raw_os_error(errno)))
    }
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.record(format!("write {bytes:?}"));
        if self.write_fails { Err(io::Error::from_raw_os_error(libc::EIO)) } else { Ok(()) }
    }
}

const PATH: &str = "/dev/watchdog7";
/// How the fake device records the write of the magic character `V`.
const WRITE_MAGIC: &str = "write [86]";

#[test]
fn a_device_is_armed_fed_and_disarmed() {
    let fake = FakeDevice::new();
    let watchdog = OpenWatchdog::arm(fake.clone(), Path::new(PATH), Duration::from_secs(10)).unwrap();
    watchdog.feed().unwrap();
    watchdog.disarm().map_err(|(_, error)| error).unwrap();
    assert_eq!(*fake.calls.borrow(), ["set 10", "feed", "feed", WRITE_MAGIC, "disable"]);
}

/// The `hpwdt` driver has a pretimeout by default.
#[test]
fn a_pretimeout_is_switched_off() {
    let fake = FakeDevice { pretimeout_s: Cell::new(9), timeout_s: 30, ..FakeDevice::new() };
    OpenWatchdog::arm(fake.clone(), Path::new(PATH), Duration::from_secs(10)).unwrap();
    assert_eq!(*fake.calls.borrow(), ["set 10", "clear pretimeout", "feed"]);
}

#[test]
fn a_device_that_keeps_its_pretimeout_is_refused_and_stopped() {
    let fake =
        FakeDevice { pretimeout_s: Cell::new(9), keeps_pretimeout: true, timeout_s: 10, ..FakeDevice::new() };
    let error = OpenWatchdog::arm(fake.clone(), Path::new(PATH), Duration::from_secs(10)).unwrap_err();
    assert!(matches!(error, WatchdogError::HasPretimeout { pretimeout_s: 9, .. }), "{error}");
    assert_eq!(*fake.calls.borrow(), ["set 10", "clear pretimeout", WRITE_MAGIC, "disable"]);
    let (_, adopted) = OpenWatchdog::take_over(fake, Path::new(PATH), Duration::from_secs(10));
    assert!(matches!(adopted, Err(WatchdogError::HasPretimeout { .. })));
}

#[test]
fn adopting_a_device_does_not_feed_it() {
    let fake = FakeDevice { timeout_s: 10, ..FakeDevice::new() };
    let (watchdog, settings_check) =
        OpenWatchdog::take_over(fake.clone(), Path::new(PATH), Duration::from_secs(10));
    settings_check.unwrap();
    assert!(
        fake.calls.borrow().is_empty(),
        "the time-out must not be set, because that would feed the device"
    );
    watchdog.feed().unwrap();
    assert_eq!(*fake.calls.borrow(), ["feed"]);
}

#[test]
fn rearming_feeds_the_device_even_if_the_timeout_cannot_be_set() {
    let fake = FakeDevice { timeout_s: 10, ..FakeDevice::new() };
    let new_timeout = Duration::from_secs(12);
    let (watchdog, settings_check) = OpenWatchdog::take_over(fake.clone(), Path::new(PATH), new_timeout);
    assert!(matches!(settings_check, Err(WatchdogError::TimeoutDiffers { wanted_s: 12, found_s: 10, .. })));
    assert!(fake.calls.borrow().is_empty(), "an adopted device must be neither fed nor stopped");
    watchdog.rearm(new_timeout).unwrap();
    assert_eq!(*fake.calls.borrow(), ["feed", "set 12"]);
    let fake = FakeDevice { timeout_s: 10, granularity_s: 16, ..FakeDevice::new() };
    let (watchdog, _) = OpenWatchdog::take_over(fake.clone(), Path::new(PATH), new_timeout);
    let error = watchdog.rearm(new_timeout);
    assert!(matches!(error, Err(WatchdogError::TimeoutDiffers { wanted_s: 12, found_s: 16, .. })));
    assert_eq!(*fake.calls.borrow(), ["feed", "set 12"], "the device must be fed, and must not be stopped");
}

#[test]
fn a_device_with_unsuitable_settings_is_refused_and_stopped() {
    let fake = FakeDevice { granularity_s: 16, ..FakeDevice::new() };
    let error = OpenWatchdog::arm(fake.clone(), Path::new(PATH), Duration::from_secs(10));
    assert!(matches!(error, Err(WatchdogError::TimeoutDiffers { wanted_s: 10, found_s: 16, .. })));
    assert_eq!(*fake.calls.borrow(), ["set 10", WRITE_MAGIC, "disable"]);
    let fake = FakeDevice { options: 0x8180 & !MAGIC_CLOSE, ..FakeDevice::new() };
    let error = OpenWatchdog::arm(fake.clone(), Path::new(PATH), Duration::from_secs(10));
    assert!(matches!(error, Err(WatchdogError::NoMagicClose { .. })));
}

#[test]
fn the_device_can_still_be_fed_after_a_failed_disarm() {
    let disarm = |fake| OpenWatchdog::arm(fake, Path::new(PATH), Duration::from_secs(10)).unwrap().disarm();
    let failing_with = |errno| FakeDevice { disable_error: Some(errno), ..FakeDevice::new() };
    for fake in [
        FakeDevice { write_fails: true, ..FakeDevice::new() },
        failing_with(libc::EBUSY),
        failing_with(libc::EPERM),
    ] {
        let (watchdog, error) = disarm(fake).unwrap_err();
        assert!(error.to_string().contains("/dev/watchdog7: cannot stop"));
        watchdog.feed().unwrap();
    }
    assert!(
        disarm(failing_with(libc::ENOTTY)).is_ok(),
        "the magic close must be enough if the driver cannot be disabled"
    );
}

#[test]
fn a_device_that_cannot_be_stopped_is_refused_before_it_is_opened() {
    let check = |files: &[(&str, &str)]| {
        let dir = TempDir::new();
        for (name, text) in files {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        check_before_opening(Path::new(PATH), dir.path())
    };
    assert!(check(&[]).is_ok());
    assert!(check(&[("options", "0x8180\n"), ("nowayout", "0\n")]).is_ok());
    let no_magic = check(&[("options", "0x8080\n")]);
    assert!(matches!(no_magic, Err(WatchdogError::NoMagicClose { .. })));
    let no_way_out = check(&[("options", "0x8180\n"), ("nowayout", "1\n")]).unwrap_err();
    assert!(no_way_out.to_string().contains("nowayout=0"));
    assert_eq!(sysfs_path(Path::new("/dev/watchdog")), Path::new("/sys/class/watchdog/watchdog0"));
}

#[test]
fn a_missing_device_and_a_busy_device_have_different_errors() {
    let missing =
        OpenWatchdog::open(Path::new("/nonexistent/watchdog9"), Duration::from_secs(10)).unwrap_err();
    assert!(
        missing.to_string().starts_with("/nonexistent/watchdog9: cannot open the watchdog: No such file"),
        "{missing}"
    );
    let in_use = WatchdogError::InUse { device: "/dev/watchdog0".into() }.to_string();
    assert!(in_use.contains("RuntimeWatchdogSec"));
}

#[test]
fn a_regular_file_is_refused() {
    let dir = TempDir::new();
    let path = dir.path().join("watchdog5");
    std::fs::write(&path, "").unwrap();
    let error = OpenWatchdog::open(&path, Duration::from_secs(10)).unwrap_err();
    assert!(
        matches!(error, WatchdogError::OperationFailed { step: "cannot read the watchdog's options", .. }),
        "{error}"
    );
}

/// Tests with real devices. `cargo lab guests` runs each of them by name in a virtual machine, because they
/// can reset the machine.
mod in_a_guest {
    use super::*;

    const DEVICE: &str = "/dev/watchdog0";
    const TIMEOUT: Duration = Duration::from_secs(4);
    /// Long enough for a watchdog that is not fed to reset the machine.
    const LONGER_THAN_TIMEOUT: Duration = Duration::from_secs(6);

    fn read_attribute(name: &str) -> String {
        let path = sysfs_path(Path::new(DEVICE)).join(name);
        std::fs::read_to_string(&path).unwrap().trim().to_owned()
    }

    /// Sleeps for at least `duration`. These tests have to wait in real time, because they check that the
    /// watchdog does not fire.
    fn sleep(duration: Duration) {
        let end = std::time::Instant::now() + duration;
        while let Some(remaining) = end.checked_duration_since(std::time::Instant::now()) {
            wait::pause(remaining);
        }
    }

    fn feed_for(watchdog: &OpenWatchdog, duration: Duration) {
        let end = std::time::Instant::now() + duration;
        while std::time::Instant::now() < end {
            watchdog.feed().unwrap();
            sleep(Duration::from_millis(200));
        }
    }

    #[test]
    #[ignore = "needs a guest: cargo lab guests"]
    fn the_host_is_not_reset_while_the_device_is_fed_or_after_it_is_disarmed() {
        crate::testing::assert_disposable_machine();
        assert_eq!(read_attribute("state"), "inactive");
        let watchdog = OpenWatchdog::open(Path::new(DEVICE), TIMEOUT).unwrap();
        assert_eq!((read_attribute("state").as_str(), read_attribute("timeout").as_str()), ("active", "4"));
        let in_use = OpenWatchdog::open(Path::new(DEVICE), TIMEOUT).unwrap_err();
        assert!(matches!(in_use, WatchdogError::InUse { .. }), "{in_use}");
        feed_for(&watchdog, LONGER_THAN_TIMEOUT);
        // A restarted agent gets a duplicate of the descriptor from systemd. Adopting it with a different
        // timeout must report the mismatch.
        let duplicate_fd = || watchdog.as_fd().try_clone_to_owned().unwrap();
        let (_, settings_check) = OpenWatchdog::adopt(duplicate_fd(), Path::new(DEVICE), TIMEOUT);
        settings_check.unwrap();
        let (other, settings_check) = OpenWatchdog::adopt(duplicate_fd(), Path::new(DEVICE), TIMEOUT * 2);
        assert!(matches!(settings_check, Err(WatchdogError::TimeoutDiffers { wanted_s: 8, found_s: 4, .. })));
        other.rearm(TIMEOUT * 2).unwrap();
        assert_eq!(read_attribute("timeout"), "8");
        drop(other);
        watchdog.disarm().map_err(|(_, error)| error).unwrap();
        assert_eq!(read_attribute("state"), "inactive");
        sleep(LONGER_THAN_TIMEOUT + TIMEOUT);
    }

    #[test]
    #[ignore = "needs a guest: cargo lab guests"]
    fn an_unsupported_timeout_is_refused_and_the_device_is_stopped() {
        crate::testing::assert_disposable_machine();
        let error = OpenWatchdog::open(Path::new(DEVICE), Duration::from_secs(100_000)).unwrap_err();
        assert!(
            matches!(error, WatchdogError::OperationFailed { step: "cannot set the watchdog's timeout", .. }),
            "{error}"
        );
        assert_eq!(read_attribute("state"), "inactive");
    }

    #[test]
    #[ignore = "needs a guest: cargo lab guests"]
    fn the_pretimeout_of_the_kernel_is_switched_off() {
        crate::testing::assert_disposable_machine();
        let mut device = KernelWatchdog(File::options().write(true).open(DEVICE).unwrap());
        device.set_timeout_s(4).unwrap();
        assert_eq!(device.integer_ioctl(2, ioctls::set_pretimeout).unwrap(), 2);
        device.write(b"V").unwrap();
        drop(device);
        assert_eq!(read_attribute("pretimeout"), "2");
        let watchdog = OpenWatchdog::open(Path::new(DEVICE), TIMEOUT).unwrap();
        assert_eq!(
            (read_attribute("state").as_str(), read_attribute("pretimeout").as_str()),
            ("active", "0")
        );
        watchdog.disarm().unwrap();
    }

    #[test]
    #[ignore = "needs a guest: cargo lab guests"]
    fn nowayout_is_refused_before_it_is_opened() {
        crate::testing::assert_disposable_machine();
        std::fs::write(sysfs_path(Path::new(DEVICE)).join("nowayout"), "1").unwrap();
        let error = OpenWatchdog::open(Path::new(DEVICE), TIMEOUT).unwrap_err();
        assert!(matches!(error, WatchdogError::NoWayOut { .. }), "{error}");
        assert_eq!(read_attribute("state"), "inactive");
    }

    /// The test harness kills this process, and then expects the watchdog to reset the machine.
    #[test]
    #[ignore = "needs a guest: cargo lab guests"]
    fn fed_until_killed() {
        crate::testing::assert_disposable_machine();
        // SAFE-4: a clean stop earlier in the same boot must not prevent the reset.
        OpenWatchdog::open(Path::new(DEVICE), TIMEOUT).unwrap().disarm().unwrap();
        let watchdog = OpenWatchdog::open(Path::new(DEVICE), TIMEOUT).unwrap();
        std::fs::write("/tmp/armed", std::process::id().to_string()).unwrap();
        feed_for(&watchdog, LONGER_THAN_TIMEOUT * 100);
    }
}
