//! `palisade remote`: the steps that `init`, `push`, `start` and the Ansible role run on each host.
//!
//! This hidden command is called by programs, usually over ssh. A step reads its input from standard input,
//! and most steps print JSON. The caller may run another release, so the names of the steps must not change.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use clap::{Args, Subcommand};
use palisade_agent::health::bmc;
use palisade_agent::{identity, watchdog};
use palisade_client::AGENT_SOCKET;
use palisade_config::Cluster;
use palisade_os::config_file::accepted;
use palisade_os::staged::StagedFile;
use palisade_os::systemd::unit_property;
use serde::Serialize;
use zeroize::Zeroizing;

use crate::agent_socket::reload;
use crate::command::{CommandError, CommandResult, io_error, print};
use crate::config_change::{is_locked_locally, new_workloads, outdated_hosts};
use crate::config_files::{CONFIG_PATH, load_config};
use crate::file_bundle::{self, BundledFile};
use crate::host_facts::{BmcFacts, HostFacts};
use crate::hosts::root_keys;
use crate::service_release::stop_and_disable_all;
use crate::staged_files::{self, StagingResult, is_missing_unit, stage, staged_path};
use crate::{
    fence_path_checks, hand_back, local_data, protection_losses, remote_tasks, this_host, witness_host,
};

