//! Spares a look at a guest the start of `virsh`. libvirt replaces the file with a guest's status at each change of its state
//! (`qemuDomainSaveStatus`), and has a file with the number of each process.
//!
//! SAFE-1: an answer is used again only if the guest runs with the same file, or is off and still has neither file. If the files have agreed
//! with libvirt's last answer, they also count when libvirt has written into them that the guest runs, or has migrated away.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use palisade_libvirt::{DomainState, is_running_in_status_xml};
use palisade_os::sync::lock;

/// libvirt is asked so often all the same, because it may hang at one guest only.
const ASK_INTERVAL: Duration = Duration::from_secs(120);
/// Then one list serves all guests for this time.
const LIST_LASTS: Duration = Duration::from_secs(30);

/// What libvirt's files say about a guest.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Files {
    Missing,
    /// It has a process. These are the number and the last change of the file with its status.
    Of(u64, i64, i64),
}

impl Files {
    /// `None`: they do not tell.
    fn read(folder: &Path, name: &str) -> Option<Self> {
        let (pid, status) = (
            fs::read_to_string(folder.join(format!("{name}.pid"))),
            fs::metadata(folder.join(format!("{name}.xml"))),
        );
        match (pid, status) {
            (Ok(pid), Ok(file)) => {
                let has_process = Path::new(&format!("/proc/{}", pid.trim().parse::<u32>().ok()?)).exists();
                has_process.then(|| Self::Of(file.ino(), file.ctime(), file.ctime_nsec()))
            }
            (Err(pid), Err(status)) => ([pid.kind(), status.kind()] == [ErrorKind::NotFound; 2]
                && folder.is_dir())
            .then_some(Self::Missing),
            (Ok(_), Err(_)) | (Err(_), Ok(_)) => None,
        }
    }

    fn state(self) -> DomainState {
        if self == Self::Missing { DomainState::Off } else { DomainState::Active }
    }
}

/// When libvirt last gave the answer that fits the guest's files, and these files just before.
#[derive(Default)]
pub(super) struct DomainStateCache(Mutex<Option<(Instant, Files)>>);

impl DomainStateCache {
    /// The state of the guest whose files are in `folder`, by `ask` if anything may have changed, or unless libvirt `answers`. `ask` gets
    /// the age that its answer may have. `has_left` tells whether the guest's log ends with a migration to another host.
    pub(super) async fn cached_or_query<F: Future<Output = Result<DomainState, String>>>(
        &self,
        folder: &Path,
        name: &str,
        answers: impl Future<Output = bool>,
        has_left: impl FnOnce() -> bool,
        ask: impl Fn(Duration) -> F,
    ) -> Result<DomainState, String> {
        let (now, last) = (Files::read(folder, name), || lock(&self.0));
        let is_noted = |files| match files {
            Files::Missing => has_left(),
            Files::Of(..) => fs::read_to_string(folder.join(format!("{name}.xml")))
                .is_ok_and(|file| is_running_in_status_xml(&file)),
        };
        let before = *last();
        if let Some(((at, before), files)) = before.zip(now)
            && (before == files || is_noted(files))
            && answers.await
        {
            if at.elapsed() < ASK_INTERVAL {
                *last() = Some((at, files));
                return Ok(files.state());
            }
            if ask(LIST_LASTS).await == Ok(files.state()) {
                *last() = Some((Instant::now(), files));
                return Ok(files.state());
            }
        }
        let state = ask(Duration::ZERO).await;
        *last() = now.filter(|now| state == Ok(now.state())).map(|now| (Instant::now(), now));
        state
    }

    /// Whether libvirt's last answer has agreed with its files.
    pub(super) fn is_confirmed(&self) -> bool {
        lock(&self.0).is_some()
    }
}

/// SAFE-9: whether libvirt has this `folder` of definitions, without a link that starts the guest at boot (`virDomainObjListLoadConfig`).
pub(super) fn lacks_autostart(folder: &Path, name: &str) -> bool {
    let link = fs::symlink_metadata(folder.join("autostart").join(format!("{name}.xml")));
    folder.is_dir() && link.is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

/// SAFE-9: whether this `folder` has the link of `virsh autostart --once`. `virsh list --autostart` leaves such a guest out.
pub(super) fn starts_at_next_boot(folder: &Path, name: &str) -> bool {
    folder.join("autostart").join(format!("{name}.xml.once")).is_symlink()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TempDir, run_async};

    #[test]
    fn safe_9_only_a_folder_without_a_link_spares_the_question_about_autostart() {
        let dir = TempDir::new();
        assert!(!lacks_autostart(&dir.path().join("none"), "erp"), "libvirt may keep its files elsewhere");
        assert!(lacks_autostart(dir.path(), "erp"));
        fs::create_dir(dir.path().join("autostart")).unwrap();
        std::os::unix::fs::symlink("../erp.xml", dir.path().join("autostart/erp.xml")).unwrap();
        assert!(!lacks_autostart(dir.path(), "erp"));
    }

    #[test]
    fn safe_1_libvirt_is_asked_unless_the_files_and_the_process_of_a_guest_tell_its_state() {
        let (dir, last) = (TempDir::new(), DomainStateCache::default());
        let write = |name: &str, text: &str| {
            palisade_os::file::replace(
                &dir.path().join(name),
                text.as_bytes(),
                palisade_os::file::FileAccess::Private,
                palisade_os::file::Durability::PowerFailure,
            )
            .unwrap();
        };
        let has_left = std::cell::Cell::new(false);
        let look = |answer| {
            run_async(last.cached_or_query(
                dir.path(),
                "erp",
                async { true },
                || has_left.get(),
                |_| async move { Ok(answer) },
            ))
            .unwrap()
        };
        assert_eq!(
            [DomainState::Other, DomainState::Off, DomainState::Active].map(look),
            [DomainState::Other, DomainState::Off, DomainState::Off]
        );
        write("erp.pid", &std::process::id().to_string());
        write("erp.xml", "");
        assert_eq!(
            [DomainState::Off, DomainState::Active, DomainState::Off].map(look),
            [DomainState::Off, DomainState::Active, DomainState::Active]
        );
        write("erp.xml", "");
        assert_eq!(
            [DomainState::Crashed, DomainState::Active].map(look),
            [DomainState::Crashed, DomainState::Active]
        );
        assert!(
            run_async(last.cached_or_query(
                dir.path(),
                "erp",
                async { false },
                || true,
                |_| async { Err("it hangs".to_owned()) }
            ))
            .is_err()
        );
        assert_eq!(look(DomainState::Active), DomainState::Active);
        let runs = "<domstatus state='running' reason='migrated' pid='1'>";
        write("erp.xml", runs);
        assert_eq!(look(DomainState::Other), DomainState::Active, "libvirt has noted the change");
        write("erp.pid", "0");
        assert_eq!(look(DomainState::Off), DomainState::Off);
        write("erp.pid", &std::process::id().to_string());
        assert_eq!(look(DomainState::Other), DomainState::Other, "the files were wrong at the last look");
        for (is_logged, expected) in [(false, DomainState::Other), (true, DomainState::Off)] {
            write("erp.pid", &std::process::id().to_string());
            write("erp.xml", runs);
            assert_eq!(look(DomainState::Active), DomainState::Active);
            for file in ["erp.pid", "erp.xml"] {
                palisade_testing::remove_file(dir.path().join(file)).unwrap();
            }
            has_left.set(is_logged);
            assert_eq!(look(DomainState::Other), expected);
        }
    }
}
