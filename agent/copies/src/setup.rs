//! What `palisade copy setup` has each host do with its PostgreSQL cluster.

mod facts;
mod files;
mod needs;
mod origin;
mod port;
mod saved;

use std::fs;
use std::process::Command;

pub use facts::DatabaseFacts;
pub use files::{configuration, prepare, receive};
pub use needs::{Findings, Folder, Needs};
pub use origin::{Origin, examine};
use palisade_os::file::at;
use palisade_os::program::{self, Output, TimeLimit};
use palisade_postgres::Cluster;
use palisade_postgres::files::START_FILE;
pub use port::Route;
pub use saved::{put_back, save};

/// From now on, Debian does not start the cluster at boot.
pub fn disable_autostart(cluster: &Cluster) -> Result<(), String> {
    let path = cluster.config_folder().join(START_FILE);
    fs::write(&path, "manual\n").map_err(at(&path))?;
    reload_units();
    Ok(())
}

/// systemd's generator reads [`START_FILE`], and makes the link of the unit anew.
fn reload_units() {
    drop(answer_of("systemctl", &["daemon-reload"]));
}

/// Stops the cluster without Palisade.
pub fn stop(cluster: &Cluster) -> Result<(), String> {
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

/// Starts the cluster without Palisade.
pub fn start(cluster: &Cluster) -> Result<(), String> {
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

/// The answer of a program to a question, in English.
fn answer_of(program: &str, arguments: &[&str]) -> Result<String, String> {
    let answer = run(Command::new(program).args(arguments).env("LC_ALL", "C"), TimeLimit::QUESTION);
    answer.map(|text| text.trim().to_owned()).map_err(|why| format!("{program}: {why}"))
}

/// Runs a program, and returns what it has printed.
fn run(command: &mut Command, limit: TimeLimit) -> Result<String, String> {
    let ended = program::output(command, limit)?;
    if ended.status.success() { Ok(ended.stdout) } else { Err(errors(&ended)) }
}

fn errors(ended: &Output) -> String {
    ended.stderr.split_whitespace().collect::<Vec<_>>().join(" ")
}