/// The limit for the input of a step. A configuration with all its secrets is much smaller.
const MAX_INPUT_BYTES: u64 = 16 << 20;
const BYTE_ORDER_MARK: char = '\u{feff}';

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
    /// Print whether a command on this host is installing a configuration.
    Pushing,
    /// Replace each of these files with its new version, which is read again from standard input.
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
    match &options.step {
        Step::Look { units } => print_json(&collect_host_facts(units)?)?,
        Step::Stage => print_json(&stage_received_files()?)?,
        Step::Pushing => print_json(&is_locked_locally()?)?,
        Step::Take { paths } => {
            let bundle = read_input()?;
            // Earlier releases send no input.
            let files = if bundle.is_empty() { Vec::new() } else { unpack_files(&bundle)? };
            staged_files::restage(&files, Path::new(CONFIG_PATH))?;
            for_each_staged_file(paths, StagedFile::commit)?;
            staged_files::check_installed(&files, Path::new(CONFIG_PATH))?;
        }
        Step::Back { paths } => for_each_staged_file(paths, StagedFile::roll_back)?,
        Step::Clear { paths } => {
            for path in paths {
                StagedFile::new(path).discard_new();
            }
        }
        Step::Keep => {
            let had_previous = StagedFile::new(Path::new(CONFIG_PATH))
                .keep_previous()
                .map_err(|error| io_error(CONFIG_PATH, &error))?;
            print_json(&had_previous)?;
        }
        Step::Finish { paths } => {
            for path in paths {
                StagedFile::new(path).discard_previous();
            }
            if paths.iter().any(|path| path == Path::new(CONFIG_PATH)) {
                update_derived_files()?;
            }
        }
        Step::Reload { reason } => {
            if is_agent_running() {
                reload(Path::new(AGENT_SOCKET), reason.as_deref())?;
            }
            print_json(&protection_losses::not_armed_reasons(&load_cluster()?))?;
        }
        Step::CatchUp => print(&format!("{}\n", outdated_hosts::update_outdated_hosts()?)),
        Step::Login => print(&bmc::make_account()?),
        Step::Unable => {
            let text = std::io::read_to_string(std::io::stdin())
                .map_err(|error| io_error("standard input", &error))?;
            print_json(&staged_files::unrunnable_workloads(&parse_cluster(&text)?)?)?;
        }
        Step::Fences { host } => check_fence_devices(host.as_deref())?,
        Step::DatabaseReceive { cluster } => {
            let bundle = read_input()?;
            let files: Vec<_> =
                unpack_files(&bundle)?.iter().map(|file| (file.path, file.mode, file.content)).collect();
            palisade_replication::setup::install_configuration(cluster, &files)?;
        }
        Step::Running => print_json(&workloads_running_without_agent(&load_cluster()?)?)?,
        Step::Returned => {
            let cluster = load_cluster()?;
            if let Some(local_host) = identity::find_local_host(&cluster) {
                print(&hand_back::instructions(&this_host::without_other_site_parts(&cluster), local_host));
            }
            if !is_agent_running() {
                palisade_replication::stop_keepers()?;
            }
        }
        Step::Task { name } => print(&remote_tasks::carry_out(name, &read_input()?)?),
        Step::Report => {
            let files = crate::support_report::collect();
            std::io::stdout()
                .write_all(&crate::support_report::pack(&files))
                .map_err(|error| io_error("standard output", &error))?;
        }
        Step::Witness => {
            let text = witness_host::witness_config_text(&load_cluster()?)
                .map_err(|error| CommandError::failed(error.to_string()))?;
            print(&text);
        }
        Step::InUse => print(&palisade_agent::run::active_config().map(String::from).unwrap_or_default()),
        Step::Release => {
            if !is_agent_running() {
                stop_and_disable_all(&this_host::without_other_site_parts(&load_cluster()?))?;
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn is_agent_running() -> bool {
    !palisade_client::is_agent_absent(Path::new(AGENT_SOCKET))
}

fn load_cluster() -> Result<Cluster, CommandError> {
    load_config(Path::new(CONFIG_PATH))
}

fn parse_cluster(text: &str) -> Result<Cluster, CommandError> {
    Cluster::parse(text, CONFIG_PATH).map_err(|error| CommandError::usage(error.to_string()))
}

/// Stores the files from standard input next to the current ones, and reports what using them would change.
fn stage_received_files() -> Result<StagingResult, CommandError> {
    let bundle = read_input()?;
    let files = unpack_files(&bundle)?;
    let kept_files = stage(&files, Path::new(CONFIG_PATH))?;

    // The configuration is the last file of the bundle.
    let text = files.last().map(|config| String::from_utf8_lossy(config.content)).unwrap_or_default();
    let text = text.trim_start_matches(BYTE_ORDER_MARK);
    let protection_losses = protection_losses::for_config_text(text, staged_path);
    let cluster = parse_cluster(text)?;
    let mut running_without_agent = workloads_running_without_agent(&cluster)?;
    running_without_agent.extend(new_workloads::running_on_this_non_member(&cluster)?);
    Ok(StagingResult { kept_files, protection_losses, running_without_agent })
}

/// Tests the fence devices of the host `target_name`. Tests all devices if no name or an unknown name is
/// given.
fn check_fence_devices(target_name: Option<&str>) -> Result<(), CommandError> {
    let cluster = load_cluster()?;
    let target = target_name.and_then(|name| cluster.host_named(name)).map(|host| host.id);
    let devices: Vec<_> = cluster
        .devices
        .iter()
        .filter(|device| target.is_none_or(|target| device.target_host == target))
        .cloned()
        .collect();
    let gaps = fence_path_checks::find_fencing_gaps(&cluster, &devices)?;
    if gaps.is_empty() { Ok(()) } else { Err(CommandError::failed(gaps.join("\npalisade: "))) }
}

/// Updates the files that this host derives from its configuration, once all hosts have the new one.
fn update_derived_files() -> Result<(), CommandError> {
    let config = crate::config_files::load_config_with_text()?;
    // The agent keeps a fallback copy of the last accepted configuration, and a running agent updates that
    // copy itself. A failure to save is ignored here, because the agent saves a copy when it starts.
    if !is_agent_running() {
        drop(accepted::save(config.text()));
    }
    Ok(root_keys::local_files::revoke_unconfigured(&config)?)
}

fn for_each_staged_file(
    paths: &[PathBuf],
    operation: fn(&StagedFile) -> std::io::Result<()>,
) -> Result<(), CommandError> {
    paths.iter().try_for_each(|path| {
        operation(&StagedFile::new(path)).map_err(|error| io_error(path.display(), &error))
    })
}

/// Reads standard input into a buffer that is wiped when dropped, because the input may contain keys.
fn read_input() -> Result<Zeroizing<Vec<u8>>, CommandError> {
    let mut input = Zeroizing::new(Vec::with_capacity(1 << 20));
    let result = std::io::stdin().take(MAX_INPUT_BYTES).read_to_end(&mut input);
    result.map_err(|error| io_error("standard input", &error))?;
    Ok(input)
}

fn unpack_files(bundle: &[u8]) -> Result<Vec<BundledFile<'_>>, CommandError> {
    let files = file_bundle::unpack(bundle).filter(|files| !files.is_empty());
    files.ok_or_else(|| {
        CommandError::failed("the files from the other host did not arrive completely. Run the command again")
    })
}

fn print_json<T: Serialize>(value: &T) -> Result<(), CommandError> {
    print(&serde_json::to_string(value).map_err(|error| CommandError::failed(error.to_string()))?);
    Ok(())
}

/// Collects the facts about this host, including the state of the given systemd units.
fn collect_host_facts(units: &[String]) -> Result<HostFacts, CommandError> {
    if bmc::read_lan_config().is_none() {
        // The IPMI drivers may not be loaded yet, because the agent's unit has not run. A failure is expected
        // on a machine without a BMC.
        drop(
            Command::new("modprobe")
                .args(["-q", "-a", "ipmi_si", "ipmi_devintf"])
                .stderr(Stdio::null())
                .status(),
        );
    }
    let bmc_facts = bmc::read_lan_config().map(|lan| BmcFacts {
        address: lan.address,
        guid: bmc::read_guid().map(|guid| guid.0),
        mac: palisade_agent::fences::read_local_bmc_mac().map(|mac| mac.0),
        cipher_suites: lan.cipher_suites,
    });

    let mut facts = HostFacts {
        name: this_host::host_name()?,
        machine_uuid: identity::machine_uuid().map_err(|error| CommandError::failed(error.to_string()))?,
        addresses: this_host::addresses_with_networks()?,
        bmc: bmc_facts,
        watchdog: watchdog::find_usable(false),
        configuration: read_config_lossy(Path::new(CONFIG_PATH)),
        key_file_digests: load_cluster()
            .map(|cluster| crate::file_bundle::key_file_digests(&cluster))
            .unwrap_or_default(),
        is_agent_running: is_agent_running(),
        has_agent_unit: palisade_client::has_agent_unit(),
        ..HostFacts::default()
    };

    for unit in units {
        let state = unit_property(unit, "ActiveState")?;
        if state.as_deref() == Some("active") {
            facts.running_units.push(unit.clone());
        }
        if is_missing_unit(unit)? {
            facts.missing_units.push(unit.clone());
        }
        if let Some(folder) = local_data::unit_data_folder(unit)? {
            facts.units_with_local_data.push((unit.clone(), folder));
        }
    }
    Ok(facts)
}

/// Returns the text of a configuration file, even if it is not valid UTF-8. Returns `None` if the file cannot
/// be read.
fn read_config_lossy(path: &Path) -> Option<String> {
    let bytes = std::fs::read(path).ok()?;
    Some(String::from_utf8_lossy(&bytes).trim_start_matches(BYTE_ORDER_MARK).to_owned())
}

/// Returns the names of the workloads that run on this host outside the control of an agent.
fn workloads_running_without_agent(cluster: &Cluster) -> Result<Vec<String>, CommandError> {
    if is_agent_running() {
        return Ok(Vec::new());
    }
    Ok(this_host::running_workloads(cluster)?)
}

#[cfg(test)]
mod tests {
    use palisade_agent::testing::TempDir;

    use super::*;

    #[test]
    fn config_is_read_despite_byte_order_mark_or_invalid_utf8() {
        let dir = TempDir::new();
        let path = dir.path().join("cluster.toml");
        assert_eq!(read_config_lossy(&path), None);
        std::fs::write(&path, b"\xef\xbb\xbf[cluster]\n").unwrap();
        assert_eq!(read_config_lossy(&path), palisade_os::config_file::read_text(&path).ok());
        std::fs::write(&path, b"# B\xfcro\n").unwrap();
        assert_eq!(read_config_lossy(&path).as_deref(), Some("# B\u{fffd}ro\n"));
    }
}
