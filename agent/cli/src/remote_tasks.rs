//! The work that a command has another host do, with one function for each task and the type of its answer. [`HostConnections::ask`] sends a task,
//! and `palisade remote` carries it out.
//!
//! [`HostConnections::ask`]: crate::hosts::HostConnections::ask

mod named;

use std::path::Path;

pub(crate) use named::*;
use serde::de::DeserializeOwned;
use zeroize::Zeroizing;

use crate::file_bundle::{self, BundledFile};
use crate::host_facts::HostFacts;
use crate::hosts::PROGRAM_NAME;
use crate::staged_files::StagingResult;
use crate::support_report::{self, ReportFile};

/// A task whose answer is an `A`.
pub(crate) struct RemoteTask<A> {
    words: Vec<String>,
    /// The error: it cannot be written as JSON.
    input: Result<Zeroizing<Vec<u8>>, String>,
    read: fn(Vec<u8>) -> Result<A, String>,
}

impl<A> RemoteTask<A> {
    fn read_by(words: &[&str], read: fn(Vec<u8>) -> Result<A, String>) -> Self {
        let words = [PROGRAM_NAME, "remote"].iter().chain(words).map(|word| (*word).to_owned()).collect();
        Self { words, input: Ok(Zeroizing::default()), read }
    }

    fn with(self, input: Zeroizing<Vec<u8>>) -> Self {
        Self { input: Ok(input), ..self }
    }

    /// `run` runs a command with a standard input, and returns its output.
    pub(crate) fn run_with(
        &self,
        run: impl FnOnce(&[&str], &[u8]) -> Result<Vec<u8>, String>,
    ) -> Result<A, String> {
        let words: Vec<&str> = self.words.iter().map(String::as_str).collect();
        run(&words, self.input.as_ref()?).and_then(self.read)
    }
}

impl<A: DeserializeOwned> RemoteTask<A> {
    fn new(words: &[&str]) -> Self {
        Self::read_by(words, |output| {
            // A step without an answer prints nothing.
            let json = if output.is_empty() { b"null" } else { output.as_slice() };
            serde_json::from_slice(json)
                .map_err(|error| crate::command::CommandError::invalid_response(error).message)
        })
    }
}

// The Ansible role, the package or `push_by = "agents"` use the words of the following tasks, so the words stay.

/// Also asks for the state of these units.
pub(crate) fn read_facts(units: &[&str]) -> RemoteTask<HostFacts> {
    RemoteTask::new(&[&["look", "--"], units].concat())
}

/// The last file is the configuration.
pub(crate) fn stage_files(files: &[BundledFile<'_>]) -> RemoteTask<StagingResult> {
    RemoteTask::new(&["stage"]).with(file_bundle::pack(files))
}

/// What becomes of the files that have been staged.
#[derive(Clone, Copy)]
pub(crate) enum StagedFileAction {
    Install,
    RollBack,
    DiscardStaged,
    RemovePrevious,
}

pub(crate) fn act_on_staged(step: StagedFileAction, files: &[BundledFile<'_>]) -> RemoteTask<()> {
    let step = match step {
        StagedFileAction::Install => "take",
        StagedFileAction::RollBack => "back",
        StagedFileAction::DiscardStaged => "clear",
        StagedFileAction::RemovePrevious => "finish",
    };
    let mut task = RemoteTask::new(&[step, "--"]);
    task.words.extend(files.iter().map(|file| Path::display(file.path).to_string()));
    task
}

/// The answer says whether the host had a previous configuration to keep.
pub(crate) fn keep_previous_config() -> RemoteTask<bool> {
    RemoteTask::new(&["keep"])
}

/// The answer says why the agent is not armed. `None`: no agent runs.
pub(crate) fn reload(reason: Option<&str>) -> RemoteTask<Option<Vec<String>>> {
    let mut task = RemoteTask::new(&["reload"]);
    task.words.extend(reason.map(|reason| format!("--reason={reason}")));
    task
}

/// The answer has the workloads that run without an agent.
pub(crate) fn running_workloads() -> RemoteTask<Vec<String>> {
    RemoteTask::new(&["running"])
}

pub(crate) fn release_workloads() -> RemoteTask<()> {
    RemoteTask::new(&["release"])
}

/// Fails unless the host can fence this host, or all others.
pub(crate) fn check_can_fence(host: Option<&str>) -> RemoteTask<()> {
    RemoteTask::new(&[&["fences"], host.as_slice()].concat())
}

/// The answer has the workloads of this configuration that cannot run on the host, each with the reason.
pub(crate) fn unrunnable_workloads(configuration: &str) -> RemoteTask<Vec<(String, String)>> {
    RemoteTask::new(&["unable"]).with(Zeroizing::new(configuration.into()))
}

/// A host of another release answers this too.
pub(crate) fn collect_report() -> RemoteTask<Vec<ReportFile>> {
    RemoteTask::read_by(&["report"], |sent| {
        support_report::unpack(&sent).ok_or_else(|| "its files did not arrive completely".to_owned())
    })
}

// SAFE-6: the following tasks carry secrets, of which JSON would leave copies in memory.

/// The answer is the password of a new account in the host's BMC.
pub(crate) fn create_bmc_account() -> RemoteTask<Zeroizing<Vec<u8>>> {
    RemoteTask::read_by(&["login"], |password| Ok(Zeroizing::new(password)))
}

pub(crate) fn receive_database(
    cluster: &palisade_postgres::PgCluster,
    files: &[BundledFile<'_>],
) -> RemoteTask<()> {
    RemoteTask::new(&["database-receive", &cluster.to_string()]).with(file_bundle::pack(files))
}
