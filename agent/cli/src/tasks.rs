//! The work that a command has another host do, with one function for each task and the type of its answer. [`Hosts::ask`] sends a task,
//! and `palisade remote` carries it out.
//!
//! [`Hosts::ask`]: crate::hosts::Hosts::ask

mod named;

use std::path::Path;

pub(crate) use named::*;
use serde::de::DeserializeOwned;
use zeroize::Zeroizing;

use crate::facts::HostFacts;
use crate::hosts::PALISADE;
use crate::parcel::{self, Packed};
use crate::report::{self, File};
use crate::staged::Staged;

/// A task whose answer is an `A`.
pub(crate) struct Task<A> {
    words: Vec<String>,
    /// The error: it cannot be written as JSON.
    input: Result<Zeroizing<Vec<u8>>, String>,
    read: fn(Vec<u8>) -> Result<A, String>,
}

impl<A> Task<A> {
    fn read_by(words: &[&str], read: fn(Vec<u8>) -> Result<A, String>) -> Self {
        let words = [PALISADE, "remote"].iter().chain(words).map(|word| (*word).to_owned()).collect();
        Self { words, input: Ok(Zeroizing::default()), read }
    }

    fn with(self, input: Zeroizing<Vec<u8>>) -> Self {
        Self { input: Ok(input), ..self }
    }

    /// `run` runs a command with a standard input, and returns its output.
    pub(crate) fn by(
        &self,
        run: impl FnOnce(&[&str], &[u8]) -> Result<Vec<u8>, String>,
    ) -> Result<A, String> {
        let words: Vec<&str> = self.words.iter().map(String::as_str).collect();
        run(&words, self.input.as_ref()?).and_then(self.read)
    }
}

impl<A: DeserializeOwned> Task<A> {
    fn new(words: &[&str]) -> Self {
        Self::read_by(words, |output| {
            // A step without an answer prints nothing.
            let json = if output.is_empty() { b"null" } else { output.as_slice() };
            serde_json::from_slice(json).map_err(|error| crate::command::Failure::unreadable(error).message)
        })
    }
}

// The Ansible role, the package or `push_by = "agents"` use the words of the following tasks, so the words stay.

/// Also asks for the state of these units.
pub(crate) fn look(units: &[&str]) -> Task<HostFacts> {
    Task::new(&[&["look", "--"], units].concat())
}

/// The last file is the configuration.
pub(crate) fn stage(files: &[Packed<'_>]) -> Task<Staged> {
    Task::new(&["stage"]).with(parcel::pack(files))
}

/// What becomes of the files that have been staged.
#[derive(Clone, Copy)]
pub(crate) enum FileStep {
    Take,
    Back,
    Clear,
    Finish,
}

pub(crate) fn on_files(step: FileStep, files: &[Packed<'_>]) -> Task<()> {
    let step = match step {
        FileStep::Take => "take",
        FileStep::Back => "back",
        FileStep::Clear => "clear",
        FileStep::Finish => "finish",
    };
    let mut task = Task::new(&[step, "--"]);
    task.words.extend(files.iter().map(|file| Path::display(file.path).to_string()));
    task
}

/// The answer says whether the host had a previous configuration to keep.
pub(crate) fn keep_previous() -> Task<bool> {
    Task::new(&["keep"])
}

/// The answer says why the agent is not armed. `None`: no agent runs.
pub(crate) fn reload(reason: Option<&str>) -> Task<Option<Vec<String>>> {
    let mut task = Task::new(&["reload"]);
    task.words.extend(reason.map(|reason| format!("--reason={reason}")));
    task
}

/// The answer has the workloads that run without an agent.
pub(crate) fn running() -> Task<Vec<String>> {
    Task::new(&["running"])
}

pub(crate) fn release() -> Task<()> {
    Task::new(&["release"])
}

/// Fails unless the host can fence this host, or all others.
pub(crate) fn fences(host: Option<&str>) -> Task<()> {
    Task::new(&[&["fences"], host.as_slice()].concat())
}

/// The answer has the workloads of this configuration that cannot run on the host, each with the reason.
pub(crate) fn unable(configuration: &str) -> Task<Vec<(String, String)>> {
    Task::new(&["unable"]).with(Zeroizing::new(configuration.into()))
}

/// A host of another release answers this too.
pub(crate) fn report() -> Task<Vec<File>> {
    Task::read_by(&["report"], |sent| {
        report::unpack(&sent).ok_or_else(|| "its files did not arrive completely".to_owned())
    })
}

// SAFE-6: the following tasks carry secrets, of which JSON would leave copies in memory.

/// The answer is the password of a new account in the host's BMC.
pub(crate) fn login() -> Task<Zeroizing<Vec<u8>>> {
    Task::read_by(&["login"], |password| Ok(Zeroizing::new(password)))
}

pub(crate) fn receive_database(cluster: &palisade_postgres::PgCluster, files: &[Packed<'_>]) -> Task<()> {
    Task::new(&["database-receive", &cluster.to_string()]).with(parcel::pack(files))
}
