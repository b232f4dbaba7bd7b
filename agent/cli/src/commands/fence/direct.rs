//! `palisade fence HOST --direct`: fences a host without an agent, using only the configuration.
//!
//! This is for emergencies in which the local agent has no quorum or is not running. The command uses the
//! same device drivers and the same rules as an agent, so it only reports success after a device has read the
//! host as off. It refuses to run while the local agent has a quorum.
//!
//! The other hosts may still be a working cluster that needs the target. The command cannot know that, so it
//! explains the risk and asks the operator to accept it. This file does those checks, and [`fence`] operates
//! the devices.

mod fence;

use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use palisade_agent::identity;
use palisade_config::{Cluster, Device, FencingMode, Host};
use palisade_ladder::{DeviceId, FenceEffect};
use palisade_proto::HostId;

use super::Options;
use crate::agent_socket;
use crate::command::{CommandError, CommandResult, format_table, print};
use crate::config_files::{JOURNAL_PATH, load_config};
use crate::orders;
use fence::DirectFence;

/// The default audit log while an agent is running. The agent's own log allows only one writer.
const DIRECT_FENCE_JOURNAL_PATH: &str = "/var/lib/palisade/journal-by-hand";

/// The states of this host's agent in which a direct fence is allowed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LocalAgent {
    NotRunning,
    WithoutQuorum,
}

/// The devices that cut a host off from one resource (power, storage or network), grouped by level. The
/// levels are tried in ascending order, and a level succeeds only if all of its devices do.
type FenceChain = (FenceEffect, BTreeMap<u8, Vec<DeviceId>>);

pub(super) fn run(socket: &Path, options: &Options) -> CommandResult {
    let Options { host: name, reason, yes, without_quorum, config, journal, .. } = options;
    let agent = check_agent_has_no_quorum(socket)?;
    let journal = if agent == LocalAgent::WithoutQuorum && journal == Path::new(JOURNAL_PATH) {
        PathBuf::from(DIRECT_FENCE_JOURNAL_PATH)
    } else {
        journal.clone()
    };
    let reason = reason.trim();
    if reason.is_empty() {
        return Err(CommandError::usage(
            "--reason must not be empty, because the reason is written to the audit log",
        ));
    }

    let cluster = load_config(config)?;
    let Some(target) = cluster.host_named(name) else {
        let known_hosts: Vec<String> = cluster.hosts.iter().map(|host| host.name.clone()).collect();
        return Err(orders::unknown_host_error(name, &known_hosts));
    };
    let local_host = identity::find_local_host(&cluster);
    if local_host.is_some_and(|host| host.id == target.id) {
        return Err(CommandError::failed(format!(
            "a host cannot fence itself. Run this command on a host other than `{name}`"
        )));
    }
    if cluster.fencing.mode == FencingMode::Shadow {
        return Err(CommandError::failed(
            "no host was fenced, because fencing is in shadow mode. Set `mode = \"enforce\"` under [fencing] in cluster.toml",
        ));
    }
    let (chains, skipped_levels) = usable_chains(&cluster, target.id);
    if chains.is_empty() {
        let message = if skipped_levels.is_empty() {
            format!("host `{name}` has no fence device. Add a [[device]] to cluster.toml")
        } else {
            format!(
                "no fence device of host `{name}` can be used without an agent: {}. Run this command without --direct",
                skipped_levels.join("; ")
            )
        };
        return Err(CommandError::failed(message));
    }

    let quorum_state = match agent {
        LocalAgent::WithoutQuorum => "this host's agent has no quorum",
        LocalAgent::NotRunning => {
            "no agent is running on this host, so it is unknown whether the other hosts have quorum"
        }
    };
    print(&describe_risk(&cluster, target, &chains, &skipped_levels, quorum_state));
    if !without_quorum {
        return Err(CommandError::usage(format!(
            "nothing was done: {quorum_state}. To fence the host without quorum, add --without-quorum"
        )));
    }
    if !yes {
        orders::confirm_by_name("host", name)?;
        // The agent may have gained a quorum while the operator was answering.
        check_agent_has_no_quorum(socket)?;
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| CommandError::failed(format!("cannot start: {error}")))?;
    let journal_author = local_host.map_or("operator", |host| host.name.as_str());
    let operator = orders::operator_name();
    runtime.block_on(async {
        let mut fence =
            DirectFence::begin(&cluster, target, local_host.map(|host| host.id), &journal, journal_author)?;
        let result = fence.fence(&operator, reason, chains).await;
        fence.finish().await;
        if agent == LocalAgent::WithoutQuorum {
            print(&format!(
                "To see the records of this fence, run `palisade why {name} --journal {}`\n",
                journal.display()
            ));
        }
        result
    })
}

