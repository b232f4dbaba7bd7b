//! Doing what a step says.

use std::collections::BTreeSet;
use std::path::Path;

use super::budget;
use super::step::{AgentAction, BmcAction, DiskAction, ScenarioAction, ServiceAction, ServiceKind};
use crate::how_to;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::{Lab, disk, install, packets, postgres, shell, wait};

/// Where the intruder sits: a machine of the same network that is none of the hosts.
const INTRUDER: &str = "broker";
/// Random datagrams for each host.
const NONSENSE: usize = 300;

/// Does one thing to the lab; `scenario` is the folder that files are taken from.
///
/// # Errors
/// The lab could not do it: no such host, no such service, no agent to signal.
pub fn perform(lab: &mut Lab, scenario: &Path, action: &ScenarioAction) -> Result<()> {
    match action {
        ScenarioAction::Kill(hosts) => kill_together(lab, hosts),
        ScenarioAction::PowerOff(hosts) => hosts.iter().try_for_each(|host| lab.machine(host)?.switch_off()),
        ScenarioAction::Boot(hosts) => hosts.iter().try_for_each(|host| lab.machine(host)?.switch_on()),
        ScenarioAction::Freeze(host) => lab.machine(host)?.set_frozen(true),
        ScenarioAction::Thaw(host) => lab.machine(host)?.set_frozen(false),
        ScenarioAction::Cut(one, others) => lab.network.partition(std::slice::from_ref(one), others),
        ScenarioAction::FlushFirewall(host) => lab.network.flush_firewall(host),
        ScenarioAction::CutOneWay(one, other) => lab.network.cut(one, other),
        ScenarioAction::LosePackets(percent, one, other) => lab.network.set_packet_loss(one, other, *percent),
        ScenarioAction::Unplug(hosts) => lab.network.unplug(hosts),
        ScenarioAction::Heal(end) => lab.network.heal(end.as_deref()),
        ScenarioAction::Bmc(host, knob) => turn(lab, host, knob),
        ScenarioAction::Agent(host, act) => agent(lab, host, *act),
        ScenarioAction::Service(service, act) => serve(lab, *service, *act),
        ScenarioAction::LoadFullConfig => lab.load_full_config(),
        ScenarioAction::SwapMachine(host) => lab.swap_machine(host),
        ScenarioAction::Disk(host, act) => disturb(&lab.machine(host)?.dir, *act),
        ScenarioAction::CapturePackets(time) => {
            lab.captured_packets.extend(packets::capture(&lab.network.netns("switch"), *time)?);
            if lab.captured_packets.is_empty() {
                Err(LabError::new("the intruder heard nothing"))
            } else {
                Ok(())
            }
        }
        ScenarioAction::ReplayPackets => packets::send(&lab.network.netns(INTRUDER), &lab.captured_packets),
        ScenarioAction::SendCorruptedPackets => {
            let hosts: Vec<_> = lab
                .captured_packets
                .iter()
                .map(|packet| packet.to)
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect();
            let mut noise = packets::corrupted_packets(&lab.captured_packets);
            noise.extend(packets::random_packets(&hosts, NONSENSE)?);
            packets::send(&lab.network.netns(INTRUDER), &noise)
        }
        ScenarioAction::InstallFile { file, host, name, mode } => {
            let (from, to) = (scenario.join(file), lab.config_path(host)?.join(name));
            match postgres::read_with_version(&from) {
                Ok(text) => shell::write(&to, &text, *mode),
                // A program keeps its mode.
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
        ScenarioAction::MeasureResources(time) => budget::check(lab, *time),
        ScenarioAction::Sleep(time) => {
            wait::pause(*time);
            Ok(())
        }
        // The player keeps the mark.
        ScenarioAction::SetMark => Ok(()),
    }
}

/// All at one instant, as far as this machine's cores allow.
fn kill_together(lab: &Lab, hosts: &[String]) -> Result<()> {
    let machines = hosts.iter().map(|host| lab.machine(host)).collect::<Result<Vec<_>>>()?;
    std::thread::scope(|scope| {
        let deaths: Vec<_> = machines.iter().map(|machine| scope.spawn(|| machine.switch_off())).collect();
        deaths.into_iter().try_for_each(|death| death.join().unwrap_or(Ok(())))
    })
}

fn turn(lab: &mut Lab, host: &str, knob: &BmcAction) -> Result<()> {
    let hosts = lab.hardware.hosts.clone();
    let end = format!("bmc-{host}");
    match knob {
        BmcAction::Delay(time) => lab.bmc(host)?.set_knob("delay", Some(&time.as_secs().to_string())),
        BmcAction::SwitchesAfter(time) => {
            lab.bmc(host)?.set_knob("switch", Some(&time.as_secs().to_string()))
        }
        BmcAction::ReadsOff(count) => lab.bmc(host)?.set_knob("wrong", Some(&count.to_string())),
        BmcAction::SetSensor(sensor, bits) => lab.bmc(host)?.set_knob(sensor, Some(&format!("{bits}\n"))),
        BmcAction::AckWithoutActing => lab.bmc(host)?.set_knob("lie", Some("")),
        BmcAction::Fail => lab.bmc(host)?.set_knob("fail", Some("")),
        BmcAction::BehaveNormally => {
            lab.network.heal(Some(&end))?;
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
        BmcAction::Unreachable => lab.network.partition(&[end], &hosts),
    }
}

fn agent(lab: &Lab, host: &str, act: AgentAction) -> Result<()> {
    match act {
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

fn serve(lab: &mut Lab, service: ServiceKind, act: ServiceAction) -> Result<()> {
    let service = match service {
        ServiceKind::Witness => lab.witness.as_mut().context("the witness (set `witness = true`)")?,
        ServiceKind::Broker => lab.broker.as_mut().context("the broker (set `witness = true`)")?,
    };
    match act {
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

fn disturb(host_dir: &Path, act: DiskAction) -> Result<()> {
    match act {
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
