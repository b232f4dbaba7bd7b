//! `palisade check fences`: tests from this host that every fence device works, without switching any power.
//!
//! The command logs in to each device itself. A real fence uses the connections of the agent, which may still
//! have an old password or address, so the command also reports the failures that the agent has seen.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::{AGENT_SOCKET, routes};
use palisade_config::{Cluster, Device};
use palisade_core::status::FencePathStatus;

use crate::command::{CommandError, CommandResult, format_table, print};
use crate::config_files::{CONFIG_PATH, ConfigFileArgument, load_config_without_fallback};
use crate::fence_path_checks::{
    DeviceCheckResult, check_devices, hosts_without_off_proof, power_state_name, reachable_devices,
};

/// Test every fence device, without powering anything on or off.
///
/// The command logs in to each device, and reads its permissions, identity and power state. A device also
/// fails the test if this host's agent reports that its own connection to the device has failed.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    checked: ConfigFileArgument,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    check_fence_devices(options.checked.path())
}

fn check_fence_devices(config: &Path) -> CommandResult {
    let cluster = load_config_without_fallback(config)?;
    let unfenceable_hosts = hosts_without_off_proof(&cluster);
    if cluster.devices.is_empty() {
        if !unfenceable_hosts.is_empty() {
            return Err(CommandError::failed(
                "no fence device is configured, so no host can be fenced. Add a [[device]] for each host to cluster.toml",
            ));
        }
        print(
            "no fence device is configured. The cluster relies on its watchdogs. To see whether they cover every host, run `palisade status`\n",
        );
        return Ok(ExitCode::SUCCESS);
    }

    let devices: Vec<Device> = reachable_devices(&cluster, &cluster.devices).cloned().collect();
    let mut results = check_devices(&cluster, &devices)?;
    let agent_results = read_agent_test_results(config);
    let agent_failures =
        add_agent_failures(&devices, agent_results.as_deref().unwrap_or_default(), &mut results);

    print(&format_results(&cluster, &devices, &results));
    if agent_failures > 0 {
        print(
            "note: a fence uses the agent's own connections. If you have changed cluster.toml or a password, run `palisade push`. If you have \
             repaired the device, run `palisade reload`, which makes the agent test it again\n",
        );
    } else if agent_results.is_some() && results.iter().all(Result::is_ok) {
        print("the agent on this host reports no problems with its own connections\n");
    }
    let has_checked_all = devices.len() == cluster.devices.len();
    if !has_checked_all {
        print(
            "note: the power devices of the other site were not checked, because they can only be reached from that site. Run this command there too\n",
        );
    }

    let failed_count = results.iter().filter(|result| result.is_err()).count();
    if failed_count > 0 {
        return Err(CommandError::failed(format!(
            "{failed_count} of {} fence devices do not work. The table above shows why",
            results.len()
        )));
    }
    if !unfenceable_hosts.is_empty() {
        return Err(CommandError::failed(format!(
            "these hosts have no fence device: {}. Add a [[device]] for each of them to cluster.toml",
            unfenceable_hosts.join(", ")
        )));
    }
    print(&format!(
        "every {}fence device works from this host\n",
        if has_checked_all { "" } else { "checked " }
    ));
    Ok(ExitCode::SUCCESS)
}

/// Returns the result of the agent's last test of each device, or `None` if no agent answers or `config` is
/// not the file that the agent uses.
fn read_agent_test_results(config: &Path) -> Option<Vec<FencePathStatus>> {
    if config != Path::new(CONFIG_PATH) {
        return None;
    }
    Some(routes::status().send(Path::new(AGENT_SOCKET)).ok()?.fence_paths)
}

/// Marks a device as failed if it passed this command's check but fails for the agent. Returns the number of
/// such devices.
fn add_agent_failures(
    devices: &[Device],
    paths: &[FencePathStatus],
    results: &mut [DeviceCheckResult],
) -> usize {
    let mut failures = 0;
    for (device, result) in devices.iter().zip(results) {
        let path = paths.iter().find(|path| path.device == device.name);
        if let Some(FencePathStatus { error: Some(error), tested_ago_ms, .. }) = path
            && result.is_ok()
        {
            let age = tested_ago_ms.map(|ms| format!(" {} s ago", ms / 1000)).unwrap_or_default();
            *result = Err(format!("a new login works, but the agent's own connection failed{age}: {error}"));
            failures += 1;
        }
    }
    failures
}

fn format_results(cluster: &Cluster, devices: &[Device], results: &[DeviceCheckResult]) -> String {
    let mut rows = vec![["DEVICE", "FENCES", "ADDRESS", "STATE", "RESULT"].map(str::to_owned).to_vec()];
    for (device, result) in devices.iter().zip(results) {
        let host = cluster.host(device.target_host).map_or("?", |host| &host.name);
        let (power, description) = match result {
            Ok(verified) => (
                power_state_name(verified.reading),
                format!("works: {} {}", device.kind.hints().success_message, verified.identity),
            ),
            Err(error) => ("-", format!("NOT working: {error}")),
        };
        rows.push(vec![
            device.name.clone(),
            host.to_owned(),
            device.kind.location(),
            power.to_owned(),
            description,
        ]);
    }
    format_table(&rows)
}
