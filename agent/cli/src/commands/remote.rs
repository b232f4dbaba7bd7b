//! `palisade remote`: what `init`, `push`, `start` and the Ansible role have each host do. People do not type it.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use clap::{Args, Subcommand};
use palisade_agent::health::bmc;
use palisade_agent::{identity, watchdog};
use palisade_config::Cluster;
use palisade_os::config_file::accepted;
use palisade_os::staged::StagedFile;
use palisade_os::systemd::unit_property;
use serde::Serialize;
use zeroize::Zeroizing;

use crate::agent_socket::reload;
use crate::command::{CommandError, CommandResult, io_error, print};
use crate::config_change::outdated_hosts;
use crate::config_files::{CONFIG_PATH, load_config};
use crate::file_bundle::{self, BundledFile};
use crate::host_facts::{BmcFacts, HostFacts};
use crate::hosts::root_keys;
use crate::service_release::stop_and_disable_all;
use crate::staged_files::{self, StagingResult, is_missing_unit, stage, staged_path};
use crate::{
    fence_path_checks, hand_back, local_data, protection_losses, remote_tasks, this_host, witness_host,
};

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

pub(crate) fn run(options: &Options) -> CommandResult {
    take_step(&options.step)
}

fn take_step(step: &Step) -> CommandResult {
    match step {
        Step::Look { units } => print(&json(&look(units)?)?),
        Step::Stage => {
            let parcel = arrived_parcel()?;
            let files = unpacked(&parcel)?;
            let kept = stage(&files, Path::new(CONFIG_PATH))?;
            let text = files.last().map(|config| String::from_utf8_lossy(config.content)).unwrap_or_default();
            let text = text.trim_start_matches('\u{feff}');
            let losses = protection_losses::for_config_text(text, staged_path);
            let cluster =
                Cluster::parse(text, CONFIG_PATH).map_err(|error| CommandError::usage(error.to_string()))?;
            print(&json(&StagingResult {
                kept_files: kept,
                protection_losses: losses,
                running_without_agent: running(&cluster)?,
            })?);
        }
        Step::Take { paths } => with_each(paths, StagedFile::commit)?,
        Step::Back { paths } => with_each(paths, StagedFile::roll_back)?,
        Step::Clear { paths } => paths.iter().for_each(|path| StagedFile::new(path).discard_new()),
        Step::Keep => {
            print(&json(
                &StagedFile::new(Path::new(CONFIG_PATH))
                    .keep_previous()
                    .map_err(|error| io_error(CONFIG_PATH, &error))?,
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
            print(&json(&protection_losses::not_armed_reasons(&load_config(Path::new(CONFIG_PATH))?))?);
        }
        Step::CatchUp => print(&format!("{}\n", outdated_hosts::update_outdated_hosts()?)),
        Step::Login => print(&bmc::make_account()?),
        Step::Unable => {
            let text = std::io::read_to_string(std::io::stdin())
                .map_err(|error| io_error("standard input", &error))?;
            let cluster =
                Cluster::parse(&text, CONFIG_PATH).map_err(|error| CommandError::usage(error.to_string()))?;
            print(&json(&staged_files::unrunnable_workloads(&cluster)?)?);
        }
        Step::Fences { host } => {
            let cluster = load_config(Path::new(CONFIG_PATH))?;
            let host = host.as_deref().and_then(|host| cluster.host_named(host)).map(|host| host.id);
            let devices =
                cluster.devices.iter().filter(|device| host.is_none_or(|host| device.target_host == host));
            let gaps = fence_path_checks::find_fencing_gaps(&cluster, &devices.cloned().collect::<Vec<_>>())?;
            if !gaps.is_empty() {
                return Err(CommandError::failed(gaps.join("\npalisade: ")));
            }
        }
        Step::DatabaseReceive { cluster } => {
            let parcel = arrived_parcel()?;
            let files: Vec<_> =
                unpacked(&parcel)?.iter().map(|file| (file.path, file.mode, file.content)).collect();
            palisade_replication::setup::install_configuration(cluster, &files)?;
        }
        Step::Running => print(&json(&running(&load_config(Path::new(CONFIG_PATH))?)?)?),
        Step::Returned => {
            let cluster = load_config(Path::new(CONFIG_PATH))?;
            let me = identity::find_local_host(&cluster);
            print(
                &me.map(|me| hand_back::instructions(&this_host::without_other_site_parts(&cluster), me))
                    .unwrap_or_default(),
            );
            if palisade_client::is_agent_absent(Path::new(palisade_client::AGENT_SOCKET)) {
                palisade_replication::stop_keepers()?;
            }
        }
        Step::Task { name } => print(&remote_tasks::carry_out(name, &arrived_parcel()?)?),
        Step::Report => {
            let files = crate::support_report::collect();
            std::io::stdout()
                .write_all(&crate::support_report::pack(&files))
                .map_err(|error| io_error("standard output", &error))?;
        }
        Step::Witness => {
            print(
                &witness_host::witness_config_text(&load_config(Path::new(CONFIG_PATH))?)
                    .map_err(|error| CommandError::failed(error.to_string()))?,
            );
        }
        Step::InUse => print(&palisade_agent::run::active_config().map(String::from).unwrap_or_default()),
        Step::Release => {
            if palisade_client::is_agent_absent(Path::new(palisade_client::AGENT_SOCKET)) {
                stop_and_disable_all(&this_host::without_other_site_parts(&load_config(Path::new(
                    CONFIG_PATH,
                ))?))?;
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Updates the files that this host derives from its configuration, once all hosts have the new one.
fn follow_configuration() -> Result<(), CommandError> {
    let written = crate::config_files::load_config_with_text()?;
    // A running agent renews the copy itself. After a failure the host has no copy, until its agent starts and saves one.
    if palisade_client::is_agent_absent(Path::new(palisade_client::AGENT_SOCKET)) {
        drop(accepted::save(written.text()));
    }
    Ok(root_keys::local_files::revoke_unconfigured(&written)?)
}

fn with_each(paths: &[PathBuf], step: fn(&StagedFile) -> std::io::Result<()>) -> Result<(), CommandError> {
    paths
        .iter()
        .try_for_each(|path| step(&StagedFile::new(path)).map_err(|error| io_error(path.display(), &error)))
}

/// The files that another host sends.
fn arrived_parcel() -> Result<Zeroizing<Vec<u8>>, CommandError> {
    let mut parcel = Zeroizing::new(Vec::with_capacity(1 << 20));
    let read = std::io::stdin().take(PARCEL_MAX).read_to_end(&mut parcel);
    read.map_err(|error| io_error("standard input", &error))?;
    Ok(parcel)
}

fn unpacked(parcel: &[u8]) -> Result<Vec<BundledFile<'_>>, CommandError> {
    let files = file_bundle::unpack(parcel).filter(|files| !files.is_empty());
    files.ok_or_else(|| {
        CommandError::failed("the files from the other host did not arrive completely. Run the command again")
    })
}

fn json<T: Serialize>(value: &T) -> Result<String, CommandError> {
    serde_json::to_string(value).map_err(|error| CommandError::failed(error.to_string()))
}

fn look(units: &[String]) -> Result<HostFacts, CommandError> {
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
        mac: palisade_agent::fences::read_local_bmc_mac().map(|mac| mac.0),
        cipher_suites: lan.cipher_suites,
    });
    let mut facts = HostFacts {
        name: this_host::host_name()?,
        machine_uuid: identity::machine_uuid().map_err(|error| CommandError::failed(error.to_string()))?,
        addresses: this_host::addresses_with_networks()?,
        bmc: lan,
        watchdog: watchdog::find_usable(false),
        configuration: written(Path::new(CONFIG_PATH)),
        key_file_digests: load_config(Path::new(CONFIG_PATH))
            .map(|cluster| crate::file_bundle::key_file_digests(&cluster))
            .unwrap_or_default(),
        is_agent_running: !palisade_client::is_agent_absent(Path::new(palisade_client::AGENT_SOCKET)),
        has_agent_unit: palisade_client::has_agent_unit(),
        ..HostFacts::default()
    };
    for unit in units {
        let state = unit_property(unit, "ActiveState")?;
        facts.running_units.extend((state.as_deref() == Some("active")).then(|| unit.clone()));
        facts.missing_units.extend(is_missing_unit(unit)?.then(|| unit.clone()));
        facts
            .units_with_local_data
            .extend(local_data::unit_data_folder(unit)?.map(|folder| (unit.clone(), folder)));
    }
    Ok(facts)
}

/// The text of a configuration, also if the text is not valid: `None` means that there is no file.
fn written(path: &Path) -> Option<String> {
    let bytes = std::fs::read(path).ok()?;
    Some(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').to_owned())
}

/// The names of the workloads that run here, unless an agent runs them.
fn running(cluster: &Cluster) -> Result<Vec<String>, CommandError> {
    if !palisade_client::is_agent_absent(Path::new(palisade_client::AGENT_SOCKET)) {
        return Ok(Vec::new());
    }
    let cluster = this_host::without_other_site_parts(cluster);
    let running = this_host::running_parts(&cluster)?;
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