/// Fails if this host's agent has a quorum, because the cluster can then do the fencing safely. Also fails if
/// an agent is running but does not answer.
fn check_agent_has_no_quorum(socket: &Path) -> Result<LocalAgent, CommandError> {
    if UnixStream::connect(socket).is_err() {
        return Ok(LocalAgent::NotRunning);
    }
    if has_quorum(socket)? {
        return Err(CommandError::failed(format!(
            "this host's agent ({}) is running and has quorum. Run the command without --direct",
            socket.display()
        )));
    }
    Ok(LocalAgent::WithoutQuorum)
}

fn has_quorum(socket: &Path) -> Result<bool, CommandError> {
    let status = agent_socket::status(socket).map_err(|error| CommandError {
        message: format!(
            "an agent runs on this host, but does not report whether it has quorum: {}. Run `systemctl stop palisade`, then try again",
            error.message
        ),
        ..error
    })?;
    Ok(status.quorate)
}

/// Returns the chains for fencing `host`, with power first, and a description of each level that was skipped.
///
/// Some devices can only be operated by an agent. A level needs all of its devices, so one such device makes
/// the whole level unusable.
fn usable_chains(cluster: &Cluster, host: HostId) -> (Vec<FenceChain>, Vec<String>) {
    let mut chains = Vec::new();
    let mut skipped_levels = Vec::new();
    for effect in [FenceEffect::Power, FenceEffect::Storage, FenceEffect::Network] {
        let devices: Vec<(DeviceId, &Device)> = (0u16..)
            .map(DeviceId)
            .zip(&cluster.devices)
            .filter(|(_, device)| device.target_host == host && device.effect == effect)
            .collect();
        let mut levels: BTreeMap<u8, Vec<DeviceId>> = BTreeMap::new();
        for (id, device) in &devices {
            levels.entry(device.level).or_default().push(*id);
        }
        for (_, device) in &devices {
            if let Some(reason) = device.kind.agent_only_reason()
                && levels.remove(&device.level).is_some()
            {
                skipped_levels.push(format!("level {} ({}: {reason})", device.level, device.name));
            }
        }
        if !levels.is_empty() {
            chains.push((effect, levels));
        }
    }
    (chains, skipped_levels)
}

/// Returns the warning that the operator has to confirm before the fence.
fn describe_risk(
    cluster: &Cluster,
    host: &Host,
    chains: &[FenceChain],
    skipped_levels: &[String],
    quorum_state: &str,
) -> String {
    let name = &host.name;
    let mut rows = vec![["LEVEL", "CUTS", "DEVICE"].map(str::to_owned).to_vec()];
    for (effect, levels) in chains {
        for (level, devices) in levels {
            for device in devices {
                rows.push(vec![
                    level.to_string(),
                    effect_name(*effect).to_owned(),
                    device_name(cluster, *device),
                ]);
            }
        }
    }
    let workloads: Vec<&str> = cluster
        .workloads
        .iter()
        .filter(|workload| workload.hosts.contains(&host.id))
        .map(|workload| workload.name.as_str())
        .collect();
    let workloads = if workloads.is_empty() { "no workload".to_owned() } else { workloads.join(", ") };
    format!(
        "This command fences host `{name}` from this host, without an agent:\n\n{}{}\n\
         Workloads that may be running on `{name}`, and would stop: {workloads}.\n\
         This command does not start them on other hosts. Only agents do that.\n\n\
         The risk: {quorum_state}.\n\
         The other hosts may be a working cluster that needs `{name}`, or that is about to\n\
         fence this host. Do not start workloads of `{name}` elsewhere before this command\n\
         prints PROVEN. Otherwise, two hosts could write to the same data.\n",
        format_table(&rows),
        if skipped_levels.is_empty() {
            String::new()
        } else {
            format!("Fence levels that this command cannot use: {}\n", skipped_levels.join("; "))
        },
    )
}

