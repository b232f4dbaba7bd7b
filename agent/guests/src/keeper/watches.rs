//! Wakes the thread of a guest when libvirt, QEMU or swtpm writes one of its files. This also works while libvirt's daemon restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Mutex;

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, WatchDescriptor};
use palisade_os::sync::lock;

pub(super) struct FileWatches {
    inotify: Inotify,
    /// For each folder: the name of a file, or none for all files, with its guest.
    wanted: Mutex<BTreeMap<WatchDescriptor, BTreeSet<(String, String)>>>,
}

impl FileWatches {
    pub(super) fn new() -> Result<Self, String> {
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC)
            .map_err(|error| format!("cannot watch files: {error}. Raise fs.inotify.max_user_instances"))?;
        Ok(Self { inotify, wanted: Mutex::default() })
    }

    /// A folder that does not exist yet is not watched. The guest's thread also looks regularly, and asks again.
    pub(super) fn add(&self, domain: &str, folder: &Path, file: &str) {
        let events = AddWatchFlags::IN_MODIFY
            | AddWatchFlags::IN_MOVED_TO
            | AddWatchFlags::IN_CREATE
            | AddWatchFlags::IN_DELETE;
        if let Ok(watch) = self.inotify.add_watch(folder, events) {
            lock(&self.wanted).entry(watch).or_default().insert((file.to_owned(), domain.to_owned()));
        }
    }

    pub(super) fn forward_events(&self, wake: impl Fn(&str)) {
        loop {
            let (events, mut woken) = (self.inotify.read_events().unwrap_or_default(), BTreeSet::new());
            let mut wanted = lock(&self.wanted);
            for event in events {
                let is_meant = |(file, _): &&(String, String)| {
                    file.is_empty() || event.name.as_ref().is_some_and(|name| name == file.as_str())
                };
                woken.extend(
                    wanted
                        .get(&event.wd)
                        .into_iter()
                        .flatten()
                        .filter(is_meant)
                        .map(|(_, domain)| domain.clone()),
                );
                if event.mask.contains(AddWatchFlags::IN_IGNORED) {
                    wanted.remove(&event.wd);
                }
            }
            drop(wanted);
            woken.iter().for_each(|domain| wake(domain));
        }
    }
}
