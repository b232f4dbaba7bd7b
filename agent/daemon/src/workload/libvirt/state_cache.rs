//! Avoids running `virsh` for each poll of a guest (a virtual machine), by watching libvirt's own files.
//!
//! libvirt keeps a pid file and a status file for each running guest, and replaces the status file at every
//! state change (`qemuDomainSaveStatus`). While these files are unchanged, so is the state.
//!
//! SAFE-1: a stale "off" would let the guest start twice. The cache is therefore used only if the files
//! agreed with libvirt's last answer, and only in these cases:
//!
//! - the guest is running, and its status file is unchanged or says that it runs;
//! - the guest has neither file, and either had none before or has migrated away according to its log.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::signal::kill;
use nix::unistd::Pid;
use palisade_libvirt::{DomainState, is_running_in_status_xml};
use palisade_os::sync::lock;

/// libvirt is queried this often even if the files are unchanged, because it may hang for just one guest.
const QUERY_INTERVAL: Duration = Duration::from_secs(120);
/// The maximum age of the `virsh list` output that the periodic queries of all guests share.
const LIST_MAX_AGE: Duration = Duration::from_secs(30);

/// What libvirt's files say about a guest.
#[derive(Clone, Copy, PartialEq, Eq)]
enum GuestFiles {
    Missing,
    /// The guest has a process. The fields identify the version of its status file.
    Present {
        inode: u64,
        ctime: i64,
        ctime_nsec: i64,
    },
}

impl GuestFiles {
    /// Returns `None` if the files are inconclusive.
    fn read(folder: &Path, name: &str) -> Option<Self> {
        let pid = fs::read_to_string(folder.join(format!("{name}.pid")));
        let status = fs::metadata(folder.join(format!("{name}.xml")));
        match (pid, status) {
            (Ok(pid), Ok(status)) => {
                let pid: u32 = pid.trim().parse().ok()?;
                if !Path::new(&format!("/proc/{pid}")).exists() {
                    return None;
                }
                Some(Self::Present {
                    inode: status.ino(),
                    ctime: status.ctime(),
                    ctime_nsec: status.ctime_nsec(),
                })
            }
            (Err(pid_error), Err(status_error)) => {
                let are_missing =
                    pid_error.kind() == ErrorKind::NotFound && status_error.kind() == ErrorKind::NotFound;
                if are_missing && folder.is_dir() { Some(Self::Missing) } else { None }
            }
            (Ok(_), Err(_)) | (Err(_), Ok(_)) => None,
        }
    }

    fn state(self) -> DomainState {
        if self == Self::Missing { DomainState::Off } else { DomainState::Active }
    }
}

/// The time at which libvirt's answer last agreed with a guest's files, and the version of those files.
#[derive(Default)]
pub(super) struct DomainStateCache(Mutex<Option<(Instant, GuestFiles)>>);

impl DomainStateCache {
    /// Returns the state of the guest whose files are in `folder`. Calls `query` if the state may have
    /// changed, or if libvirt is not responsive.
    ///
    /// `query` receives the maximum age of the answer. `has_migrated_away` returns whether the guest's log
    /// ends with a migration to another host.
    pub(super) async fn cached_or_query<F: Future<Output = Result<DomainState, String>>>(
        &self,
        folder: &Path,
        name: &str,
        is_libvirt_responsive: impl Future<Output = bool>,
        has_migrated_away: impl FnOnce() -> bool,
        query: impl Fn(Duration) -> F,
    ) -> Result<DomainState, String> {
        let current_files = GuestFiles::read(folder, name);
        let is_change_explained = |files| match files {
            GuestFiles::Missing => has_migrated_away(),
            GuestFiles::Present { .. } => fs::read_to_string(folder.join(format!("{name}.xml")))
                .is_ok_and(|status| is_running_in_status_xml(&status)),
        };
        let cached = *lock(&self.0);
        if let Some((confirmed_at, cached_files)) = cached
            && let Some(files) = current_files
            && (cached_files == files || is_change_explained(files))
            && is_libvirt_responsive.await
        {
            if confirmed_at.elapsed() < QUERY_INTERVAL {
                *lock(&self.0) = Some((confirmed_at, files));
                return Ok(files.state());
            }
            if query(LIST_MAX_AGE).await == Ok(files.state()) {
                *lock(&self.0) = Some((Instant::now(), files));
                return Ok(files.state());
            }
        }
        let state = query(Duration::ZERO).await;
        *lock(&self.0) = match current_files {
            Some(files) if state == Ok(files.state()) => Some((Instant::now(), files)),
            Some(_) | None => None,
        };
        state
    }

    /// Whether libvirt's last answer agreed with its files.
    pub(super) fn is_confirmed(&self) -> bool {
        lock(&self.0).is_some()
    }
}

/// SAFE-1: whether the files in `folder` prove that the guest has no process. libvirt creates them when it
/// starts a process for the guest, even to receive a migration. They stay behind if that process ends while
/// libvirt is down, and the folder itself is missing if libvirt has not run since the boot.
pub(super) fn is_process_ruled_out(folder: &Path, name: &str) -> bool {
    match fs::read_to_string(folder.join(format!("{name}.pid"))) {
        Ok(pid) => pid.trim().parse().is_ok_and(|pid| kill(Pid::from_raw(pid), None) == Err(Errno::ESRCH)),
        Err(error) => {
            error.kind() == ErrorKind::NotFound
                && matches!(folder.join(format!("{name}.xml")).try_exists(), Ok(false))
        }
    }
}

