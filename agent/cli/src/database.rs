//! What `palisade copy setup` has each host do with its PostgreSQL cluster.

mod facts;
mod files;
mod needs;
mod origin;
mod port;
mod saved;

use std::fs;
use std::path::Path;
use std::process::Command;

use clap::ValueEnum;
use palisade_os::program::{self, Output, TimeLimit};
use palisade_postgres::Cluster;
use palisade_postgres::files::START_FILE;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::command::Failure;
use crate::this_host::answer_of;
pub(crate) use facts::DatabaseFacts;
pub(crate) use files::{configuration, receive};
pub(crate) use needs::{Findings, Needs, size};
pub(crate) use origin::{Origin, examine};
pub(crate) use port::Route;

/// One step on one host. Its input and its answer are JSON.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Step {
    /// Print what this host knows about the cluster.
    Look,
    /// Read what the database needs, and print what this host lacks.
    Check,
    /// Read a route, and wait for its connection.
    Listen,
    /// Read a route, and connect along it.
    Connect,
    /// Save the configuration.
    Save,
    /// Read what the database needs, stop the cluster, and create its folders.
    Prepare,
    /// Put the saved configuration back.
    Back,
    /// Start the cluster without Palisade.
    Start,
    /// Delete the saved configuration.
    Forget,
}

/// Takes a step, and returns its answer.
pub(crate) fn take_step(cluster: &Cluster, step: Step, input: &[u8]) -> Result<String, Failure> {
    let done = match step {
        Step::Look => return json(&DatabaseFacts::of(cluster).map_err(Failure::failed)?),
        Step::Check => return json(&read::<Needs>(input)?.check(cluster)),
        Step::Listen => read::<Route>(input)?.listen(),
        Step::Connect => read::<Route>(input)?.connect(),
        Step::Save => saved::save(cluster),
        Step::Prepare => files::prepare(cluster, &read(input)?),
        Step::Back => saved::put_back(cluster),
        Step::Start => start(cluster),
        Step::Forget => saved::forget(cluster),
    };
    done.map(|()| String::new()).map_err(Failure::failed)
}

pub(crate) fn json(value: &impl Serialize) -> Result<String, Failure> {
    serde_json::to_string(value).map_err(|error| Failure::failed(error.to_string()))
}

pub(crate) fn read<T: DeserializeOwned>(json: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(json).map_err(Failure::unreadable)
}

/// From now on, Debian does not start the cluster at boot.
pub(crate) fn disable_autostart(cluster: &Cluster) -> Result<(), String> {
    let path = cluster.config_folder().join(START_FILE);
    fs::write(&path, "manual\n").map_err(at(&path))?;
    reload_units();
    Ok(())
}

/// systemd's generator reads [`START_FILE`], and makes the link of the unit anew.
fn reload_units() {
    drop(answer_of("systemctl", &["daemon-reload"]));
}

pub(crate) fn stop(cluster: &Cluster) -> Result<(), String> {
    if cluster.running().is_none() {
        return Ok(());
    }
    let stopped = program::output(control(cluster).args(["stop", "--mode", "fast"]), TimeLimit::Unlimited);
    if cluster.running().is_none() {
        return Ok(());
    }
    let why = stopped.map_or_else(|error| error.to_string(), |ended| errors(&ended));
    Err(format!("PostgreSQL {cluster} does not stop: {why}"))
}

fn start(cluster: &Cluster) -> Result<(), String> {
    if cluster.running().is_some() {
        return Ok(());
    }
    let started = run(control(cluster).arg("start"), TimeLimit::Unlimited);
    if cluster.running().is_some() {
        return Ok(());
    }
    let why = cluster.data().ok().and_then(|data| cluster.last_error(&data)).or(started.err());
    Err(format!("PostgreSQL {cluster} does not start: {}", why.unwrap_or_default()))
}

fn control(cluster: &Cluster) -> Command {
    let mut command = Command::new("pg_ctlcluster");
    command.args([&cluster.version.to_string(), &cluster.name]);
    command
}

fn at(path: &Path) -> impl Fn(std::io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}

/// Runs a program, and returns what it has printed.
fn run(command: &mut Command, limit: TimeLimit) -> Result<String, String> {
    let ended = program::output(command, limit)?;
    if ended.status.success() { Ok(ended.stdout) } else { Err(errors(&ended)) }
}

fn errors(ended: &Output) -> String {
    ended.stderr.split_whitespace().collect::<Vec<_>>().join(" ")
}
