//! Remembers when alarms, outages and similar states began, so that `palisade status` can show their age.
//!
//! The times are stored in `/run`, so they survive a restart of the agent, but not a reboot. No decision
//! depends on them, so a file that cannot be read or written is not an error.

use std::path::Path;

use palisade_core::status::{StateAges, Status};
use palisade_proto::Time;

use crate::state_file::StateFile;

const PATH: &str = "/run/palisade/since";

/// The start times of the current states, and the file that they are saved in.
pub(super) struct StateAgesFile {
    ages: StateAges,
    /// `None` if the id of this boot cannot be read.
    file: Option<StateFile>,
}

impl StateAgesFile {
    /// Loads the times that the previous agent process has saved during this boot, if any.
    pub(super) fn open(now: Time) -> Self {
        let file = crate::identity::boot_id().ok().map(|boot| StateFile::new(Path::new(PATH), &boot));
        let content = file.as_ref().and_then(|file| file.load().ok().flatten());
        let ages = content.and_then(|content| serde_json::from_slice::<StateAges>(&content).ok());
        Self { ages: ages.map(|ages| ages.resumed(now)).unwrap_or_default(), file }
    }

    /// Returns for how long the replica of `workload` on `host` has been out of sync, if that is known.
    pub(super) fn out_of_sync_for_ms(&self, workload: &str, host: &str, now: Time) -> Option<u64> {
        self.ages.out_of_sync_for_ms(workload, host, now)
    }

    /// Adds the age of each alarm and outage to `status`, and saves the start times if one has begun or
    /// ended.
    pub(super) fn update_ages(&mut self, status: &mut Status, now: Time) {
        if self.ages.update_status(status, now)
            && let (Some(file), Ok(content)) = (&self.file, serde_json::to_vec(&self.ages))
            && let Err(error) = file.save(&content)
        {
            tracing::debug!(%error, "cannot save the start times of alarms: {PATH}");
        }
    }
}