/// SAFE-9: whether libvirt certainly does not start the guest at boot. That requires `folder`, which holds
/// libvirt's definitions, to exist and to have no autostart link for the guest
/// (`virDomainObjListLoadConfig`).
pub(super) fn is_autostart_ruled_out(folder: &Path, name: &str) -> bool {
    let link = fs::symlink_metadata(folder.join("autostart").join(format!("{name}.xml")));
    folder.is_dir() && link.is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

/// SAFE-9: whether `folder` has the link that `virsh autostart --once` creates. `virsh list --autostart` does
/// not list such a guest.
pub(super) fn starts_at_next_boot(folder: &Path, name: &str) -> bool {
    folder.join("autostart").join(format!("{name}.xml.once")).is_symlink()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TempDir, run_async};

    #[test]
    fn safe_9_autostart_is_ruled_out_only_if_the_link_is_known_to_be_missing() {
        let dir = TempDir::new();
        assert!(
            !is_autostart_ruled_out(&dir.path().join("none"), "erp"),
            "libvirt may keep its files elsewhere"
        );
        assert!(is_autostart_ruled_out(dir.path(), "erp"));
        fs::create_dir(dir.path().join("autostart")).unwrap();
        std::os::unix::fs::symlink("../erp.xml", dir.path().join("autostart/erp.xml")).unwrap();
        assert!(!is_autostart_ruled_out(dir.path(), "erp"));
    }

    #[test]
    fn safe_1_a_process_is_ruled_out_only_by_missing_files_or_a_dead_pid() {
        let dir = TempDir::new();
        assert!(is_process_ruled_out(&dir.path().join("none"), "erp"));
        fs::write(dir.path().join("erp.xml"), "").unwrap();
        assert!(!is_process_ruled_out(dir.path(), "erp"), "libvirt may be starting the guest");
        // Linux never assigns a pid as large as `i32::MAX`.
        for (pid, expected) in
            [(String::new(), false), (std::process::id().to_string(), false), (i32::MAX.to_string(), true)]
        {
            fs::write(dir.path().join("erp.pid"), &pid).unwrap();
            assert_eq!(is_process_ruled_out(dir.path(), "erp"), expected, "{pid}");
        }
    }

    #[test]
    fn safe_1_libvirt_is_queried_unless_the_files_of_a_guest_are_conclusive() {
        let dir = TempDir::new();
        let cache = DomainStateCache::default();
        let write = |name: &str, text: &str| {
            palisade_os::file::replace(
                &dir.path().join(name),
                text.as_bytes(),
                palisade_os::file::FileAccess::Private,
                palisade_os::file::Durability::PowerFailure,
            )
            .unwrap();
        };
        let has_migrated_away = std::cell::Cell::new(false);
        let poll_with_answer = |answer| {
            run_async(cache.cached_or_query(
                dir.path(),
                "erp",
                async { true },
                || has_migrated_away.get(),
                |_| async move { Ok(answer) },
            ))
            .unwrap()
        };
        assert_eq!(
            [DomainState::Other, DomainState::Off, DomainState::Active].map(poll_with_answer),
            [DomainState::Other, DomainState::Off, DomainState::Off]
        );
        write("erp.pid", &std::process::id().to_string());
        write("erp.xml", "");
        assert_eq!(
            [DomainState::Off, DomainState::Active, DomainState::Off].map(poll_with_answer),
            [DomainState::Off, DomainState::Active, DomainState::Active]
        );
        write("erp.xml", "");
        assert_eq!(
            [DomainState::Crashed, DomainState::Active].map(poll_with_answer),
            [DomainState::Crashed, DomainState::Active]
        );
        assert!(
            run_async(cache.cached_or_query(
                dir.path(),
                "erp",
                async { false },
                || true,
                |_| async { Err("it hangs".to_owned()) }
            ))
            .is_err()
        );
        assert_eq!(poll_with_answer(DomainState::Active), DomainState::Active);
        let running_status = "<domstatus state='running' reason='migrated' pid='1'>";
        write("erp.xml", running_status);
        assert_eq!(
            poll_with_answer(DomainState::Other),
            DomainState::Active,
            "libvirt's status file reflects the change"
        );
        write("erp.pid", "0");
        assert_eq!(poll_with_answer(DomainState::Off), DomainState::Off);
        write("erp.pid", &std::process::id().to_string());
        assert_eq!(
            poll_with_answer(DomainState::Other),
            DomainState::Other,
            "the files disagreed with libvirt at the last poll"
        );
        for (is_logged, expected) in [(false, DomainState::Other), (true, DomainState::Off)] {
            write("erp.pid", &std::process::id().to_string());
            write("erp.xml", running_status);
            assert_eq!(poll_with_answer(DomainState::Active), DomainState::Active);
            for file in ["erp.pid", "erp.xml"] {
                palisade_testing::remove_file(dir.path().join(file)).unwrap();
            }
            has_migrated_away.set(is_logged);
            assert_eq!(poll_with_answer(DomainState::Other), expected);
        }
    }
}
