//! Stores on the disk where each service last ran, so that it starts there again after a power failure.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use palisade_client::format_versions::PREVIOUS_HOSTS;
use palisade_core::persisted::PreviousHost;
use palisade_os::file::{self, Durability, FileAccess};
use palisade_proto::WorkloadId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

const PATH: &str = "/var/lib/palisade/previous-hosts.json";
/// The interval between attempts to save the file, for example while the disk is full.
const SAVE_RETRY_INTERVAL: Duration = Duration::from_secs(60);

type PreviousHosts = BTreeMap<WorkloadId, PreviousHost>;

#[derive(Serialize, Deserialize)]
struct FileContent {
    workloads: PreviousHosts,
}

/// Reads the file. Without a usable file, each service starts on its preferred host.
pub(super) fn load() -> PreviousHosts {
    match PREVIOUS_HOSTS.read::<FileContent>(Path::new(PATH)) {
        Ok(content) => content.map(|content| content.workloads).unwrap_or_default(),
        Err(error) => {
            tracing::warn!(%error, "cannot read where the services last ran");
            PreviousHosts::new()
        }
    }
}

/// The run loop's handle to the task that saves the file. The loop itself must not wait for the disk.
pub(super) struct PreviousHostsWriter(watch::Sender<PreviousHosts>);

impl PreviousHostsWriter {
    pub(super) fn start(runtime: &tokio::runtime::Handle) -> Self {
        let (sender, receiver) = watch::channel(PreviousHosts::new());
        runtime.spawn(save_changes(receiver));
        Self(sender)
    }

    pub(super) fn update(&self, previous_hosts: &PreviousHosts) {
        let has_changed = *self.0.borrow() != *previous_hosts;
        if has_changed {
            self.0.send_replace(previous_hosts.clone());
        }
    }
}

async fn save_changes(mut changes: watch::Receiver<PreviousHosts>) {
    while changes.changed().await.is_ok() {
        let content = FileContent { workloads: changes.borrow_and_update().clone() };
        let saved = spawn_blocking(move || save(&content)).await;
        if let Err(error) = saved.unwrap_or_else(|error| Err(error.into())) {
            tracing::warn!(%error, "cannot save {PATH}, so a service may start on another host after a power failure");
            if let Ok(Err(_)) = timeout(SAVE_RETRY_INTERVAL, changes.changed()).await {
                return;
            }
            changes.mark_changed();
        }
    }
}

fn save(content: &FileContent) -> io::Result<()> {
    let path = Path::new(PATH);
    PREVIOUS_HOSTS.check_file_version(path)?;
    file::replace(path, &PREVIOUS_HOSTS.encode(content)?, FileAccess::Private, Durability::PowerFailure)
}
