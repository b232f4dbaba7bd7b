//! Against a device that answers as the kernel does, and in a guest with real ones.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use palisade_os::wait;

use super::*;
use crate::testing::TempDir;

/// SAFE-4
#[test]
fn a_watchdog_that_may_leave_its_host_alive_proves_nothing() {
    let kernel = |identity: &str, stop_on_reboot: &str| proof::WatchdogKernelInfo {
        identity: Some(identity.to_owned()),
        stop_on_reboot: Some(stop_on_reboot.to_owned()).filter(|value| !value.is_empty()),
        ..Default::default()
    };
    let hpe = "HPE iLO2+ HW Watchdog Timer";
    let legacy = proof::WatchdogKernelInfo { identity: None, ..kernel("", "0") };
    let ipmi = proof::WatchdogKernelInfo { has_ipmi: true, ..legacy.clone() };
    let silent = proof::WatchdogKernelInfo { stop_on_panic: Some("Y".to_owned()), ..kernel("iTCO_wdt", "0") };
    for (kernel, is_guest, never_paused, why) in [
        (kernel("iTCO_wdt", "0"), false, false, None),
        (kernel("iTCO_wdt", "-1"), false, false, Some("watchdog.stop_on_reboot=0")),
        (kernel("wdat_wdt", ""), false, false, Some("watchdog.stop_on_reboot=0")),
        (kernel(hpe, "-1"), false, false, None),
        (kernel(hpe, "1"), false, false, Some("watchdog.stop_on_reboot=0")),
        (silent, false, false, Some("watchdog.stop_on_panic")),
        (kernel("Software Watchdog", "0"), false, false, Some("softdog")),
        (kernel("Software Watchdog", "0"), true, true, Some("softdog")),
        (kernel("i6300ESB timer", "0"), true, false, Some("never_paused = true")),
        (kernel("i6300ESB timer", "0"), true, true, None),
        (ipmi, false, true, Some("another 120 s")),
        (legacy, false, false, Some("not known")),
        (kernel("", "0"), false, false, None),
    ] {
        let found =
            kernel.freeze_unsafe_reason(is_guest, never_paused).or_else(|| kernel.may_stop_early_reason());
        assert_eq!(found.is_none(), why.is_none(), "{kernel:?}: {found:?}");
        assert!(found.is_none_or(|found| found.contains(why.unwrap_or_default())), "{kernel:?}: {found:?}");
    }
}

/// Keeps a list of what was done to it.
#[derive(Clone, Debug)]
struct Fake {
    options: u32,
    timeout_s: u32,
    rounds_to_s: u32,
    pretimeout_s: Cell<u32>,
    keeps_pretimeout: bool,
    write_fails: bool,
    disable_error: Option<i32>,
    done: Rc<RefCell<Vec<String>>>,
}

impl Fake {
    fn new() -> Self {
        Self {
            options: MAGIC_CLOSE,
            timeout_s: 60,
            rounds_to_s: 1,
            pretimeout_s: Cell::new(0),
            keeps_pretimeout: false,
            write_fails: false,
            disable_error: None,
            done: Rc::default(),
        }
    }

    fn note(&self, what: String) {
        self.done.borrow_mut().push(what);
    }
}

impl WatchdogDevice for Fake {
    fn options(&self) -> io::Result<u32> {
        Ok(self.options)
    }
    fn timeout_s(&self) -> io::Result<u32> {
        Ok(self.timeout_s)
    }
    fn set_timeout_s(&self, seconds: u32) -> io::Result<u32> {
        self.note(format!("set {seconds}"));
        Ok(seconds.next_multiple_of(self.rounds_to_s))
    }
    fn pretimeout_s(&self) -> io::Result<u32> {
        Ok(self.pretimeout_s.get())
    }
    fn clear_pretimeout(&self) -> io::Result<()> {
        self.note("clear pretimeout".into());
        if !self.keeps_pretimeout {
            self.pretimeout_s.set(0);
        }
        Ok(())
    }
    fn keep_alive(&self) -> io::Result<()> {
        self.note("feed".into());
        Ok(())
    }
    fn disable(&self) -> io::Result<()> {
        self.note("disable".into());
        self.disable_error.map_or(Ok(()), |number| Err(io::Error::from_raw_os_error(number)))
    }
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.note(format!("write {bytes:?}"));
        if self.write_fails { Err(io::Error::from_raw_os_error(libc::EIO)) } else { Ok(()) }
    }
}

