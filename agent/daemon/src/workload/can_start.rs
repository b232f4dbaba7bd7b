//! Determines whether this host could start a workload right now. The agent checks this periodically, and CLI
//! commands run the same checks.
//!
//! The checks distinguish what is certainly missing from a *doubt*, which is something that is missing now
//! but might be there when it is needed. A doubt is shown to operators, but never prevents an attempt to
//! start.

mod device;
mod port;
mod program;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use palisade_config::{Cluster, Workload};
use palisade_core::action::WorkloadReport;
use palisade_os::file::{self, Durability, FileAccess};
use palisade_proto::{HostId, WorkloadId};

use super::ExecutorReport;
use super::driver::SharedDriverState;
use super::parts::may_provide_resources;

/// Whether this host could start a workload or one of its parts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum CanStart {
    /// Nothing is known to be missing.
    #[default]
    Yes,
    /// Something is missing or broken, but the start may still succeed, for example because an earlier part
    /// or workload provides it.
    Doubtful(String),
    /// Something that the start needs is missing.
    No(String),
}

impl CanStart {
    /// Combines the results for two parts. The worse result wins, and doubts are concatenated.
    pub(super) fn and(self, next: Self) -> Self {
        match (self, next) {
            (no @ Self::No(_), _) | (_, no @ Self::No(_)) => no,
            (Self::Doubtful(first), Self::Doubtful(second)) => Self::Doubtful(format!("{first}; {second}")),
            (Self::Yes, other) | (other, Self::Yes) => other,
        }
    }

    /// Turns `No` into a doubt, for cases where something that starts earlier may provide what is missing.
    pub(super) fn soften_to_doubt(self) -> Self {
        match self {
            Self::No(reason) => Self::Doubtful(reason),
            Self::Yes | Self::Doubtful(_) => self,
        }
    }

    /// Derives the result for a whole workload from the result for its parts. The result is `Yes` if the
    /// workload is not allowed on this host, because it then needs nothing here. `No` becomes a doubt if the
    /// workload has `start_after`, because the workloads listed there may provide what is missing.
    pub(super) fn for_workload(self, workload: &Workload, me: HostId) -> Self {
        if !workload.hosts.contains(&me) {
            Self::Yes
        } else if workload.start_after.is_empty() {
            self
        } else {
            self.soften_to_doubt()
        }
    }

    fn missing_reason(&self) -> Option<&String> {
        if let Self::No(reason) = self { Some(reason) } else { None }
    }

    fn doubt(&self) -> Option<&String> {
        if let Self::Doubtful(reason) = self { Some(reason) } else { None }
    }
}

/// Runs the cheap checks that apply to all kinds of parts. They yield only doubts, so they never exclude a
/// host. Ports are checked only if the workload `is_stopped` on this host, because a running workload listens
/// on them itself.
pub(super) async fn check_environment(
    workload: &Workload,
    shared: &SharedDriverState,
    is_stopped: bool,
) -> CanStart {
    let ports = if is_stopped { port::check(workload) } else { CanStart::Yes };
    device::check(workload, shared).await.and(program::check(workload, shared).await).and(ports)
}

/// The doubts about one workload, for `palisade status`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StartDoubts {
    /// The doubt that the latest check has found.
    pub(crate) current: Option<String>,
    /// The doubt that existed when the workload was last stopped on this host. If the workload has started
    /// since, this doubt has proved harmless.
    pub(crate) before_start: Option<String>,
    /// Whether the workload runs here although the agent has not started it. Its doubts could then not be
    /// checked before its start.
    pub(crate) was_found_running: bool,
}

/// Whether a workload, or one of those in its `start_after`, is running on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LocalActivity {
    Running,
    Stopped,
    /// The state of at least one of these workloads has not been read yet.
    Unknown,
}

/// The latest result for each workload, which is kept so that only changes are reported.
pub(super) struct CanStartCache {
    run_dir: PathBuf,
    results_by_workload: BTreeMap<WorkloadId, (CanStart, StartDoubts)>,
    /// The workloads whose files another host has just restored from a backup. Maps each name to the reason
    /// why this host must not start the workload, which overrides the result of the checks.
    pub(super) restored_elsewhere: BTreeMap<String, String>,
}

impl CanStartCache {
    pub(super) fn new(run_dir: &Path) -> Self {
        Self {
            run_dir: run_dir.to_owned(),
            results_by_workload: BTreeMap::new(),
            restored_elsewhere: BTreeMap::new(),
        }
    }

    pub(super) fn reload(&mut self, cluster: &Cluster) {
        self.results_by_workload.retain(|id, _| cluster.workload(*id).is_some());
    }

