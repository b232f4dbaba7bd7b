//! Whether this host could start a workload now. The agent reads that regularly, and commands ask the same question.
//!
//! Decides: what this host certainly lacks, and what is only in doubt. Never: keeps a start from being tried because of a doubt.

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

/// The answer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum CanStart {
    /// Nothing is known to be missing.
    #[default]
    Yes,
    /// This is missing, or does not work, and the start may still succeed: an earlier part or workload may provide it.
    Doubtful(String),
    /// This is missing.
    No(String),
}

impl CanStart {
    /// The answer for two parts together.
    pub(super) fn and(self, next: Self) -> Self {
        match (self, next) {
            (no @ Self::No(_), _) | (_, no @ Self::No(_)) => no,
            (Self::Doubtful(first), Self::Doubtful(second)) => Self::Doubtful(format!("{first}; {second}")),
            (Self::Yes, other) | (other, Self::Yes) => other,
        }
    }

    /// The answer if something that runs before may provide what is missing.
    pub(super) fn soften_to_doubt(self) -> Self {
        match self {
            Self::No(why) => Self::Doubtful(why),
            Self::Yes | Self::Doubtful(_) => self,
        }
    }

    /// The answer for a workload, by that for its parts.
    pub(super) fn for_workload(self, workload: &Workload, me: HostId) -> Self {
        match () {
            () if !workload.hosts.contains(&me) => Self::Yes,
            () if workload.start_after.is_empty() => self,
            () => self.soften_to_doubt(),
        }
    }

    fn lack(&self) -> Option<&String> {
        if let Self::No(why) = self { Some(why) } else { None }
    }

    fn doubt(&self) -> Option<&String> {
        if let Self::Doubtful(why) = self { Some(why) } else { None }
    }
}

/// The cheap checks that are the same for all kinds of parts. They yield only doubts, so they never exclude a host. `is_stopped`: whether
/// the workload is known to be stopped on this host, so that a program on its port must be another one.
pub(super) async fn check_environment(
    workload: &Workload,
    host: &SharedDriverState,
    is_stopped: bool,
) -> CanStart {
    let ports = if is_stopped { port::check(workload) } else { CanStart::Yes };
    device::check(workload, host).await.and(program::check(workload, host).await).and(ports)
}

/// The doubts about one workload, for the status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StartDoubts {
    /// By the last reading.
    pub(crate) current: Option<String>,
    /// When the workload was last stopped on this host.
    pub(crate) before_start: Option<String>,
}

/// The last answer for each workload.
pub(super) struct CanStartCache {
    run_dir: PathBuf,
    each: BTreeMap<WorkloadId, (CanStart, StartDoubts)>,
    /// These replace the readings, by the names of the workloads.
    pub(super) restored_elsewhere: BTreeMap<String, String>,
}

impl CanStartCache {
    pub(super) fn new(run_dir: &Path) -> Self {
        Self { run_dir: run_dir.to_owned(), each: BTreeMap::new(), restored_elsewhere: BTreeMap::new() }
    }

    pub(super) fn reload(&mut self, cluster: &Cluster) {
        self.each.retain(|id, _| cluster.workload(*id).is_some());
    }

    /// The workloads that this host cannot start. They are read more often, so that a repair counts soon.
    pub(super) fn unstartable_workloads(&self) -> Vec<WorkloadId> {
        self.each.iter().filter(|(_, (answer, _))| answer.lack().is_some()).map(|(id, _)| *id).collect()
    }

    /// The workloads that this host may be unable to start. A doubt that has ended must not count as disproved by the next start.
    pub(super) fn doubted_workloads(&self) -> Vec<WorkloadId> {
        self.each.iter().filter(|(_, (answer, _))| answer.doubt().is_some()).map(|(id, _)| *id).collect()
    }

    /// Whether a start would disprove a doubt. An earlier workload may have provided what is in doubt, so no later reading says anything.
    pub(super) fn would_start_disprove_doubt(&self, workload: &Workload) -> bool {
        let doubts = self.each.get(&workload.id).map(|(_, doubts)| doubts);
        let has_doubt = doubts.is_some_and(|doubts| doubts.before_start.is_some());
        // The first start may follow a reading that could not check the ports, because the workload's state was not known yet.
        workload.start_after.is_empty() && (has_doubt || port::check(workload) != CanStart::Yes)
    }