const PATH: &str = "/dev/watchdog7";

#[test]
fn it_is_armed_fed_and_stopped_by_magic_close() {
    let fake = Fake::new();
    let watchdog = OpenWatchdog::arm(fake.clone(), Path::new(PATH), Duration::from_secs(10)).unwrap();
    watchdog.feed().unwrap();
    watchdog.disarm().map_err(|(_, error)| error).unwrap();
    assert_eq!(*fake.done.borrow(), ["set 10", "feed", "feed", "write [86]", "disable"]);
}

/// `hpwdt` has one by default.
#[test]
fn a_pretimeout_is_switched_off() {
    let fake = Fake { pretimeout_s: Cell::new(9), timeout_s: 30, ..Fake::new() };
    OpenWatchdog::arm(fake.clone(), Path::new(PATH), Duration::from_secs(10)).unwrap();
    assert_eq!(*fake.done.borrow(), ["set 10", "clear pretimeout", "feed"]);
}

#[test]
fn one_that_keeps_its_pretimeout_is_refused_and_stopped() {
    let fake = Fake { pretimeout_s: Cell::new(9), keeps_pretimeout: true, timeout_s: 10, ..Fake::new() };
    let refused = OpenWatchdog::arm(fake.clone(), Path::new(PATH), Duration::from_secs(10)).unwrap_err();
    assert!(matches!(refused, WatchdogError::HasPretimeout { pretimeout_s: 9, .. }), "{refused}");
    assert_eq!(*fake.done.borrow(), ["set 10", "clear pretimeout", "write [86]", "disable"]);
    let (_, adopted) = OpenWatchdog::take_over(fake, Path::new(PATH), Duration::from_secs(10));
    assert!(matches!(adopted, Err(WatchdogError::HasPretimeout { .. })));
}

#[test]
fn an_adopted_device_is_not_fed_before_it_is_told() {
    let fake = Fake { timeout_s: 10, ..Fake::new() };
    let (watchdog, as_configured) =
        OpenWatchdog::take_over(fake.clone(), Path::new(PATH), Duration::from_secs(10));
    as_configured.unwrap();
    assert!(fake.done.borrow().is_empty(), "setting the time-out would feed");
    watchdog.feed().unwrap();
    assert_eq!(*fake.done.borrow(), ["feed"]);
}

#[test]
fn an_adopted_device_with_another_timeout_is_set_once_quorate_and_fed_even_if_it_cannot_be() {
    let fake = Fake { timeout_s: 10, ..Fake::new() };
    let wanted = Duration::from_secs(12);
    let (watchdog, as_configured) = OpenWatchdog::take_over(fake.clone(), Path::new(PATH), wanted);
    assert!(matches!(as_configured, Err(WatchdogError::TimeoutDiffers { wanted_s: 12, found_s: 10, .. })));
    assert!(fake.done.borrow().is_empty(), "neither fed nor stopped: the life before us armed it");
    watchdog.rearm(wanted).unwrap();
    assert_eq!(*fake.done.borrow(), ["feed", "set 12"]);
    let fake = Fake { timeout_s: 10, rounds_to_s: 16, ..Fake::new() };
    let (watchdog, _) = OpenWatchdog::take_over(fake.clone(), Path::new(PATH), wanted);
    let refused = watchdog.rearm(wanted);
    assert!(matches!(refused, Err(WatchdogError::TimeoutDiffers { wanted_s: 12, found_s: 16, .. })));
    assert_eq!(*fake.done.borrow(), ["feed", "set 12"], "fed, and not stopped");
}

