//! `palisade remote`: what `init`, `push`, `start` and the Ansible role have each host do. People do not type it.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use clap::{Args, Subcommand};
use palisade_agent::health::bmc;
use palisade_agent::{identity, watchdog};
use palisade_core::config::Cluster;
use palisade_os::config_file::accepted;
use palisade_os::staged::StagedFile;
use palisade_os::systemd::unit_property;
use serde::Serialize;
use zeroize::Zeroizing;

use crate::command::{Ended, Failure, failed, print};
use crate::config_change::outdated;
use crate::facts::{BmcFacts, HostFacts};
use crate::files::{CONFIG_PATH, configuration};
use crate::hosts::root_keys;
use crate::parcel::{self, Packed};
use crate::service_release::release;
use crate::socket::reload;
use crate::staged::{self, Staged, arrived, is_missing_unit, stage};
use crate::{fence_paths, hand_back, losses, own_data, tasks, this_host, witness_host};

/// More than a configuration and its secrets ever have.
const PARCEL_MAX: u64 = 16 << 20;

/// The steps that `init`, `push` and `start` run on each host.
#[derive(Debug, Args)]
#[command(hide = true)]
pub(crate) struct Options {
    #[command(subcommand)]
    step: Step,
}

#[derive(Debug, Subcommand)]
enum Step {
    /// Print this host's name, addresses, BMC and configuration.
    Look {
        /// The systemd units whose state is printed.
        units: Vec<String>,
    },
    /// Read the cluster's new configuration and key files from standard input, store them beside the present ones, and check them.
    Stage,
    /// Replace each of these files with its new version.
    Take { paths: Vec<PathBuf> },
    /// Replace each of these files with its previous version.
    Back { paths: Vec<PathBuf> },
    /// Remove the new version of each of these files.
    Clear { paths: Vec<PathBuf> },
    /// Keep the previous configuration as cluster.toml.previous, and print whether there was one.
    Keep,
    /// Remove the previous version of each of these files.
    Finish { paths: Vec<PathBuf> },
    /// Make the agent reload its configuration, if the agent runs, and print why it is not armed.
    Reload {
        #[arg(long)]
        reason: Option<String>,
    },
    /// Give this host's configuration to the hosts that have missed a change while they were off.
    CatchUp,
    /// Make an account in this host's BMC, and print its password.
    Login,
    /// Check that this host can fence all other hosts, or one of them.
    Fences { host: Option<String> },
    /// Read a configuration from standard input, and print which of its workloads cannot run on this host, and why.
    Unable,
    /// Read the configuration of a PostgreSQL cluster from standard input, and give it to the cluster of this host.
    DatabaseReceive { cluster: palisade_postgres::PgCluster },
    /// Print the workloads that already run on this host while its agent is not running.
    Running,
    /// Stop the workloads that already run on this host while its agent is not running, and disable their automatic start.
    Release,
    /// Stop the standbys of databases, and print how to return the services of the workloads to this host. The removal of the package runs this.
    Returned,
    /// Read the arguments of a task from standard input, carry it out, and print its answer.
    Task { name: String },
    /// Print this host's files for `palisade report`.
    Report,
    /// Print this cluster's file for the witness host. It contains the witness key.
    Witness,
    /// Print the configuration that the running agent uses.
    InUse,
}

pub(crate) fn run(options: &Options) -> Ended {
    take_step(&options.step)
}