    /// The workloads that this host cannot start. They are checked more often, so that a repair is noticed
    /// soon.
    pub(super) fn unstartable_workloads(&self) -> Vec<WorkloadId> {
        self.results_by_workload
            .iter()
            .filter(|(_, (can_start, _))| can_start.missing_reason().is_some())
            .map(|(id, _)| *id)
            .collect()
    }

    /// The workloads with a doubt. They are checked regularly, so that the doubt is cleared once its cause is
    /// fixed. If it were not cleared, the next successful start would wrongly mark the doubt as harmless.
    pub(super) fn doubtful_workloads(&self) -> Vec<WorkloadId> {
        self.results_by_workload
            .iter()
            .filter(|(_, (can_start, _))| can_start.doubt().is_some())
            .map(|(id, _)| *id)
            .collect()
    }

    /// Whether the checks should run again just before the workload starts. A doubt that exists at the time
    /// of a successful start is marked as harmless, so it has to be up to date. Workloads with `start_after`
    /// are excluded, because their start may succeed only thanks to an earlier workload.
    pub(super) fn needs_pre_start_check(&self, workload: &Workload) -> bool {
        let doubts = self.results_by_workload.get(&workload.id).map(|(_, doubts)| doubts);
        let has_doubt = doubts.is_some_and(|doubts| doubts.before_start.is_some());
        // The ports are checked again here, because the previous check skips them if the workload's state was
        // not known yet.
        workload.start_after.is_empty() && (has_doubt || port::check(workload) != CanStart::Yes)
    }

    /// Notes that the agent is starting the workload. From then on, the file with its doubt exists, even if it
    /// is empty.
    pub(super) fn note_start(&self, workload: &Workload) {
        let path = self.doubt_path(workload);
        if !path.exists() {
            save_doubt(&path, None);
        }
    }

    /// The doubt from before the start is kept in a file, because the agent may restart while the workload
    /// runs.
    fn doubt_path(&self, workload: &Workload) -> PathBuf {
        self.run_dir.join(format!("doubt-{}", workload.name))
    }

    /// Stores the result of a check, and reports what has changed.
    pub(super) fn update(
        &mut self,
        workload: &Workload,
        can_start: CanStart,
        activity: LocalActivity,
    ) -> Vec<ExecutorReport> {
        let id = workload.id;
        let can_start = match self.restored_elsewhere.get(&workload.name) {
            Some(reason) => CanStart::No(reason.clone()),
            None => can_start,
        };
        let path = self.doubt_path(workload);
        let previous = self.results_by_workload.remove(&id);
        let is_first_result = previous.is_none();
        let (old_can_start, old_doubts) = previous.unwrap_or_else(|| (CanStart::Yes, load_doubts(&path)));

        let current = can_start.doubt().cloned();
        let should_save_doubt = if current.is_some() {
            may_start_despite_doubt(workload) && activity != LocalActivity::Running
        } else {
            activity == LocalActivity::Stopped
        };
        let before_start = if should_save_doubt { current.clone() } else { old_doubts.before_start.clone() };
        if before_start != old_doubts.before_start {
            save_doubt(&path, before_start.as_deref());
        }
        let was_found_running = activity != LocalActivity::Stopped && !path.exists();
        let doubts = StartDoubts { current, before_start, was_found_running };

        let mut reports = Vec::new();
        if can_start.missing_reason() != old_can_start.missing_reason() {
            let report = WorkloadReport::PartNotInstalled(can_start.missing_reason().cloned());
            reports.push(ExecutorReport::Workload(id, report));
        }
        if doubts != old_doubts || is_first_result {
            reports.push(ExecutorReport::StartDoubts(id, doubts.clone()));
        }
        self.results_by_workload.insert(id, (can_start, doubts));
        reports
    }
}

/// Loads the doubt that an earlier agent process has saved. An unreadable file is treated as empty. At worst,
/// the cluster forgets that the doubt was harmless, and raises an alarm if another host has the same doubt.
fn load_doubts(path: &Path) -> StartDoubts {
    let before_start = std::fs::read_to_string(path).ok().filter(|text| !text.is_empty());
    StartDoubts { before_start, ..StartDoubts::default() }
}

fn save_doubt(path: &Path, doubt: Option<&str>) {
    let text = doubt.unwrap_or_default();
    if let Err(error) = file::replace(path, text.as_bytes(), FileAccess::Private, Durability::ProcessCrash) {
        tracing::warn!("{}: {error}", path.display());
    }
}