#[test]
fn a_device_that_is_refused_is_stopped() {
    let fake = Fake { rounds_to_s: 16, ..Fake::new() };
    let refused = OpenWatchdog::arm(fake.clone(), Path::new(PATH), Duration::from_secs(10));
    assert!(matches!(refused, Err(WatchdogError::TimeoutDiffers { wanted_s: 10, found_s: 16, .. })));
    assert_eq!(*fake.done.borrow(), ["set 10", "write [86]", "disable"]);
    let fake = Fake { options: 0x8180 & !MAGIC_CLOSE, ..Fake::new() };
    let refused = OpenWatchdog::arm(fake.clone(), Path::new(PATH), Duration::from_secs(10));
    assert!(matches!(refused, Err(WatchdogError::NoMagicClose { .. })));
}

#[test]
fn a_stop_that_fails_gives_the_device_back() {
    let disarm = |fake| OpenWatchdog::arm(fake, Path::new(PATH), Duration::from_secs(10)).unwrap().disarm();
    let answering = |number| Fake { disable_error: Some(number), ..Fake::new() };
    for fake in [Fake { write_fails: true, ..Fake::new() }, answering(libc::EBUSY), answering(libc::EPERM)] {
        let (watchdog, error) = disarm(fake).unwrap_err();
        assert!(error.to_string().contains("/dev/watchdog7: cannot stop"));
        watchdog.feed().unwrap();
    }
    assert!(disarm(answering(libc::ENOTTY)).is_ok(), "the magic close stops it");
}