fn take_step(step: &Step) -> Ended {
    match step {
        Step::Look { units } => print(&json(&look(units)?)?),
        Step::Stage => {
            let parcel = arrived_parcel()?;
            let files = unpacked(&parcel)?;
            let kept = stage(&files, Path::new(CONFIG_PATH))?;
            let text = files.last().map(|config| String::from_utf8_lossy(config.content)).unwrap_or_default();
            let text = text.trim_start_matches('\u{feff}');
            let losses = losses::of(text, arrived);
            let cluster =
                Cluster::parse(text, CONFIG_PATH).map_err(|error| Failure::usage(error.to_string()))?;
            print(&json(&Staged { kept, losses, running: running(&cluster)? })?);
        }
        Step::Take { paths } => with_each(paths, StagedFile::commit)?,
        Step::Back { paths } => with_each(paths, StagedFile::roll_back)?,
        Step::Clear { paths } => paths.iter().for_each(|path| StagedFile::new(path).discard_new()),
        Step::Keep => {
            print(&json(
                &StagedFile::new(Path::new(CONFIG_PATH))
                    .keep_previous()
                    .map_err(|error| failed(CONFIG_PATH, &error))?,
            )?);
        }
        Step::Finish { paths } => {
            paths.iter().for_each(|path| StagedFile::new(path).discard_previous());
            if paths.iter().any(|path| path == Path::new(CONFIG_PATH)) {
                follow_configuration()?;
            }
        }
        Step::Reload { reason } => {
            if !palisade_client::is_agent_absent(Path::new(palisade_client::AGENT_SOCKET)) {
                reload(Path::new(palisade_client::AGENT_SOCKET), reason.as_deref())?;
            }
            print(&json(&losses::not_armed(&configuration(Path::new(CONFIG_PATH))?))?);
        }
        Step::CatchUp => print(&format!("{}\n", outdated::catch_up()?)),
        Step::Login => print(&bmc::make_account()?),
        Step::Unable => {
            let text = std::io::read_to_string(std::io::stdin())
                .map_err(|error| failed("standard input", &error))?;
            let cluster =
                Cluster::parse(&text, CONFIG_PATH).map_err(|error| Failure::usage(error.to_string()))?;
            print(&json(&staged::unable(&cluster)?)?);
        }
        Step::Fences { host } => {
            let cluster = configuration(Path::new(CONFIG_PATH))?;
            let host = host.as_deref().and_then(|host| cluster.host_named(host)).map(|host| host.id);
            let devices =
                cluster.devices.iter().filter(|device| host.is_none_or(|host| device.target_host == host));
            let gaps = fence_paths::gaps_of(&cluster, &devices.cloned().collect::<Vec<_>>())?;
            if !gaps.is_empty() {
                return Err(Failure::failed(gaps.join("\npalisade: ")));
            }
        }
        Step::DatabaseReceive { cluster } => {
            let parcel = arrived_parcel()?;
            let files: Vec<_> =
                unpacked(&parcel)?.iter().map(|file| (file.path, file.mode, file.content)).collect();
            palisade_copies::setup::install_configuration(cluster, &files)?;
        }
        Step::Running => print(&json(&running(&configuration(Path::new(CONFIG_PATH))?)?)?),
        Step::Returned => {
            let cluster = configuration(Path::new(CONFIG_PATH))?;
            let me = identity::find_local_host(&cluster);
            print(&me.map(|me| hand_back::text(&this_host::parts_here(&cluster), me)).unwrap_or_default());
            if palisade_client::is_agent_absent(Path::new(palisade_client::AGENT_SOCKET)) {
                palisade_copies::stop_keepers()?;
            }
        }
        Step::Task { name } => print(&tasks::carry_out(name, &arrived_parcel()?)?),
        Step::Report => {
            let files = crate::report::collect();
            std::io::stdout()
                .write_all(&crate::report::pack(&files))
                .map_err(|error| failed("standard output", &error))?;
        }
        Step::Witness => {
            print(
                &witness_host::board_text(&configuration(Path::new(CONFIG_PATH))?)
                    .map_err(|error| Failure::failed(error.to_string()))?,
            );
        }
        Step::InUse => print(&palisade_agent::run::active_config().map(String::from).unwrap_or_default()),
        Step::Release => {
            if palisade_client::is_agent_absent(Path::new(palisade_client::AGENT_SOCKET)) {
                release(&this_host::parts_here(&configuration(Path::new(CONFIG_PATH))?))?;
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Updates the files that this host derives from its configuration, once all hosts have the new one.
fn follow_configuration() -> Result<(), Failure> {
    let written = crate::files::written()?;
    // A running agent renews the copy itself. After a failure the host has no copy, until its agent starts and saves one.
    if palisade_client::is_agent_absent(Path::new(palisade_client::AGENT_SOCKET)) {
        drop(accepted::save(written.text()));
    }
    Ok(root_keys::local::follow(&written)?)
}

fn with_each(paths: &[PathBuf], step: fn(&StagedFile) -> std::io::Result<()>) -> Result<(), Failure> {
    paths
        .iter()
        .try_for_each(|path| step(&StagedFile::new(path)).map_err(|error| failed(path.display(), &error)))
}

/// The files that another host sends.
fn arrived_parcel() -> Result<Zeroizing<Vec<u8>>, Failure> {
    let mut parcel = Zeroizing::new(Vec::with_capacity(1 << 20));
    let read = std::io::stdin().take(PARCEL_MAX).read_to_end(&mut parcel);
    read.map_err(|error| failed("standard input", &error))?;
    Ok(parcel)
}

fn unpacked(parcel: &[u8]) -> Result<Vec<Packed<'_>>, Failure> {
    let files = parcel::unpack(parcel).filter(|files| !files.is_empty());
    files.ok_or_else(|| {
        Failure::failed("the files from the other host did not arrive completely. Run the command again")
    })
}

fn json<T: Serialize>(value: &T) -> Result<String, Failure> {
    serde_json::to_string(value).map_err(|error| Failure::failed(error.to_string()))
}

fn look(units: &[String]) -> Result<HostFacts, Failure> {
    if bmc::read_lan_config().is_none() {
        // The agent's unit loads them as well. A machine without a BMC has no use for them.
        drop(
            Command::new("modprobe")
                .args(["-q", "-a", "ipmi_si", "ipmi_devintf"])
                .stderr(Stdio::null())
                .status(),
        );
    }
    let lan = bmc::read_lan_config().map(|lan| BmcFacts {
        address: lan.address,
        guid: bmc::read_guid().map(|guid| guid.0),
        suites: lan.cipher_suites,
    });
    let mut facts = HostFacts {
        name: this_host::host_name()?,
        machine: identity::machine_uuid().map_err(|error| Failure::failed(error.to_string()))?,
        addresses: this_host::addresses()?,
        bmc: lan,
        watchdog: watchdog::find_usable(false),
        configuration: written(Path::new(CONFIG_PATH)),
        keys: configuration(Path::new(CONFIG_PATH))
            .map(|cluster| crate::parcel::key_files(&cluster))
            .unwrap_or_default(),
        agent: !palisade_client::is_agent_absent(Path::new(palisade_client::AGENT_SOCKET)),
        unit: palisade_client::has_agent_unit(),
        ..HostFacts::default()
    };
    for unit in units {
        let state = unit_property(unit, "ActiveState")?;
        facts.running.extend((state.as_deref() == Some("active")).then(|| unit.clone()));
        facts.missing.extend(is_missing_unit(unit)?.then(|| unit.clone()));
        facts.own_data.extend(own_data::folder(unit)?.map(|folder| (unit.clone(), folder)));
    }
    Ok(facts)
}

/// The text of a configuration, also if the text is not valid: `None` means that there is no file.
fn written(path: &Path) -> Option<String> {
    let bytes = std::fs::read(path).ok()?;
    Some(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').to_owned())
}

/// The names of the workloads that run here, unless an agent runs them.
fn running(cluster: &Cluster) -> Result<Vec<String>, Failure> {
    if !palisade_client::is_agent_absent(Path::new(palisade_client::AGENT_SOCKET)) {
        return Ok(Vec::new());
    }
    let cluster = this_host::parts_here(cluster);
    let running = this_host::running(&cluster)?;
    Ok(running.iter().map(|(workload, _)| workload.name.clone()).collect())
}

#[cfg(test)]
mod tests {
    use palisade_agent::testing::TempDir;

    use super::*;

    #[test]
    fn a_configuration_is_seen_however_an_editor_has_saved_it() {
        let dir = TempDir::new();
        let path = dir.path().join("cluster.toml");
        assert_eq!(written(&path), None);
        std::fs::write(&path, b"\xef\xbb\xbf[cluster]\n").unwrap();
        assert_eq!(written(&path), palisade_os::config_file::read_text(&path).ok());
        std::fs::write(&path, b"# B\xfcro\n").unwrap();
        assert_eq!(written(&path).as_deref(), Some("# B\u{fffd}ro\n"));
    }
}
