use std::collections::BTreeMap;
use std::fs;

use super::*;
use crate::backup::restore_paths::RestoredPath;

/// Two directories that are replaced, and a missing one on a missing way.
struct Site(tempfile::TempDir);

impl Site {
    fn new() -> (Self, RestoreSwap) {
        let site = Self(tempfile::tempdir().unwrap());
        let layout = MountLayout::read().unwrap();
        let exchange = |name: &str| {
            if !name.contains('/') {
                write(&site.path(name).join("file"), "live");
            }
            let place = RestoredPath::new(
                Path::new("/").join(name),
                site.path(name),
                SystemTime::UNIX_EPOCH,
                &layout,
            )
            .unwrap();
            write(&place.staged_path().join("file"), "restored");
            FileExchange::plan(&place, true, &layout).unwrap().with_file_states()
        };
        let swap = RestoreSwap::new(["one", "two", "way/three"].map(exchange).into(), None, None);
        // As the job `clean-up` reads it.
        (site, serde_json::from_slice(&serde_json::to_vec(&swap).unwrap()).unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().canonicalize().unwrap().join(name)
    }

    /// Every file and directory, with its content.
    fn all(&self) -> BTreeMap<PathBuf, String> {
        let (mut all, mut open) = (BTreeMap::new(), vec![self.path("")]);
        while let Some(path) = open.pop() {
            open.extend(
                palisade_testing::read_dir(&path).into_iter().flatten().map(|entry| entry.unwrap().path()),
            );
            all.insert(
                path.strip_prefix(self.path("")).unwrap().to_owned(),
                fs::read_to_string(&path).unwrap_or_default(),
            );
        }
        all
    }

    #[track_caller]
    fn is_as_before(&self, when: &str) {
        let before = [("", ""), ("one", ""), ("one/file", "live"), ("two", ""), ("two/file", "live")];
        assert_eq!(self.all(), before.map(|(path, text)| (path.into(), text.to_owned())).into(), "{when}");
    }
}

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

/// The renamings of a swap in their order. Its undo makes them backwards.
fn renamings(swap: &RestoreSwap) -> Vec<(&Path, &Path)> {
    let mut all = Vec::new();
    for exchange in &swap.exchanges {
        all.extend(
            exchange
                .previous_entries
                .iter()
                .map(|entry| (entry.live_path.as_path(), entry.aside_path.as_path())),
        );
        all.extend(
            exchange
                .restored_entries
                .iter()
                .map(|entry| (entry.aside_path.as_path(), entry.live_path.as_path())),
        );
    }
    all
}

fn interrupt(swap: &RestoreSwap, done: usize) {
    for (from, to) in &renamings(swap)[..done] {
        fs::create_dir_all(to.parent().unwrap()).unwrap();
        palisade_testing::rename(from, to).unwrap();
    }
}

#[test]
fn a_swap_is_taken_back_from_every_step_and_twice_and_without_its_stages() {
    for (done, has_stages) in (0..=5).flat_map(|done| [(done, true), (done, false)]) {
        let (site, swap) = Site::new();
        interrupt(&swap, done);
        for stage in palisade_testing::read_dir(site.path("")).unwrap().map(Result::unwrap) {
            if !has_stages && stage.file_name().as_bytes().starts_with(STAGE_PREFIX.as_bytes()) {
                palisade_testing::remove_dir_all(stage.path()).unwrap();
            }
        }
        for _ in 0..2 {
            assert_eq!(swap.undo_unless_running(false), Ok(None));
            site.is_as_before(&format!("after {done} steps"));
        }
    }
}

#[test]
fn an_undo_moves_nothing_while_the_workload_runs_or_after_it_has_written() {
    for (done, file) in (1..=5).flat_map(|done| [(done, "one/file"), (done, "one/new")]) {
        let (site, swap) = Site::new();
        interrupt(&swap, done);
        for is_running in [true, false] {
            if !is_running {
                write(&site.path(file), "written since");
            }
            let before = site.all();
            let said = swap.undo_unless_running(is_running);
            assert_eq!(site.all(), before, "after {done} steps");
            // A mix stays an alarm.
            assert_eq!(said.is_ok(), done == 5, "{said:?}");
            assert!(format!("{said:?}").contains("one.before-restore-of-1970"), "{said:?}");
        }
        swap.exchanges
            .iter()
            .filter_map(FileExchange::set_aside_path)
            .for_each(|kept| palisade_testing::remove_dir_all(kept).unwrap());
        assert!(swap.undo_unless_running(false).is_ok());
        assert_eq!(fs::read_to_string(site.path(file)).unwrap(), "written since");
    }
}

#[test]
fn restored_files_that_a_failed_start_has_changed_are_kept() {
    let (site, mut swap) = Site::new();
    swap.apply().unwrap();
    write(&site.path("two/new"), "written since");
    let used =
        swap.exchanges.drain(..).map(|exchange| exchange.for_undo_after_use(SystemTime::UNIX_EPOCH).unwrap());
    let (exchanges, kept): (Vec<_>, Vec<_>) = used.unzip();
    let failed = site.path("two.failed-restore-of-1970-01-01T00:00:00Z");
    assert_eq!(kept, [None, Some(failed.clone()), None]);
    assert_eq!(RestoreSwap::new(exchanges, None, None).undo_unless_running(false), Ok(None));
    assert_eq!(fs::read_to_string(failed.join("new")).unwrap(), "written since");
    palisade_testing::remove_dir_all(failed).unwrap();
    site.is_as_before("after the undo");
}

#[test]
fn a_swap_of_version_0_3_is_taken_back_only_to_free_places() {
    for done in 0..=2 {
        let site = Site(tempfile::tempdir().unwrap());
        let [live, kept, staged] =
            ["web", "web.kept", ".palisade-restore-web/web"].map(|name| site.path(name));
        write(&live, "live");
        write(&staged, "restored");
        let moves = [(&live, &kept), (&staged, &live)];
        moves[..done].iter().for_each(|(from, to)| palisade_testing::rename(from, to).unwrap());
        let noted = serde_json::json!({ "moves": moves, "made": [], "workload": null, "database": null });
        let said = serde_json::from_value::<RestoreSwap>(noted).unwrap().undo_unless_running(false).unwrap();
        assert_eq!(fs::read_to_string(&live).unwrap(), if done == 2 { "restored" } else { "live" });
        assert_eq!(said.is_some_and(|said| said.contains("web.kept")), done == 2);
    }
}
