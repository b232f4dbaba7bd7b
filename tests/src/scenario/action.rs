//! Carries out the actions of a scenario, such as killing a host or cutting a link, on a running lab.

use std::collections::BTreeSet;
use std::path::Path;

use super::budget;
use super::step::{AgentAction, BmcAction, DiskAction, ScenarioAction, ServiceAction, ServiceKind};
use crate::how_to;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::{Lab, disk, install, packets, postgres, shell, wait};

/// The network namespace from which the intruder sends. It is on the hosts' network, but is not a host.
const INTRUDER_NETNS: &str = "broker";
/// The number of random datagrams that the intruder sends to each host.
const RANDOM_PACKETS_PER_HOST: usize = 300;

/// Carries out one action. Files that the action installs are read from `scenario_dir`.
///
/// # Errors
/// The action failed, for example because its host, service or agent does not exist.
pub fn perform(lab: &mut Lab, scenario_dir: &Path, action: &ScenarioAction) -> Result<()> {
    match action {
        ScenarioAction::Kill(hosts) => kill_together(lab, hosts),
        ScenarioAction::PowerOff(hosts) => hosts.iter().try_for_each(|host| lab.machine(host)?.switch_off()),
        ScenarioAction::Boot(hosts) => hosts.iter().try_for_each(|host| lab.machine(host)?.switch_on()),
        ScenarioAction::Freeze(host) => lab.machine(host)?.set_frozen(true),
        ScenarioAction::Thaw(host) => lab.machine(host)?.set_frozen(false),
        ScenarioAction::Cut(endpoint, others) => {
            lab.network.partition(std::slice::from_ref(endpoint), others)
        }
        ScenarioAction::FlushFirewall(host) => lab.network.flush_firewall(host),
        ScenarioAction::CutOneWay(endpoint, other) => lab.network.cut(endpoint, other),
        ScenarioAction::LosePackets(percent, endpoint, other) => {
            lab.network.set_packet_loss(endpoint, other, *percent)
        }
        ScenarioAction::Unplug(hosts) => lab.network.unplug(hosts),
        ScenarioAction::Heal(end) => lab.network.heal(end.as_deref()),
        ScenarioAction::Bmc(host, bmc_action) => perform_bmc_action(lab, host, bmc_action),
        ScenarioAction::Agent(host, action) => perform_agent_action(lab, host, *action),
        ScenarioAction::Service(service, action) => perform_service_action(lab, *service, *action),
        ScenarioAction::LoadFullConfig => lab.load_full_config(),
        ScenarioAction::SwapMachine(host) => lab.swap_machine(host),
        ScenarioAction::Disk(host, action) => perform_disk_action(&lab.machine(host)?.dir, *action),
        ScenarioAction::CapturePackets(duration) => {
            lab.captured_packets.extend(packets::capture(&lab.network.netns("switch"), *duration)?);
            if lab.captured_packets.is_empty() {
                Err(LabError::new("the intruder heard nothing"))
            } else {
                Ok(())
            }
        }
        ScenarioAction::ReplayPackets => {
            packets::send(&lab.network.netns(INTRUDER_NETNS), &lab.captured_packets)
        }
        ScenarioAction::SendCorruptedPackets => {
            let hosts: Vec<_> = lab
                .captured_packets
                .iter()
                .map(|packet| packet.to)
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect();
            let mut noise = packets::corrupted_packets(&lab.captured_packets);
            noise.extend(packets::random_packets(&hosts, RANDOM_PACKETS_PER_HOST)?);
            packets::send(&lab.network.netns(INTRUDER_NETNS), &noise)
        }
        ScenarioAction::InstallFile { file, host, name, mode } => {
            let (from, to) = (scenario_dir.join(file), lab.config_path(host)?.join(name));
            match postgres::read_with_version(&from) {
                Ok(text) => shell::write(&to, &text, *mode),
                // The file is not text, so copy it unchanged, with its original mode.
                Err(_) => std::fs::copy(&from, &to).map(drop).context(from.display()),
            }
        }
        ScenarioAction::RunShell(host, command) => lab.run_shell(host, command),
        ScenarioAction::FollowHowTo { page, heading, host } => {
            how_to::follow(page, heading, |prompt, line| {
                lab.shell_output(host.as_deref().unwrap_or(prompt), line)
            })
        }
        ScenarioAction::WatchSecrets => lab.watch_secrets(),
        ScenarioAction::MeasureResources(duration) => budget::check(lab, *duration),
        ScenarioAction::Sleep(duration) => {
            wait::pause(*duration);
            Ok(())
        }
        // The caller, `play_step`, owns the mark and handles this action.
        ScenarioAction::SetMark => Ok(()),
    }
}

