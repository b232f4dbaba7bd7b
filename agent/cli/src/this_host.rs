//! The facts that commands find out about the host on which they run.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use palisade_config::part::HandOverInstructions;
use palisade_config::{Cluster, Workload};
use palisade_os::config_file;
use palisade_os::program::{self, ProgramErrorKind, ProgramOutput, TimeLimit};
use palisade_os::systemd::{self, SYSTEMCTL};

use super::command::CommandError;

/// Where agents listen by default.
pub(crate) const DEFAULT_AGENT_PORT: u16 = 7411;
/// Where BMCs do (IPMI 2.0, 13.1.2).
pub(crate) const BMC_PORT: u16 = 623;
/// Interfaces between a host and its own guests and containers.
const INNER: [&str; 8] = ["docker", "virbr", "veth", "cni", "podman", "lxc", "tap", "br-"];

/// This host's name, without its domain.
pub(crate) fn host_name() -> Result<String, CommandError> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok();
    name.and_then(|name| Some(name.trim().split('.').next()?.to_owned())).ok_or_else(|| {
        CommandError::failed("this host has no host name. Set one with `hostnamectl set-hostname NAME`")
    })
}

/// The addresses that other machines could reach, each with the first address of its network. Those of workloads are left out, because they
/// move on to other hosts.
pub(crate) fn addresses_with_networks() -> Result<Vec<(Ipv4Addr, Ipv4Addr)>, CommandError> {
    let found = getifaddrs().map_err(|error| CommandError::failed(format!("no interfaces: {error}")))?;
    let outer = found.filter(|interface| {
        interface.flags.contains(InterfaceFlags::IFF_UP)
            && !interface.flags.contains(InterfaceFlags::IFF_LOOPBACK)
            && !INNER.iter().any(|inner| interface.interface_name.starts_with(inner))
    });
    let addresses = outer.filter_map(|interface| {
        let address = interface.address.as_ref()?.as_sockaddr_in()?.ip();
        let mask = interface.netmask.as_ref().and_then(|mask| mask.as_sockaddr_in()).map(|mask| mask.ip());
        Some((
            address,
            Ipv4Addr::from_bits(address.to_bits() & mask.unwrap_or(Ipv4Addr::BROADCAST).to_bits()),
        ))
    });
    let usable = config_file::accepted::load_usable(Path::new(config_file::CONFIG_PATH));
    let workloads = usable.iter().flat_map(|usable| &usable.config.cluster().workloads);
    let moving: Vec<_> = workloads.flat_map(Workload::addresses).collect();
    Ok(addresses.filter(|(address, _)| !moving.contains(&IpAddr::V4(*address))).collect())
}

/// The own address from which this host reaches another one.
pub(crate) fn source_address_for(peer: IpAddr) -> io::Result<IpAddr> {
    let any: IpAddr =
        if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    // Nothing is sent: the kernel chooses the address that it would send from.
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((peer, DEFAULT_AGENT_PORT))?;
    Ok(socket.local_addr()?.ip())
}

/// Asks a program a question, in English. `None`: the program is not installed.
fn ask(program: &str, arguments: &[&str]) -> Result<Option<ProgramOutput>, String> {
    match program::output(Command::new(program).args(arguments).env("LC_ALL", "C"), TimeLimit::QUICK_QUERY) {
        Err(program::ProgramError { kind: ProgramErrorKind::NotStarted(error), .. })
            if error.kind() == io::ErrorKind::NotFound =>
        {
            Ok(None)
        }
        output => Ok(Some(output?)),
    }
}

/// The configuration without the parts of workloads that exist only at the other site.
pub(crate) fn without_other_site_parts(cluster: &Cluster) -> Arc<Cluster> {
    let whole = Arc::new(cluster.clone());
    palisade_agent::identity::find_local_host(cluster)
        .map_or_else(|| Arc::clone(&whole), |me| whole.with_parts_at_site_of(me.id))
}

/// The parts of workloads that run on this host, each with its workload and how it is ended.
pub(crate) fn running_parts(cluster: &Cluster) -> Result<Vec<(&Workload, HandOverInstructions)>, String> {
    let mut running = Vec::new();
    for workload in &cluster.workloads {
        for part in workload.parts.iter().filter_map(|part| part.kind.hand_over_instructions()) {
            if is_part_running(&part)? {
                running.push((workload, part));
            }
        }
    }
    Ok(running)
}

/// Whether a part runs on this host now. A program that is not installed runs nothing.
pub(crate) fn is_part_running(
    HandOverInstructions {
        description: what,
        status_command: question,
        running_output: runs,
        running_file: file,
        ..
    }: &HandOverInstructions,
) -> Result<bool, String> {
    let question: Vec<&str> = question.iter().map(String::as_str).collect();
    let Some((program, arguments)) = question.split_first() else { return Ok(false) };
    let unknown = |why| format!("this host cannot tell whether {what} runs: {why}");
    let Some(output) = ask(program, arguments).map_err(unknown)? else { return Ok(false) };
    // `systemctl is-active` also fails for a unit that does not run, but then prints its state.
    let has_failed = match *program {
        SYSTEMCTL => output.stdout.trim().is_empty() && systemd::is_booted(),
        "podman" => !output.status.success(),
        _ => false,
    };
    if has_failed || output.status.code().is_none() {
        return Err(unknown(format!("{program}: {}", output.status)));
    }
    let has_file = || file.as_ref().is_some_and(|file| Path::new(file).exists());
    Ok(output.stdout.lines().any(|line| line.trim() == runs) || (!output.status.success() && has_file()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `virsh` translates the state of a domain.
    #[test]
    fn programs_answer_in_english() {
        assert_eq!(ask("sh", &["-c", "echo $LC_ALL"]).unwrap().unwrap().stdout, "C\n");
    }

    #[test]
    fn a_program_that_fails_does_not_mean_that_nothing_runs() {
        for (script, file, expected) in [
            ("echo db", "/missing", Some(true)),
            ("echo other", "/", Some(false)),
            ("exit 1", "/missing", Some(false)),
            ("exit 1", "/", Some(true)),
            ("kill -9 $$", "/missing", None),
        ] {
            let (ask, file) = (["sh", "-c", script].map(str::to_owned).to_vec(), Some(file.to_owned()));
            let part = HandOverInstructions {
                description: String::new(),
                status_command: ask,
                running_output: "db".to_owned(),
                running_file: file,
                stop_command: String::new(),
            };
            assert_eq!(is_part_running(&part).ok(), expected, "{script}");
        }
    }
}
