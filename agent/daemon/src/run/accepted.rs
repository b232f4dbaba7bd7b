//! The configuration that is in force, kept for this boot. A host whose agent cannot start again, since its file was changed and
//! does not check, would be fenced.

use std::path::Path;

use palisade_core::config::{Cluster, Written};

use super::Setup;
use super::start::{RUN_DIR, left_behind};
use crate::identity;
use crate::state_file::StateFile;

const FILE: &str = "configuration";

pub(super) struct Accepted(StateFile);

/// The configuration that this host's agent uses. The file may have been edited since.
pub fn in_force() -> Option<Written> {
    Accepted::new().ok()?.load()
}

impl Accepted {
    pub(super) fn new() -> Result<Self, String> {
        let boot = identity::boot_id().map_err(|error| error.to_string())?;
        Ok(Self(StateFile::new(&Path::new(RUN_DIR).join(FILE), &boot)))
    }

    /// The configuration from `config`. If the file has a fault, the one that was in force in this boot, with an alarm about the fault.
    pub(super) fn setup(&self, config: &Path) -> Result<(Setup, Option<String>), String> {
        let read = Setup::load(config);
        let Some(before) = self.load() else { return Ok((read?, None)) };
        let allows = |new: &Cluster| left_behind().map_or(Ok(()), |left| left.allows(before.cluster(), new));
        let wrong = match &read {
            Ok(setup) => {
                match setup.cluster.follows(before.cluster()).and_then(|()| allows(&setup.cluster)) {
                    Ok(()) => return Ok((read?, None)),
                    Err(why) => format!("{}: {why}", config.display()),
                }
            }
            Err(error) => error.clone(),
        };
        tracing::error!("still using the previous configuration: {wrong}");
        let first = wrong.lines().next().unwrap_or_default();
        let alarm = format!(
            "still using the previous configuration, because the new one is not valid: {first}. Correct it, then run `systemctl reload palisade`"
        );
        let setup = Setup::of(before, config).map_err(|_| wrong.clone())?;
        Ok((setup, Some(alarm)))
    }

    pub(super) fn load(&self) -> Option<Written> {
        let text = String::from_utf8(self.0.load().ok()??).ok()?;
        Written::parse(&text, "the previous configuration").ok()
    }

    pub(super) fn keep(&self, written: Written) {
        if let Err(error) = self.0.save(String::from(written).as_bytes()) {
            tracing::warn!(%error, "cannot save the configuration to {RUN_DIR}/{FILE}, so a restart will need a valid configuration file");
        }
    }

    /// This life has left: the next one begins with what the file says then.
    pub(super) fn forget(&self) {
        if let Err(error) = self.0.remove() {
            tracing::warn!(%error, "cannot remove {RUN_DIR}/{FILE}, so the next start may use the previous configuration");
        }
    }
}