/// Powers the hosts off in parallel, so that they fail at nearly the same moment.
fn kill_together(lab: &Lab, hosts: &[String]) -> Result<()> {
    let machines = hosts.iter().map(|host| lab.machine(host)).collect::<Result<Vec<_>>>()?;
    std::thread::scope(|scope| {
        let threads: Vec<_> = machines.iter().map(|machine| scope.spawn(|| machine.switch_off())).collect();
        threads.into_iter().try_for_each(|thread| thread.join().unwrap_or(Ok(())))
    })
}

fn perform_bmc_action(lab: &mut Lab, host: &str, action: &BmcAction) -> Result<()> {
    let hosts = lab.hardware.hosts.clone();
    let endpoint = format!("bmc-{host}");
    match action {
        BmcAction::Delay(duration) => lab.bmc(host)?.set_knob("delay", Some(&duration.as_secs().to_string())),
        BmcAction::SwitchesAfter(duration) => {
            lab.bmc(host)?.set_knob("switch", Some(&duration.as_secs().to_string()))
        }
        BmcAction::ReadsOff(count) => lab.bmc(host)?.set_knob("wrong", Some(&count.to_string())),
        BmcAction::SetSensor(sensor, bits) => lab.bmc(host)?.set_knob(sensor, Some(&format!("{bits}\n"))),
        BmcAction::AckWithoutActing => lab.bmc(host)?.set_knob("lie", Some("")),
        BmcAction::Fail => lab.bmc(host)?.set_knob("fail", Some("")),
        BmcAction::BehaveNormally => {
            lab.network.heal(Some(&endpoint))?;
            ["delay", "lie", "fail", "switch", "wrong"]
                .iter()
                .try_for_each(|name| lab.bmc(host)?.set_knob(name, None))
        }
        BmcAction::Unplug => {
            lab.bmc(host)?.unplug();
            Ok(())
        }
        BmcAction::PlugIn => lab.bmc(host)?.start(),
        BmcAction::RotatePassword => lab.bmc(host)?.rotate_password(),
        BmcAction::Unreachable => lab.network.partition(&[endpoint], &hosts),
    }
}

fn perform_agent_action(lab: &Lab, host: &str, action: AgentAction) -> Result<()> {
    match action {
        AgentAction::Restart => lab.signal_agent(host, "USR2"),
        AgentAction::Reload => lab.signal_agent(host, "HUP"),
        AgentAction::Crash => lab.signal_agent(host, "KILL"),
        AgentAction::Hang => lab.signal_agent(host, "STOP"),
        AgentAction::Upgrade => {
            install(lab.palisade_path(), &lab.machine(host)?.dir)?;
            lab.signal_agent(host, "USR2")
        }
        AgentAction::Stop => lab.set_agent_running(host, false),
        AgentAction::Start => lab.set_agent_running(host, true),
    }
}

fn perform_service_action(lab: &mut Lab, service: ServiceKind, action: ServiceAction) -> Result<()> {
    let service = match service {
        ServiceKind::Witness => lab.witness.as_mut().context("the witness (set `witness = true`)")?,
        ServiceKind::Broker => lab.broker.as_mut().context("the broker (set `witness = true`)")?,
    };
    match action {
        ServiceAction::Stop => {
            service.stop();
            Ok(())
        }
        ServiceAction::Start => service.start(),
        ServiceAction::Restart => {
            service.stop();
            service.start()
        }
    }
}

fn perform_disk_action(host_dir: &Path, action: DiskAction) -> Result<()> {
    match action {
        DiskAction::Fill => disk::fill(host_dir),
        DiskAction::Free => disk::free(host_dir),
        DiskAction::Hang => disk::hang(host_dir),
        DiskAction::Fail => disk::fail(host_dir),
        DiskAction::Replace => disk::replace(host_dir),
        DiskAction::Resume => {
            disk::resume(host_dir);
            Ok(())
        }
    }
}
