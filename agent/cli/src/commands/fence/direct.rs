//! `palisade fence HOST --direct`: a fence by hand where no agent has a quorum, or none runs, from the configuration alone. It drives
//! the same devices, and the same judge decides what is a proof. Never: a fence past an agent that has a quorum, or a word of success
//! without a reading.
//!
//! Nobody knows here who has the quorum: that is the operator's risk, and is said before.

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

/// Beside the journal of an agent that runs, which no second one may write.
const JOURNAL_BY_HAND: &str = "/var/lib/palisade/journal-by-hand";

pub(super) fn run(socket: &Path, options: &Options) -> CommandResult {
    let Options { host: name, reason, yes, without_quorum, config, journal, .. } = options;
    let agent = agent_without_quorum(socket)?;
    let journal = if agent && journal == Path::new(JOURNAL_PATH) {
        PathBuf::from(JOURNAL_BY_HAND)
    } else {
        journal.clone()
    };
    let quorum = match agent {
        true => "this host's agent has no quorum",
        false => "no agent is running on this host, so it is unknown whether the other hosts have a quorum",
    };
    let reason = reason.trim();
    if reason.is_empty() {
        return Err(CommandError::usage(
            "--reason must not be empty, because the reason is written to the audit log",
        ));
    }
    let cluster = load_config(config)?;
    let host = cluster.host_named(name).ok_or_else(|| {
        orders::unknown_host_error(
            name,
            &cluster.hosts.iter().map(|host| host.name.clone()).collect::<Vec<_>>(),
        )
    })?;
    let me = identity::find_local_host(&cluster);
    if me.is_some_and(|me| me.id == host.id) {
        return Err(CommandError::failed(format!(
            "a host cannot fence itself. Run this command on a host other than `{name}`"
        )));
    }
    if cluster.fencing.mode == FencingMode::Shadow {
        return Err(CommandError::failed(
            "no host was fenced, because fencing is in shadow mode. Set `mode = \"enforce\"` under [fencing] in cluster.toml",
        ));
    }
    let (chains, left_out) = chains(&cluster, host.id);
    if chains.is_empty() {
        return Err(CommandError::failed(match left_out.is_empty() {
            true => format!("host `{name}` has no fence device. Add a [[device]] to cluster.toml"),
            false => format!(
                "no fence device of host `{name}` can be used without an agent: {}. Run this command without --direct",
                left_out.join("; ")
            ),
        }));
    }
    print(&risk(&cluster, host, &chains, &left_out, quorum));
    if !without_quorum {
        return Err(CommandError::usage(format!(
            "nothing was done: {quorum}. To fence the host without a quorum, add --without-quorum"
        )));
    }
    if !yes {
        orders::confirm_by_name("host", name)?;
        // That may have taken a while.
        agent_without_quorum(socket)?;
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| CommandError::failed(format!("cannot start: {error}")))?;
    let teller = me.map_or("operator", |host| host.name.as_str()).to_owned();
    let by = orders::operator_name();
    runtime.block_on(async {
        let mut direct = DirectFence::begin(&cluster, host, me.map(|host| host.id), &journal, &teller)?;
        let ended = direct.fence(&by, reason, chains).await;
        direct.finish().await;
        if agent {
            print(&format!(
                "To see the records of this fence, run `palisade why {name} --journal {}`\n",
                journal.display()
            ));
        }
        ended
    })
}

/// Whether an agent runs here. One that has a quorum is nobody's to pass.
fn agent_without_quorum(socket: &Path) -> Result<bool, CommandError> {
    if UnixStream::connect(socket).is_err() {
        return Ok(false);
    }
    if has_quorum(socket)? {
        return Err(CommandError::failed(format!(
            "this host's agent ({}) runs and has a quorum. Run the command without --direct",
            socket.display()
        )));
    }
    Ok(true)
}

fn has_quorum(socket: &Path) -> Result<bool, CommandError> {
    let status = agent_socket::status(socket).map_err(|failure| CommandError {
        message: format!(
            "an agent runs on this host, but does not report whether it has a quorum: {}. Run `systemctl stop palisade`, then try again",
            failure.message
        ),
        ..failure
    })?;
    Ok(status.quorate)
}