#[test]
fn what_sysfs_tells_is_refused_before_opening_starts_the_device() {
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
fn a_missing_device_and_one_in_use_are_told_apart() {
    let missing =
        OpenWatchdog::open(Path::new("/nonexistent/watchdog9"), Duration::from_secs(10)).unwrap_err();
    assert!(
        missing.to_string().starts_with("/nonexistent/watchdog9: cannot open the watchdog: No such file"),
        "{missing}"
    );
    let owned = WatchdogError::InUse { device: "/dev/watchdog0".into() }.to_string();
    assert!(owned.contains("RuntimeWatchdogSec"));
}

#[test]
fn a_file_that_is_no_watchdog_is_refused() {
    let dir = TempDir::new();
    let path = dir.path().join("watchdog5");
    std::fs::write(&path, "").unwrap();
    let error = OpenWatchdog::open(&path, Duration::from_secs(10)).unwrap_err();
    assert!(
        matches!(error, WatchdogError::OperationFailed { step: "cannot read the watchdog's options", .. }),
        "{error}"
    );
}

/// The kernel's own devices. `cargo lab guests` runs each of these in a virtual machine, since some of them end it.
mod in_a_guest {
    use super::*;

    const FIRST: &str = "/dev/watchdog0";
    const TIMEOUT: Duration = Duration::from_secs(4);
    /// A good while longer than the time-out.
    const PAST: Duration = Duration::from_secs(6);

    fn sysfs(name: &str) -> String {
        let path = sysfs_path(Path::new(FIRST)).join(name);
        std::fs::read_to_string(&path).unwrap().trim().to_owned()
    }

    /// Time is the thing that is tested here: nothing else ends these waits.
    fn pass(time: Duration) {
        let end = std::time::Instant::now() + time;
        while let Some(left) = end.checked_duration_since(std::time::Instant::now()) {
            wait::pause(left);
        }
    }

    fn feed_for(watchdog: &OpenWatchdog, time: Duration) {
        let end = std::time::Instant::now() + time;
        while std::time::Instant::now() < end {
            watchdog.feed().unwrap();
            pass(Duration::from_millis(200));
        }
    }

    #[test]
    #[ignore = "needs a guest: cargo lab guests"]
    fn fed_it_holds_and_stopped_it_leaves_the_host_alone() {
        crate::testing::assert_disposable_machine();
        assert_eq!(sysfs("state"), "inactive");
        let watchdog = OpenWatchdog::open(Path::new(FIRST), TIMEOUT).unwrap();
        assert_eq!((sysfs("state").as_str(), sysfs("timeout").as_str()), ("active", "4"));
        let owned = OpenWatchdog::open(Path::new(FIRST), TIMEOUT).unwrap_err();
        assert!(matches!(owned, WatchdogError::InUse { .. }), "{owned}");
        feed_for(&watchdog, PAST);
        // As the next process gets it from systemd: with another time-out it is refused, and fed by nobody meanwhile.
        let stored = || watchdog.as_fd().try_clone_to_owned().unwrap();
        let (_, as_configured) = OpenWatchdog::adopt(stored(), Path::new(FIRST), TIMEOUT);
        as_configured.unwrap();
        let (other, as_configured) = OpenWatchdog::adopt(stored(), Path::new(FIRST), TIMEOUT * 2);
        assert!(matches!(as_configured, Err(WatchdogError::TimeoutDiffers { wanted_s: 8, found_s: 4, .. })));
        other.rearm(TIMEOUT * 2).unwrap();
        assert_eq!(sysfs("timeout"), "8");
        drop(other);
        watchdog.disarm().map_err(|(_, error)| error).unwrap();
        assert_eq!(sysfs("state"), "inactive");
        pass(PAST + TIMEOUT);
    }

    #[test]
    #[ignore = "needs a guest: cargo lab guests"]
    fn a_timeout_that_it_cannot_do_is_refused_and_it_is_stopped() {
        crate::testing::assert_disposable_machine();
        let refused = OpenWatchdog::open(Path::new(FIRST), Duration::from_secs(100_000)).unwrap_err();
        assert!(
            matches!(
                refused,
                WatchdogError::OperationFailed { step: "cannot set the watchdog's time-out", .. }
            ),
            "{refused}"
        );
        assert_eq!(sysfs("state"), "inactive");
    }

    #[test]
    #[ignore = "needs a guest: cargo lab guests"]
    fn the_pretimeout_of_the_kernel_is_switched_off() {
        crate::testing::assert_disposable_machine();
        let mut device = KernelWatchdog(File::options().write(true).open(FIRST).unwrap());
        device.set_timeout_s(4).unwrap();
        assert_eq!(device.integer_ioctl(2, ioctls::set_pretimeout).unwrap(), 2);
        device.write(b"V").unwrap();
        drop(device);
        assert_eq!(sysfs("pretimeout"), "2");
        let watchdog = OpenWatchdog::open(Path::new(FIRST), TIMEOUT).unwrap();
        assert_eq!((sysfs("state").as_str(), sysfs("pretimeout").as_str()), ("active", "0"));
        watchdog.disarm().unwrap();
    }

    #[test]
    #[ignore = "needs a guest: cargo lab guests"]
    fn nowayout_is_refused_before_it_is_opened() {
        crate::testing::assert_disposable_machine();
        std::fs::write(sysfs_path(Path::new(FIRST)).join("nowayout"), "1").unwrap();
        let refused = OpenWatchdog::open(Path::new(FIRST), TIMEOUT).unwrap_err();
        assert!(matches!(refused, WatchdogError::NoWayOut { .. }), "{refused}");
        assert_eq!(sysfs("state"), "inactive");
    }

    /// The lab ends this one, and then the watchdog its machine.
    #[test]
    #[ignore = "needs a guest: cargo lab guests"]
    fn fed_until_killed() {
        crate::testing::assert_disposable_machine();
        // SAFE-4: a planned stop earlier in this boot changes nothing.
        OpenWatchdog::open(Path::new(FIRST), TIMEOUT).unwrap().disarm().unwrap();
        let watchdog = OpenWatchdog::open(Path::new(FIRST), TIMEOUT).unwrap();
        std::fs::write("/tmp/armed", std::process::id().to_string()).unwrap();
        feed_for(&watchdog, PAST * 100);
    }
}
