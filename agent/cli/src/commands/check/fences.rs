//! `palisade check fences`: proves every fence path from this host, and switches nothing.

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

/// Log in to every fence device and read its permissions, identity and power state. Switches nothing.
///
/// A device also counts as not working if the agent on this host reports that its own connection to the device has failed.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    checked: ConfigFileArgument,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    check(options.checked.path())
}

fn check(config: &Path) -> CommandResult {
    let cluster = load_config_without_fallback(config)?;
    if cluster.devices.is_empty() && hosts_without_off_proof(&cluster).is_empty() {
        print(
            "no fence device is configured. The cluster relies on its watchdogs, and `palisade status` shows whether they cover each loss\n",
        );
        return Ok(ExitCode::SUCCESS);
    }
    if cluster.devices.is_empty() {
        return Err(CommandError::failed(
            "no fence device is configured, so no host can be fenced. Add a [[device]] for each host to cluster.toml",
        ));
    }
    let devices: Vec<Device> = reachable_devices(&cluster, &cluster.devices).cloned().collect();
    let mut verdicts = check_devices(&cluster, &devices)?;
    let agent_paths = read_agent_paths(config);
    let agent_failures =
        add_agent_failures(&devices, agent_paths.as_deref().unwrap_or_default(), &mut verdicts);
    print(&report(&cluster, &devices, &verdicts));
    if agent_failures > 0 {
        print(
            "note: a fence uses the agent's own connections. If you have changed cluster.toml or a password, run `palisade push`. If you have \
             repaired the device, run `palisade reload`, which makes the agent test it again\n",
        );
    } else if agent_paths.is_some() && verdicts.iter().all(Result::is_ok) {
        print("the agent on this host reports no failure of its own connections\n");
    }
    let is_all = devices.len() == cluster.devices.len();
    if !is_all {
        print(
            "note: because of `power_from = \"site\"`, the power devices of the other site were not checked. Run this command there too\n",
        );
    }
    let unproven = verdicts.iter().filter(|verdict| verdict.is_err()).count();
    let unfenced = hosts_without_off_proof(&cluster);
    if unproven > 0 {
        return Err(CommandError::failed(format!(
            "{unproven} of {} fence devices do not work. The table above shows why",
            verdicts.len()
        )));
    }
    if !unfenced.is_empty() {
        return Err(CommandError::failed(format!(
            "these hosts have no fence device: {}. Add a [[device]] for each of them to cluster.toml",
            unfenced.join(", ")
        )));
    }
    print(&format!("every {}fence device works from this host\n", if is_all { "" } else { "checked " }));
    Ok(ExitCode::SUCCESS)
}

/// The agent's last test of each device. `None`: no agent answers, or `config` is not the agent's file.
fn read_agent_paths(config: &Path) -> Option<Vec<FencePathStatus>> {
    if config != Path::new(CONFIG_PATH) {
        return None;
    }
    Some(routes::status().send(Path::new(AGENT_SOCKET)).ok()?.fence_paths)
}

/// A device that works with a new login still cannot fence if it fails for the agent. Returns the number of such devices.
fn add_agent_failures(
    devices: &[Device],
    paths: &[FencePathStatus],
    verdicts: &mut [DeviceCheckResult],
) -> usize {
    let mut failures = 0;
    for (device, verdict) in devices.iter().zip(verdicts) {
        let path = paths.iter().find(|path| path.device == device.name);
        if let Some(FencePathStatus { error: Some(error), tested_ago_ms, .. }) = path
            && verdict.is_ok()
        {
            let age = tested_ago_ms.map(|ms| format!(" {} s ago", ms / 1000)).unwrap_or_default();
            *verdict = Err(format!("a new login works, but the agent's own connection failed{age}: {error}"));
            failures += 1;
        }
    }
    failures
}

fn report(cluster: &Cluster, devices: &[Device], verdicts: &[DeviceCheckResult]) -> String {
    let mut rows = vec![["DEVICE", "FENCES", "ADDRESS", "STATE", "RESULT"].map(str::to_owned).to_vec()];
    for (device, verdict) in devices.iter().zip(verdicts) {
        let host = cluster.host(device.target_host).map_or("?", |host| &host.name);
        let (power, verdict) = match verdict {
            Ok(proven) => (
                power_state_name(proven.reading),
                format!("works: {} {}", device.kind.hints().success_message, proven.identity),
            ),
            Err(error) => ("-", format!("NOT working: {error}")),
        };
        rows.push(vec![
            device.name.clone(),
            host.to_owned(),
            device.kind.location(),
            power.to_owned(),
            verdict,
        ]);
    }
    format_table(&rows)
}