/// One thing to take from the host, and the levels that do.
type FenceChain = (FenceEffect, BTreeMap<u8, Vec<DeviceId>>);

/// Power first, then whatever else cuts it off; without the levels that cannot be used from here, each with its reason. A level
/// proves with all of its devices or not at all.
fn chains(cluster: &Cluster, host: HostId) -> (Vec<FenceChain>, Vec<String>) {
    let (mut chains, mut left_out) = (Vec::new(), Vec::new());
    for effect in [FenceEffect::Power, FenceEffect::Storage, FenceEffect::Network] {
        let mut levels: BTreeMap<u8, Vec<DeviceId>> = BTreeMap::new();
        let devices = (0u16..).map(DeviceId).zip(&cluster.devices);
        let of_it = |device: &Device| device.target_host == host && device.effect == effect;
        for (id, device) in devices.clone().filter(|(_, device)| of_it(device)) {
            levels.entry(device.level).or_default().push(id);
        }
        for (_, device) in devices.filter(|(_, device)| of_it(device)) {
            if let Some(why) = device.kind.agent_only_reason()
                && levels.remove(&device.level).is_some()
            {
                left_out.push(format!("level {} ({}: {why})", device.level, device.name));
            }
        }
        if !levels.is_empty() {
            chains.push((effect, levels));
        }
    }
    (chains, left_out)
}

/// The warning that the operator has to confirm before the fence.
fn risk(cluster: &Cluster, host: &Host, chains: &[FenceChain], left_out: &[String], quorum: &str) -> String {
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
    let may_run: Vec<&str> = cluster
        .workloads
        .iter()
        .filter(|workload| workload.hosts.contains(&host.id))
        .map(|workload| workload.name.as_str())
        .collect();
    let may_run = if may_run.is_empty() { "no workload".to_owned() } else { may_run.join(", ") };
    format!(
        "This command fences host `{name}` from this host, without an agent:\n\n{}{}\n\
         Workloads that may be running on `{name}`, and would stop: {may_run}.\n\
         This command does not start them on other hosts. Only agents do that.\n\n\
         The risk: {quorum}.\n\
         The other hosts may be a working cluster that needs `{name}`, or that is about to\n\
         fence this host. Do not start workloads of `{name}` elsewhere before this command\n\
         prints PROVEN. Otherwise, two hosts could write to the same data.\n",
        format_table(&rows),
        if left_out.is_empty() {
            String::new()
        } else {
            format!("Fence levels that this command cannot use: {}\n", left_out.join("; "))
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
    fn while_an_agent_answers_here_nothing_is_fenced_without_it() {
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
        let failure = run(&spawn_fake_agent(&dir), &options).unwrap_err();
        assert!(
            failure.exit_status == 1 && failure.message.contains("runs and has a quorum"),
            "{}",
            failure.message
        );
        assert!(!options.journal.exists());
        let failure = run(&dir.path().join("nobody.sock"), &options).unwrap_err();
        assert!(
            failure.exit_status == 2
                && failure.message.contains("Give the path of the cluster's configuration file"),
            "{}",
            failure.message
        );
    }

    #[test]
    fn a_level_that_needs_an_agent_is_left_out_as_a_whole() {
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
        let (chains, left_out) = chains(&cluster, HostId::new(1).unwrap());
        let power = BTreeMap::from([(1, vec![DeviceId(0)])]);
        assert_eq!(chains, [(FenceEffect::Power, power)]);
        assert!(
            left_out.len() == 1
                && left_out[0].contains("wall-b: only the agents of the other hosts can use this device"),
            "{left_out:?}"
        );
        let told = risk(&cluster, cluster.host_named("b").unwrap(), &chains, &left_out, "nobody knows");
        assert!(told.contains("Fence levels that this command cannot use: level 2"), "{told}");
        assert!(told.lines().all(|line| line.chars().count() <= 132), "{told}");
    }
}
