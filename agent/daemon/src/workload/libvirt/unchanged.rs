//! Spares a look at a running guest the start of `virsh`. libvirt replaces the file with a guest's status at each change of its state
//! (`qemuDomainSaveStatus`).
//!
//! SAFE-1: only the answer that a guest runs is ever used again.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use palisade_libvirt::State;

/// libvirt is asked so often all the same, because it may hang at one guest only.
const ASK_INTERVAL: Duration = Duration::from_secs(120);

/// The number and the last change of the file.
type Stamp = (u64, i64, i64);

/// When libvirt last said that the guest runs, and its file just before.
#[derive(Default)]
pub(super) struct LastActive(Mutex<Option<(Instant, Stamp)>>);

impl LastActive {
    /// The state of the guest whose files are in `folder`, by `ask` if anything may have changed, or unless libvirt `answers`.
    pub(super) async fn or(
        &self,
        folder: &Path,
        name: &str,
        answers: impl Future<Output = bool>,
        ask: impl Future<Output = Result<State, String>>,
    ) -> Result<State, String> {
        let (now, last) = (stamp(folder, name), || self.0.lock().unwrap_or_else(PoisonError::into_inner));
        let is_unchanged =
            last().is_some_and(|(at, before)| Some(before) == now && at.elapsed() < ASK_INTERVAL);
        if is_unchanged && answers.await {
            return Ok(State::Active);
        }
        let state = ask.await;
        *last() = now.filter(|_| state == Ok(State::Active)).map(|now| (Instant::now(), now));
        state
    }

    /// Whether libvirt's last answer was that the guest runs.
    pub(super) fn has_answered(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_some()
    }
}

/// SAFE-9: whether libvirt's `folder` of definitions has this guest, and no link that starts it at boot (`virDomainObjListLoadConfig`).
pub(super) fn lacks_autostart(folder: &Path, name: &str) -> bool {
    let file = format!("{name}.xml");
    let link = fs::symlink_metadata(folder.join("autostart").join(&file));
    folder.join(file).exists() && link.is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
}

/// `None`: the guest has no process.
fn stamp(folder: &Path, name: &str) -> Option<Stamp> {
    let pid: u32 = fs::read_to_string(folder.join(format!("{name}.pid"))).ok()?.trim().parse().ok()?;
    let file = fs::metadata(folder.join(format!("{name}.xml"))).ok()?;
    Path::new(&format!("/proc/{pid}")).exists().then(|| (file.ino(), file.ctime(), file.ctime_nsec()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TempDir, run};

    #[test]
    fn safe_9_only_a_definition_without_a_link_spares_the_question_about_autostart() {
        let dir = TempDir::new();
        assert!(!lacks_autostart(dir.path(), "erp"), "libvirt may keep its files elsewhere");
        fs::write(dir.path().join("erp.xml"), "").unwrap();
        assert!(lacks_autostart(dir.path(), "erp"));
        fs::create_dir(dir.path().join("autostart")).unwrap();
        std::os::unix::fs::symlink("../erp.xml", dir.path().join("autostart/erp.xml")).unwrap();
        assert!(!lacks_autostart(dir.path(), "erp"));
    }

    #[test]
    fn safe_1_libvirt_is_asked_unless_a_running_guest_has_the_same_file_and_its_process() {
        let (dir, last) = (TempDir::new(), LastActive::default());
        let write = |name: &str, text: &str| {
            palisade_os::file::replace(
                &dir.path().join(name),
                text.as_bytes(),
                palisade_os::file::Access::Private,
                palisade_os::file::Survives::PowerFailure,
            )
            .unwrap();
        };
        let look =
            |answer| run(last.or(dir.path(), "erp", async { true }, async move { Ok(answer) })).unwrap();
        write("erp.pid", &std::process::id().to_string());
        write("erp.xml", "");
        assert_eq!(
            [State::Off, State::Active, State::Off].map(look),
            [State::Off, State::Active, State::Active]
        );
        write("erp.xml", "");
        assert_eq!([State::Crashed, State::Active].map(look), [State::Crashed, State::Active]);
        assert!(
            run(last.or(dir.path(), "erp", async { false }, async { Err("it hangs".to_owned()) })).is_err()
        );
        assert_eq!(look(State::Active), State::Active);
        write("erp.pid", "0");
        assert_eq!(look(State::Off), State::Off);
    }
}