    /// Takes a reading, and reports what has changed. `runs`: whether the workload or one of its `start_after` runs on this host, if that is
    /// known.
    pub(super) fn update(
        &mut self,
        workload: &Workload,
        answer: CanStart,
        runs: Option<bool>,
    ) -> Vec<ExecutorReport> {
        let answer = self.restored_elsewhere.get(&workload.name).cloned().map_or(answer, CanStart::No);
        // The agent may restart while the workload runs.
        let (id, path) = (workload.id, self.run_dir.join(format!("doubt-{}", workload.name)));
        let known = self.each.remove(&id);
        let is_new = known.is_none();
        // A file that cannot be read only brings an alarm about the doubts of other hosts.
        let stored = || StartDoubts {
            current: None,
            before_start: std::fs::read_to_string(&path).ok().filter(|text| !text.is_empty()),
        };
        let (before, told) = known.unwrap_or_else(|| (CanStart::Yes, stored()));
        let now = answer.doubt().cloned();
        // A check may go through a proxy that listens on all hosts, so a doubt about its port can be wrong for any kind of part.
        let may_be_wrong = !workload.start_after.is_empty()
            || workload.parts.iter().any(|part| may_provide_resources(&part.kind))
            || workload.checks().next().is_some();
        let replaces = if now.is_some() { may_be_wrong && runs != Some(true) } else { runs == Some(false) };
        let doubts = StartDoubts {
            before_start: if replaces { now.clone() } else { told.before_start.clone() },
            current: now,
        };
        if doubts.before_start != told.before_start {
            let text = doubts.before_start.as_deref().unwrap_or_default();
            file::replace(&path, text.as_bytes(), FileAccess::Private, Durability::ProcessCrash)
                .unwrap_or_else(|error| tracing::warn!("{}: {error}", path.display()));
        }
        let mut reports = Vec::new();
        if answer.lack() != before.lack() {
            reports
                .push(ExecutorReport::Workload(id, WorkloadReport::PartNotInstalled(answer.lack().cloned())));
        }
        if doubts != told || is_new {
            reports.push(ExecutorReport::StartDoubts(id, doubts.clone()));
        }
        self.each.insert(id, (answer, doubts));
        reports
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TempDir, run_async};
    use crate::workload::WorkloadOptions;
    use crate::workload::driver::ProcessTracking;

    /// A workload with these settings.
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
        let host = SharedDriverState::with_process_tracking(
            WorkloadOptions::new(dir.path().to_owned()),
            ProcessTracking::Sessions,
        );
        let answer = |settings: &str| run_async(check_environment(&workload(settings), &host, true));
        let doubt = |why: &str| CanStart::Doubtful(why.to_owned());
        let mount = |device: &str| {
            format!(
                "{{ ocf = \"heartbeat:Filesystem\", options = {{ device = \"{device}\", directory = \"/srv\", fstype = \"ext4\" }} }}"
            )
        };
        assert_eq!(answer(&format!("parts = [{}]", mount("/dev/null"))), CanStart::Yes);
        assert_eq!(
            answer(&format!("parts = [{}]", mount("/dev/gone"))),
            doubt("the device /dev/gone does not exist")
        );
        let login = "{ systemd = \"login.service\" }";
        assert_eq!(answer(&format!("parts = [{login}, {}]", mount("/dev/gone"))), CanStart::Yes);

        let checked =
            |program: &str| answer(&format!("parts = [{login}]\ncheck = {{ exec = [\"{program}\"] }}"));
        assert_eq!(checked("/bin/sh"), CanStart::Yes);
        assert_eq!(checked("/bin/gone"), doubt("the program /bin/gone of its check does not exist"));
        assert_eq!(checked("/etc/passwd"), doubt("the program /etc/passwd of its check is not executable"));
    }

    fn doubts_of(reports: Vec<ExecutorReport>) -> Option<StartDoubts> {
        reports.into_iter().find_map(|report| {
            if let ExecutorReport::StartDoubts(_, doubts) = report { Some(doubts) } else { None }
        })
    }

    #[test]
    fn the_doubt_from_before_a_start_outlasts_the_agent_and_ends_when_a_stopped_workload_lacks_nothing() {
        let db = &workload("systemd = \"db.service\"");
        let (dir, why) = (TempDir::new(), "no interface".to_owned());
        let mut answers = CanStartCache::new(dir.path());
        let stopped = answers.update(db, CanStart::Doubtful(why.clone()), Some(false));
        assert_eq!(stopped.len(), 1, "a doubt must not be reported as a missing part: {stopped:?}");
        assert_eq!(doubts_of(stopped).unwrap().current, Some(why.clone()));
        let mut answers = CanStartCache::new(dir.path());
        assert_eq!(
            doubts_of(answers.update(db, CanStart::Yes, None)),
            Some(StartDoubts { current: None, before_start: Some(why) })
        );
        assert_eq!(doubts_of(answers.update(db, CanStart::Yes, Some(true))), None);
        assert_eq!(doubts_of(answers.update(db, CanStart::Yes, Some(false))), Some(StartDoubts::default()));
        let runs = answers.update(db, CanStart::Doubtful("it went away".to_owned()), Some(true));
        assert_eq!(doubts_of(runs).unwrap().before_start, None);
    }
}
