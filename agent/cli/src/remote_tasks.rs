//! Typed remote procedure calls between hosts.
//!
//! Each function here builds a [`RemoteTask`]: the arguments and standard input for `palisade remote` on
//! another host, and a parser for its output. [`HostConnections::ask`] runs it.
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

/// A task whose result has the type `A`.
pub(crate) struct RemoteTask<A> {
    argv: Vec<String>,
    /// The task's standard input, or the error from serialising it.
    input: Result<Zeroizing<Vec<u8>>, String>,
    parse: fn(Vec<u8>) -> Result<A, String>,
}

impl<A> RemoteTask<A> {
    fn with_parser(argv: &[&str], parse: fn(Vec<u8>) -> Result<A, String>) -> Self {
        let argv =
            [PROGRAM_NAME, "remote"].iter().chain(argv).map(|argument| (*argument).to_owned()).collect();
        Self { argv, input: Ok(Zeroizing::default()), parse }
    }

    fn with_input(self, input: Zeroizing<Vec<u8>>) -> Self {
        Self { input: Ok(input), ..self }
    }

    /// Runs the task and parses its result. `run` executes a command line with the given standard input, and
    /// returns its output.
    pub(crate) fn run_with(
        &self,
        run: impl FnOnce(&[&str], &[u8]) -> Result<Vec<u8>, String>,
    ) -> Result<A, String> {
        let argv: Vec<&str> = self.argv.iter().map(String::as_str).collect();
        run(&argv, self.input.as_ref()?).and_then(self.parse)
    }
}

impl<A: DeserializeOwned> RemoteTask<A> {
    fn new(argv: &[&str]) -> Self {
        Self::with_parser(argv, |output| {
            // A task without a result prints nothing.
            let json = if output.is_empty() { b"null" } else { output.as_slice() };
            serde_json::from_slice(json)
                .map_err(|error| crate::command::CommandError::invalid_response(error).message)
        })
    }
}

// The subcommand names of the following tasks must not change. The Ansible role, the package's scripts and
// `push_by = "agents"` depend on them.

/// Collects the host's facts, including the state of `units`.
pub(crate) fn read_facts(units: &[&str]) -> RemoteTask<HostFacts> {
    RemoteTask::new(&[&["look", "--"], units].concat())
}

/// Stores `files` under temporary names and checks them. The last file must be the configuration.
pub(crate) fn stage_files(files: &[BundledFile<'_>]) -> RemoteTask<StagingResult> {
    RemoteTask::new(&["stage"]).with_input(file_bundle::pack(files))
}

/// The next step for files that have been staged.
#[derive(Clone, Copy)]
pub(crate) enum StagedFileAction {
    Install,
    RollBack,
    DiscardStaged,
    RemovePrevious,
}

pub(crate) fn act_on_staged(action: StagedFileAction, files: &[BundledFile<'_>]) -> RemoteTask<()> {
    let step = match action {
        StagedFileAction::Install => "take",
        StagedFileAction::RollBack => "back",
        StagedFileAction::DiscardStaged => "clear",
        StagedFileAction::RemovePrevious => "finish",
    };
    let mut task = RemoteTask::new(&[step, "--"]);
    task.argv.extend(files.iter().map(|file| Path::display(file.path).to_string()));
    if matches!(action, StagedFileAction::Install) { task.with_input(file_bundle::pack(files)) } else { task }
}

/// Asks whether a command on the host is installing a configuration.
pub(crate) fn is_pushing() -> RemoteTask<bool> {
    RemoteTask::new(&["pushing"])
}

/// Keeps the replaced configuration as `cluster.toml.previous`. The result says whether there was one.
pub(crate) fn keep_previous_config() -> RemoteTask<bool> {
    RemoteTask::new(&["keep"])
}

/// Reloads the agent. The result lists the reasons why it is not armed (ready to start its workloads), or is
/// `None` if no agent runs.
pub(crate) fn reload(reason: Option<&str>) -> RemoteTask<Option<Vec<String>>> {
    let mut task = RemoteTask::new(&["reload"]);
    task.argv.extend(reason.map(|reason| format!("--reason={reason}")));
    task
}

/// Lists the workloads that are running although no agent manages them.
pub(crate) fn running_workloads() -> RemoteTask<Vec<String>> {
    RemoteTask::new(&["running"])
}

/// Stops and disables the workloads' services, so that only the cluster starts them.
pub(crate) fn release_workloads() -> RemoteTask<()> {
    RemoteTask::new(&["release"])
}

/// Fails unless the remote host can fence `host`, or every other host if that is `None`.
pub(crate) fn check_can_fence(host: Option<&str>) -> RemoteTask<()> {
    RemoteTask::new(&[&["fences"], host.as_slice()].concat())
}

/// Lists the workloads of `configuration` that cannot run on the host, each with the reason.
pub(crate) fn unrunnable_workloads(configuration: &str) -> RemoteTask<Vec<(String, String)>> {
    RemoteTask::new(&["unable"]).with_input(Zeroizing::new(configuration.into()))
}

/// Collects the host's files for a support bundle. This also works with other versions of Palisade.
pub(crate) fn collect_report() -> RemoteTask<Vec<ReportFile>> {
    RemoteTask::with_parser(&["report"], |output| {
        support_report::unpack(&output).ok_or_else(|| "its files did not arrive completely".to_owned())
    })
}

// SAFE-6 (no secret may leak): the following tasks carry secrets. They avoid JSON, because the serialiser
// would leave copies in memory that is not wiped.

/// Creates an account in the host's BMC. The result is its password.
pub(crate) fn create_bmc_account() -> RemoteTask<Zeroizing<Vec<u8>>> {
    RemoteTask::with_parser(&["login"], |password| Ok(Zeroizing::new(password)))
}

pub(crate) fn receive_database(
    cluster: &palisade_postgres::PgCluster,
    files: &[BundledFile<'_>],
) -> RemoteTask<()> {
    RemoteTask::new(&["database-receive", &cluster.to_string()]).with_input(file_bundle::pack(files))
}