fn effect_name(effect: FenceEffect) -> &'static str {
    match effect {
        FenceEffect::Power => "power",
        FenceEffect::Storage => "storage",
        FenceEffect::Network => "network",
    }
}

fn device_name(cluster: &Cluster, device: DeviceId) -> String {
    cluster.devices.get(usize::from(device.0)).map_or_else(|| "?".to_owned(), |device| device.name.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use palisade_agent::testing::TempDir;
    use palisade_agent::testing::agent::spawn_fake_agent;

    #[test]
    fn a_direct_fence_is_refused_while_the_agent_has_a_quorum() {
        let dir = TempDir::new();
        let options = Options {
            host: "b".to_owned(),
            reason: "x".to_owned(),
            yes: true,
            waiting: crate::order_effect::WaitOptions::default(),
            dry_run: false,
            direct: true,
            without_quorum: true,
            journal: dir.path().join("journal"),
            config: dir.path().join("none.toml"),
        };
        let error = run(&spawn_fake_agent(&dir), &options).unwrap_err();
        assert!(
            error.exit_status == 1 && error.message.contains("is running and has quorum"),
            "{}",
            error.message
        );
        assert!(!options.journal.exists());
        let error = run(&dir.path().join("nobody.sock"), &options).unwrap_err();
        assert!(
            error.exit_status == 2
                && error.message.contains("Give the path of the cluster's configuration file"),
            "{}",
            error.message
        );
    }

    #[test]
    fn a_level_that_needs_an_agent_is_skipped() {
        let cluster = Cluster::parse(
            r#"
[cluster]
name = "edge"
keys = [ { id = 1, file = "/k" } ]
[[host]]
id = 0
name = "a"
machine = "4c4c4544-0051-3510-8052-b4c04f4d3130"
links = ["10.77.1.1:7411"]
[[host]]
id = 1
name = "b"
machine = "4c4c4544-0051-3510-8052-b4c04f4d3131"
links = ["10.77.1.2:7411"]
[[device]]
name = "bmc-b"
kind = "ipmi"
fences = "b"
address = "10.77.1.102:623"
user = "admin"
password = { file = "/p" }
guid = "a123456789abcdefa123456789abcde2"
[[device]]
name = "wall-b"
kind = "nft"
on = "survivors"
fences = "b"
level = 2
addresses = ["10.77.1.2"]
"#,
            "test",
        )
        .unwrap();
        let (chains, skipped_levels) = usable_chains(&cluster, HostId::new(1).unwrap());
        let power = BTreeMap::from([(1, vec![DeviceId(0)])]);
        assert_eq!(chains, [(FenceEffect::Power, power)]);
        assert!(
            skipped_levels.len() == 1
                && skipped_levels[0]
                    .contains("wall-b: only the agents of the other hosts can use this device"),
            "{skipped_levels:?}"
        );
        let warning = describe_risk(
            &cluster,
            cluster.host_named("b").unwrap(),
            &chains,
            &skipped_levels,
            "nobody knows",
        );
        assert!(warning.contains("Fence levels that this command cannot use: level 2"), "{warning}");
        assert!(warning.lines().all(|line| line.chars().count() <= 132), "{warning}");
    }
}
