use std::collections::BTreeMap;
use std::fs;

use super::*;
use crate::backup::restore_paths::RestoredPath;

/// A tree with two directories to replace, and a third target whose parent is missing too.
struct TestTree(tempfile::TempDir);

impl TestTree {
    fn new() -> (Self, RestoreSwap) {
        let tree = Self(tempfile::tempdir().unwrap());
        let layout = MountLayout::read().unwrap();
        let exchange = |name: &str| {
            if !name.contains('/') {
                write(&tree.path(name).join("file"), "live");
            }
            let path = RestoredPath::new(
                Path::new("/").join(name),
                tree.path(name),
                SystemTime::UNIX_EPOCH,
                &layout,
            )
            .unwrap();
            write(&path.staged_path().join("file"), "restored");
            FileExchange::plan(&path, true, &layout).unwrap().with_checksums()
        };
        let swap = RestoreSwap::new(["one", "two", "way/three"].map(exchange).into(), None, None);
        // The swap is serialized and parsed again, because the `clean-up` job reads it from disk.
        (tree, serde_json::from_slice(&serde_json::to_vec(&swap).unwrap()).unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().canonicalize().unwrap().join(name)
    }

    /// Returns every file and directory with its content.
    fn contents(&self) -> BTreeMap<PathBuf, String> {
        let mut contents = BTreeMap::new();
        let mut pending = vec![self.path("")];
        while let Some(path) = pending.pop() {
            pending.extend(
                palisade_testing::read_dir(&path).into_iter().flatten().map(|entry| entry.unwrap().path()),
            );
            contents.insert(
                path.strip_prefix(self.path("")).unwrap().to_owned(),
                fs::read_to_string(&path).unwrap_or_default(),
            );
        }
        contents
    }

    #[track_caller]
    fn assert_original_content(&self, when: &str) {
        let before = [("", ""), ("one", ""), ("one/file", "live"), ("two", ""), ("two/file", "live")];
        assert_eq!(
            self.contents(),
            before.map(|(path, text)| (path.into(), text.to_owned())).into(),
            "{when}"
        );
    }
}

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

/// Returns the renames of a swap in the order in which they are applied.
fn planned_renames(swap: &RestoreSwap) -> Vec<(&Path, &Path)> {
    let mut renames = Vec::new();
    for exchange in &swap.exchanges {
        renames.extend(
            exchange
                .previous_entries
                .iter()
                .map(|entry| (entry.live_path.as_path(), entry.aside_path.as_path())),
        );
        renames.extend(
            exchange
                .restored_entries
                .iter()
                .map(|entry| (entry.aside_path.as_path(), entry.live_path.as_path())),
        );
    }
    renames
}

fn apply_first_renames(swap: &RestoreSwap, done: usize) {
    for (from, to) in &planned_renames(swap)[..done] {
        fs::create_dir_all(to.parent().unwrap()).unwrap();
        palisade_testing::rename(from, to).unwrap();
    }
}

/// The undo can be repeated, and also works after the staging folders have been removed.
#[test]
fn a_swap_can_be_undone_from_any_step() {
    for (done, has_staging_folders) in (0..=5).flat_map(|done| [(done, true), (done, false)]) {
        let (tree, swap) = TestTree::new();
        apply_first_renames(&swap, done);
        for entry in palisade_testing::read_dir(tree.path("")).unwrap().map(Result::unwrap) {
            if !has_staging_folders && entry.file_name().as_bytes().starts_with(STAGE_PREFIX.as_bytes()) {
                palisade_testing::remove_dir_all(entry.path()).unwrap();
            }
        }
        for _ in 0..2 {
            assert_eq!(swap.undo_unless_running(false), Ok(None));
            tree.assert_original_content(&format!("after {done} steps"));
        }
    }
}

#[test]
fn an_undo_moves_nothing_while_the_workload_runs_or_after_it_has_written() {
    for (done, file) in (1..=5).flat_map(|done| [(done, "one/file"), (done, "one/new")]) {
        let (tree, swap) = TestTree::new();
        apply_first_renames(&swap, done);
        for is_running in [true, false] {
            if !is_running {
                write(&tree.path(file), "written since");
            }
            let before = tree.contents();
            let outcome = swap.undo_unless_running(is_running);
            assert_eq!(tree.contents(), before, "after {done} steps");
            // A mix of restored and previous files remains an error.
            assert_eq!(outcome.is_ok(), done == 5, "{outcome:?}");
            assert!(format!("{outcome:?}").contains("one.before-restore-of-1970"), "{outcome:?}");
        }
        swap.exchanges
            .iter()
            .filter_map(FileExchange::set_aside_path)
            .for_each(|kept| palisade_testing::remove_dir_all(kept).unwrap());
        assert!(swap.undo_unless_running(false).is_ok());
        assert_eq!(fs::read_to_string(tree.path(file)).unwrap(), "written since");
    }
}

#[test]
fn a_rollback_keeps_restored_files_that_the_workload_has_changed() {
    let (tree, mut swap) = TestTree::new();
    swap.apply().unwrap();
    write(&tree.path("two/new"), "written since");
    let used =
        swap.exchanges.drain(..).map(|exchange| exchange.for_undo_after_use(SystemTime::UNIX_EPOCH).unwrap());
    let (exchanges, kept): (Vec<_>, Vec<_>) = used.unzip();
    let failed = tree.path("two.failed-restore-of-1970-01-01T00:00:00Z");
    assert_eq!(kept, [None, Some(failed.clone()), None]);
    assert_eq!(RestoreSwap::new(exchanges, None, None).undo_unless_running(false), Ok(None));
    assert_eq!(fs::read_to_string(failed.join("new")).unwrap(), "written since");
    palisade_testing::remove_dir_all(failed).unwrap();
    tree.assert_original_content("after the undo");
}

#[test]
fn a_swap_of_version_0_3_is_undone_only_if_the_original_paths_are_free() {
    for done in 0..=2 {
        let tree = TestTree(tempfile::tempdir().unwrap());
        let [live, kept, staged] =
            ["web", "web.kept", ".palisade-restore-web/web"].map(|name| tree.path(name));
        write(&live, "live");
        write(&staged, "restored");
        let moves = [(&live, &kept), (&staged, &live)];
        moves[..done].iter().for_each(|(from, to)| palisade_testing::rename(from, to).unwrap());
        let stored = serde_json::json!({ "moves": moves, "made": [], "workload": null, "database": null });
        let outcome =
            serde_json::from_value::<RestoreSwap>(stored).unwrap().undo_unless_running(false).unwrap();
        assert_eq!(fs::read_to_string(&live).unwrap(), if done == 2 { "restored" } else { "live" });
        assert_eq!(outcome.is_some_and(|outcome| outcome.contains("web.kept")), done == 2);
    }
}