/// Whether a doubt about this workload can be a false alarm. An earlier workload or part may provide what is
/// missing, and a health check may go through a proxy that listens on its port on all hosts.
fn may_start_despite_doubt(workload: &Workload) -> bool {
    !workload.start_after.is_empty()
        || workload.parts.iter().any(|part| may_provide_resources(&part.kind))
        || workload.checks().next().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TempDir, run_async};
    use crate::workload::WorkloadOptions;
    use crate::workload::driver::ProcessTracking;

    /// Parses a workload with these TOML settings.
    pub(super) fn workload(settings: &str) -> Workload {
        let text = format!(
            "[cluster]\nname = \"x\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n[[host]]\nid = 0\nname = \"a\"\n\
             machine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"10.0.0.1:7411\"]\n\
             [[workload]]\nid = 1\nname = \"db\"\nhosts = [\"a\"]\n{settings}\n"
        );
        Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}")).workloads.remove(0)
    }

    #[test]
    fn a_missing_device_or_check_program_is_only_a_doubt() {
        let dir = TempDir::new();
        let shared = SharedDriverState::with_process_tracking(
            WorkloadOptions::new(dir.path().to_owned()),
            ProcessTracking::Sessions,
        );
        let can_start = |settings: &str| run_async(check_environment(&workload(settings), &shared, true));
        let doubt = |reason: &str| CanStart::Doubtful(reason.to_owned());
        let mount = |device: &str| {
            format!(
                "{{ ocf = \"heartbeat:Filesystem\", options = {{ device = \"{device}\", directory = \"/srv\", fstype = \"ext4\" }} }}"
            )
        };
        assert_eq!(can_start(&format!("parts = [{}]", mount("/dev/null"))), CanStart::Yes);
        assert_eq!(
            can_start(&format!("parts = [{}]", mount("/dev/gone"))),
            doubt("the device /dev/gone does not exist")
        );
        let login = "{ systemd = \"login.service\" }";
        assert_eq!(can_start(&format!("parts = [{login}, {}]", mount("/dev/gone"))), CanStart::Yes);

        let with_check_program =
            |program: &str| can_start(&format!("parts = [{login}]\ncheck = {{ exec = [\"{program}\"] }}"));
        assert_eq!(with_check_program("/bin/sh"), CanStart::Yes);
        assert_eq!(
            with_check_program("/bin/gone"),
            doubt("its health check program /bin/gone does not exist")
        );
        assert_eq!(
            with_check_program("/etc/passwd"),
            doubt("its health check program /etc/passwd is not executable")
        );
    }

    fn doubts_of(reports: Vec<ExecutorReport>) -> Option<StartDoubts> {
        reports.into_iter().find_map(|report| {
            if let ExecutorReport::StartDoubts(_, doubts) = report { Some(doubts) } else { None }
        })
    }

    /// The saved doubt is cleared only when a check passes while the workload is stopped.
    #[test]
    fn the_doubt_from_before_a_start_survives_an_agent_restart() {
        let db = &workload("systemd = \"db.service\"");
        let dir = TempDir::new();
        let reason = "no interface".to_owned();
        let mut cache = CanStartCache::new(dir.path());
        let stopped = cache.update(db, CanStart::Doubtful(reason.clone()), LocalActivity::Stopped);
        assert_eq!(stopped.len(), 1, "a doubt must not be reported as a missing part: {stopped:?}");
        assert_eq!(doubts_of(stopped).unwrap().current, Some(reason.clone()));
        let mut cache = CanStartCache::new(dir.path());
        assert_eq!(
            doubts_of(cache.update(db, CanStart::Yes, LocalActivity::Unknown)),
            Some(StartDoubts { before_start: Some(reason), ..StartDoubts::default() })
        );
        assert_eq!(doubts_of(cache.update(db, CanStart::Yes, LocalActivity::Running)), None);
        assert_eq!(
            doubts_of(cache.update(db, CanStart::Yes, LocalActivity::Stopped)),
            Some(StartDoubts::default())
        );
        let running = cache.update(db, CanStart::Doubtful("it went away".to_owned()), LocalActivity::Running);
        assert_eq!(doubts_of(running).unwrap().before_start, None);
    }

    #[test]
    fn a_workload_counts_as_found_running_until_the_agent_starts_it() {
        let db = &workload("systemd = \"db.service\"");
        let dir = TempDir::new();
        let was_found_running = || {
            let reports = CanStartCache::new(dir.path()).update(db, CanStart::Yes, LocalActivity::Running);
            doubts_of(reports).unwrap().was_found_running
        };
        assert!(was_found_running());
        CanStartCache::new(dir.path()).note_start(db);
        assert!(!was_found_running());
    }
}
