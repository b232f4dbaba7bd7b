//! Uses inotify to notice when libvirt, QEMU or swtpm writes one of a guest's files. Unlike libvirt's events,
//! this also works while libvirt's daemon restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Mutex;

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, WatchDescriptor};
use palisade_os::sync::lock;

/// The files in a folder that a guest is interested in.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Subscription {
    /// `None` stands for all files.
    file_name: Option<String>,
    domain: String,
}

pub(super) struct FileWatches {
    inotify: Inotify,
    /// The subscriptions for each watched folder.
    subscriptions: Mutex<BTreeMap<WatchDescriptor, BTreeSet<Subscription>>>,
}

impl FileWatches {
    pub(super) fn new() -> Result<Self, String> {
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC)
            .map_err(|error| format!("cannot watch files: {error}. Raise fs.inotify.max_user_instances"))?;
        Ok(Self { inotify, subscriptions: Mutex::default() })
    }

    /// Watches one file in `folder`, or all files if `file_name` is `None`. A folder that does not exist yet
    /// is skipped. The guest's thread calls this again at each periodic check.
    pub(super) fn add(&self, domain: &str, folder: &Path, file_name: Option<&str>) {
        let events = AddWatchFlags::IN_MODIFY
            | AddWatchFlags::IN_MOVED_TO
            | AddWatchFlags::IN_CREATE
            | AddWatchFlags::IN_DELETE;
        if let Ok(watch) = self.inotify.add_watch(folder, events) {
            let subscription =
                Subscription { file_name: file_name.map(str::to_owned), domain: domain.to_owned() };
            lock(&self.subscriptions).entry(watch).or_default().insert(subscription);
        }
    }

    /// Calls `on_change` for each guest whose files change. Never returns.
    pub(super) fn forward_events(&self, on_change: impl Fn(&str)) {
        loop {
            let events = self.inotify.read_events().unwrap_or_default();
            let mut changed_guests = BTreeSet::new();
            let mut subscriptions = lock(&self.subscriptions);
            for event in events {
                for Subscription { file_name, domain } in subscriptions.get(&event.wd).into_iter().flatten() {
                    let is_changed_file =
                        |file_name: &str| event.name.as_ref().is_some_and(|name| name == file_name);
                    if file_name.as_deref().is_none_or(is_changed_file) {
                        changed_guests.insert(domain.clone());
                    }
                }
                if event.mask.contains(AddWatchFlags::IN_IGNORED) {
                    subscriptions.remove(&event.wd);
                }
            }
            drop(subscriptions);

            for domain in &changed_guests {
                on_change(domain);
            }
        }
    }
}
