//! Queries about the host on which the command runs: its name, its addresses, and which workload parts are
//! running on it.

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

/// The port on which agents listen by default.
pub(crate) const DEFAULT_AGENT_PORT: u16 = 7411;
/// The port for IPMI over LAN (IPMI 2.0, section 13.1.2).
pub(crate) const BMC_PORT: u16 = 623;
/// Name prefixes of interfaces that only connect a host to its own VMs and containers.
const INTERNAL_INTERFACE_PREFIXES: [&str; 8] =
    ["docker", "virbr", "veth", "cni", "podman", "lxc", "tap", "br-"];

/// This host's name, without its domain.
pub(crate) fn host_name() -> Result<String, CommandError> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok();
    name.and_then(|name| Some(name.trim().split('.').next()?.to_owned())).ok_or_else(|| {
        CommandError::failed("this host has no host name. Set one with `hostnamectl set-hostname NAME`")
    })
}

/// Returns the addresses that other machines could reach, each with its network address. Virtual IPs are
/// excluded, because they move between hosts.
pub(crate) fn addresses_with_networks() -> Result<Vec<(Ipv4Addr, Ipv4Addr)>, CommandError> {
    let interfaces = getifaddrs()
        .map_err(|error| CommandError::failed(format!("cannot list the network interfaces: {error}")))?;
    let external = interfaces.filter(|interface| {
        interface.flags.contains(InterfaceFlags::IFF_UP)
            && !interface.flags.contains(InterfaceFlags::IFF_LOOPBACK)
            && !INTERNAL_INTERFACE_PREFIXES.iter().any(|prefix| interface.interface_name.starts_with(prefix))
    });
    let addresses = external.filter_map(|interface| {
        let address = interface.address.as_ref()?.as_sockaddr_in()?.ip();
        let mask = interface.netmask.as_ref().and_then(|mask| mask.as_sockaddr_in()).map(|mask| mask.ip());
        Some((
            address,
            Ipv4Addr::from_bits(address.to_bits() & mask.unwrap_or(Ipv4Addr::BROADCAST).to_bits()),
        ))
    });
    let usable = config_file::accepted::load_usable(Path::new(config_file::CONFIG_PATH));
    let workloads = usable.iter().flat_map(|usable| &usable.config.cluster().workloads);
    let virtual_ips: Vec<_> = workloads.flat_map(Workload::addresses).collect();
    Ok(addresses.filter(|(address, _)| !virtual_ips.contains(&IpAddr::V4(*address))).collect())
}

/// Returns the source address that this host would use to reach `peer`.
pub(crate) fn source_address_for(peer: IpAddr) -> io::Result<IpAddr> {
    let any: IpAddr =
        if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    // Connecting a UDP socket sends nothing, but makes the kernel choose the source address.
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((peer, DEFAULT_AGENT_PORT))?;
    Ok(socket.local_addr()?.ip())
}

/// Runs a program in the C locale, so that its output can be parsed. Returns `None` if it is not installed.
fn run_query(program: &str, arguments: &[&str]) -> Result<Option<ProgramOutput>, String> {
    match program::output(Command::new(program).args(arguments).env("LC_ALL", "C"), TimeLimit::QUICK_QUERY) {
        Err(program::ProgramError { kind: ProgramErrorKind::NotStarted(error), .. })
            if error.kind() == io::ErrorKind::NotFound =>
        {
            Ok(None)
        }
        output => Ok(Some(output?)),
    }
}

/// Returns the configuration without the workload parts that exist only at the other site.
pub(crate) fn without_other_site_parts(cluster: &Cluster) -> Arc<Cluster> {
    let full_cluster = Arc::new(cluster.clone());
    palisade_agent::identity::find_local_host(cluster).map_or_else(
        || Arc::clone(&full_cluster),
        |local_host| full_cluster.with_parts_at_site_of(local_host.id),
    )
}

/// Returns the parts that are running on this host, each with its workload and the instructions for stopping
/// it.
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

/// Returns the names of the workloads that have a part running on this host.
pub(crate) fn running_workloads(cluster: &Cluster) -> Result<Vec<String>, String> {
    let cluster = without_other_site_parts(cluster);
    Ok(running_parts(&cluster)?.iter().map(|(workload, _)| workload.name.clone()).collect())
}

/// Whether a part is running on this host. A part whose status program is not installed counts as stopped.
pub(crate) fn is_part_running(part: &HandOverInstructions) -> Result<bool, String> {
    let HandOverInstructions { description, status_command, running_output, running_file, .. } = part;
    let argv: Vec<&str> = status_command.iter().map(String::as_str).collect();
    let Some((program, arguments)) = argv.split_first() else { return Ok(false) };
    let unknown_state_error =
        |reason| format!("this host cannot tell whether {description} is running: {reason}");
    let Some(output) = run_query(program, arguments).map_err(unknown_state_error)? else { return Ok(false) };

    let has_failed = match *program {
        // `systemctl is-active` also exits with an error for a stopped unit, but then it prints the state.
        SYSTEMCTL => output.stdout.trim().is_empty() && systemd::is_booted(),
        "podman" => !output.status.success(),
        _ => false,
    };
    if has_failed || output.status.code().is_none() {
        return Err(unknown_state_error(format!("{program}: {}", output.status)));
    }

    // If the program fails, for example because its daemon is down, a state file can still show that the part
    // runs.
    let has_file = || running_file.as_ref().is_some_and(|file| Path::new(file).exists());
    Ok(output.stdout.lines().any(|line| line.trim() == running_output)
        || (!output.status.success() && has_file()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `virsh` would otherwise translate the state of a domain.
    #[test]
    fn queries_run_in_the_c_locale() {
        assert_eq!(run_query("sh", &["-c", "echo $LC_ALL"]).unwrap().unwrap().stdout, "C\n");
    }

    #[test]
    fn failed_status_command_falls_back_to_the_state_file() {
        for (script, file, expected) in [
            ("echo db", "/missing", Some(true)),
            ("echo other", "/", Some(false)),
            ("exit 1", "/missing", Some(false)),
            ("exit 1", "/", Some(true)),
            ("kill -9 $$", "/missing", None),
        ] {
            let part = HandOverInstructions {
                description: String::new(),
                status_command: ["sh", "-c", script].map(str::to_owned).to_vec(),
                running_output: "db".to_owned(),
                running_file: Some(file.to_owned()),
                stop_command: String::new(),
            };
            assert_eq!(is_part_running(&part).ok(), expected, "{script}");
        }
    }
}
