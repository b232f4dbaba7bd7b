//! The agent's memory of when alarms, drains and outages began. It outlasts the process, and ends with the boot. Without it, `palisade
//! status` lacks these times, and nothing else changes.

use std::path::Path;

use palisade_core::status::{StateAges, Status};
use palisade_proto::Time;

use crate::state_file::StateFile;

/// Beside the state, with the same care for a `/run` that outlives a boot.
const PATH: &str = "/run/palisade/since";

/// The memory and its file.
pub(super) struct StateAgesFile {
    since: StateAges,
    file: Option<StateFile>,
}

impl StateAgesFile {
    /// As the previous process of this boot left it.
    pub(super) fn open(now: Time) -> Self {
        let file = crate::identity::boot_id().ok().map(|boot| StateFile::new(Path::new(PATH), &boot));
        let content = file.as_ref().and_then(|file| file.load().ok().flatten());
        let since = content.and_then(|content| serde_json::from_slice::<StateAges>(&content).ok());
        Self { since: since.map(|since| since.resumed(now)).unwrap_or_default(), file }
    }

    /// See [`StateAges::out_of_sync_for_ms`].
    pub(super) fn incomplete_for_ms(&self, workload: &str, host: &str, now: Time) -> Option<u64> {
        self.since.out_of_sync_for_ms(workload, host, now)
    }

    /// Writes the times into `status`.
    pub(super) fn add_times(&mut self, status: &mut Status, now: Time) {
        if self.since.update_status(status, now)
            && let (Some(file), Ok(content)) = (&self.file, serde_json::to_vec(&self.since))
            && let Err(error) = file.save(&content)
        {
            tracing::debug!(%error, "cannot keep when alarms began: {PATH}");
        }
    }
}
