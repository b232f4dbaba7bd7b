//! Decides whether a failed unit has ended its *external work*, which is work that continues without the
//! unit's processes, such as a container or an NFS export.
//!
//! An empty cgroup proves nothing about such work. The only evidence is that the unit's stop commands have
//! run to completion (SAFE-1). The agent therefore never kills these commands, and runs them again if they
//! were interrupted.

use std::path::Path;

use super::is_container_client;
use crate::bus::{ActiveState, BusError, SystemdJobResult, SystemdManager};

/// The program by which a unit starts its work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Launcher {
    /// Compose, whose stop commands also succeed if the containers are gone.
    Compose,
    /// Another client of a container engine. Its stop commands fail if the container is gone.
    ContainerClient,
    Other,
}

impl Launcher {
    fn from_command(command: &[String]) -> Self {
        let is_compose = |word: &String| {
            let name = Path::new(word).file_name().and_then(|name| name.to_str());
            matches!(name, Some("compose" | "docker-compose" | "podman-compose"))
        };
        if !is_container_client(command) {
            Self::Other
        } else if command.iter().any(is_compose) {
            Self::Compose
        } else {
            Self::ContainerClient
        }
    }
}

/// What systemd knows about the failure of a unit.
#[derive(Clone, Copy, Debug)]
struct UnitFailure {
    launcher: Launcher,
    /// Whether the start command returns while the work continues (`RemainAfterExit=`).
    is_detached: bool,
    /// Whether the start command has exited with status 0.
    has_started: bool,
    /// Whether a command was ended by a signal or a timeout.
    was_interrupted: bool,
}

impl UnitFailure {
    /// Returns `None` if the unit has not failed.
    async fn read(systemd: &SystemdManager, unit: &str) -> Result<Option<Self>, BusError> {
        if systemd.state(unit).await?.0 != ActiveState::Failed {
            return Ok(None);
        }
        Ok(Some(Self {
            launcher: Launcher::from_command(&systemd.start_command(unit).await?),
            is_detached: systemd.remains_after_exit(unit).await?,
            has_started: systemd.exit_status(unit).await? == Some(0),
            was_interrupted: !systemd.has_failed_by_exit_status(unit).await?,
        }))
    }

    /// Whether external work may still be running. That is the case if a command was interrupted, or if a
    /// detached container client has failed, because systemd runs no stop commands after a failed start. A
    /// client in the foreground exits by itself only when its container has ended.
    fn may_have_left_work(self) -> bool {
        self.was_interrupted || (self.is_detached && self.launcher != Launcher::Other)
    }

    /// Whether the repeated stop commands must exit with status 0. That is not required of a plain container
    /// client, whose stop commands fail if the container is already gone. Nor is it required after a failed
    /// start, because the stop commands often fail for the same reason as the start, such as a missing
    /// Compose file. Requiring success would then keep other hosts from starting the workload.
    fn needs_successful_stop(self) -> bool {
        let has_run = self.has_started || !self.is_detached;
        has_run && self.launcher != Launcher::ContainerClient
    }
}

/// Whether the stop commands of a unit with external work have to run again.
pub(super) async fn is_stop_unfinished(systemd: &SystemdManager, unit: &str) -> Result<bool, BusError> {
    Ok(UnitFailure::read(systemd, unit).await?.is_some_and(UnitFailure::may_have_left_work))
}

/// Runs the stop commands again if necessary. They keep running if the caller stops waiting, and the next
/// call collects their result.
pub(super) async fn finish_stop(systemd: &SystemdManager, unit: &str) -> Result<SystemdJobResult, BusError> {
    let Some(failure) = UnitFailure::read(systemd, unit).await? else { return Ok(SystemdJobResult::Done) };
    if !failure.may_have_left_work() {
        return Ok(SystemdJobResult::Done);
    }
    let retry_unit = stop_retry_unit(unit);
    let state = systemd.state(&retry_unit).await?.0;
    if state == ActiveState::Inactive {
        systemd.run_stop_commands(unit, &retry_unit).await?;
    } else if state == ActiveState::Activating {
        // Starting the unit again waits for the job that is already running.
        systemd.start(&retry_unit).await?;
    }
    let state = systemd.state(&retry_unit).await?.0;
    let has_exited = state == ActiveState::Failed && systemd.has_failed_by_exit_status(&retry_unit).await?;
    let has_ended_work = state == ActiveState::Active || (has_exited && !failure.needs_successful_stop());
    if has_ended_work {
        // The failed state is the only record of an unfinished stop that survives an agent restart, so it is
        // cleared only now.
        systemd.reset_failed(unit).await?;
    }
    systemd.remove_transient(&retry_unit).await?;
    Ok(if has_ended_work { SystemdJobResult::Done } else { SystemdJobResult::Failed })
}

/// The transient unit that repeats the stop commands of `unit`.
pub(super) fn stop_retry_unit(unit: &str) -> String {
    format!("palisade-stop-{}", unit.replace('@', "-"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_1_the_stop_is_repeated_if_work_may_remain() {
        // The expected value is `None` if the stop is not repeated, and otherwise whether the retry has to
        // succeed.
        for (command, is_detached, has_started, was_interrupted, expected) in [
            ("/usr/bin/docker compose up -d", true, true, true, Some(true)),
            ("/usr/bin/docker-compose up -d", true, true, false, Some(true)),
            ("/usr/bin/docker compose up -d", true, false, false, Some(false)),
            ("/usr/bin/docker compose up", false, false, true, Some(true)),
            ("/usr/bin/docker run -d --rm db", true, true, false, Some(false)),
            ("/usr/bin/docker run --rm db", false, false, false, None),
            ("/opt/wiki/up", true, true, true, Some(true)),
            ("/usr/sbin/exportfs -a", true, true, false, None),
        ] {
            let words: Vec<String> = command.split(' ').map(str::to_owned).collect();
            let failure = UnitFailure {
                launcher: Launcher::from_command(&words),
                is_detached,
                has_started,
                was_interrupted,
            };
            let actual =
                if failure.may_have_left_work() { Some(failure.needs_successful_stop()) } else { None };
            assert_eq!(actual, expected, "{command}: {failure:?}");
        }
    }
}
