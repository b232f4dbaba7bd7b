//! Simulates a managed switch by running net-snmp's `snmpd` in the bridges' namespace. The hosts' veth
//! interfaces, such as `a-1`, appear as the switch's ports, and disabling a port over SNMP takes the
//! interface down.

use std::fmt::Write as _;

use super::error::{Context, Result};
use super::hardware::{LabHardware, SnmpSpec};
use super::network::{self, LabNetwork};
use super::shell;

/// The switch's management address on the first bridge. A host can reach it only through its own port.
pub const SWITCH_ADDRESS: &str = "10.77.1.252";
/// The SNMPv3 user who may disable ports.
const USER: &str = "palisade";
/// The authentication and privacy passwords, each with its file name in `/etc/palisade`.
pub const SECRETS: [(&str, &str); 2] =
    [("switch.auth", "nQ4w-switch-auth"), ("switch.priv", "kT9c-switch-priv")];
/// The OID of `ifAlias` in IF-MIB, to which a port's index is appended.
const IF_ALIAS_OID: &str = "1.3.6.1.2.1.31.1.1.1.18";

/// Returns the text of `snmpd.conf`: one user with write access, who must use authentication and encryption.
#[must_use]
pub fn config() -> String {
    let [(_, auth), (_, privacy)] = SECRETS;
    format!(
        "agentaddress udp:{SWITCH_ADDRESS}:161\ncreateUser {USER} SHA-256 \"{auth}\" AES \"{privacy}\"\nrwuser {USER} priv\n"
    )
}

/// Returns a `[[device]]` table for each port of `host`. If [`SnmpSpec::ports_taken_from`] lists the host,
/// the tables deliberately use another host's ports.
#[must_use]
pub fn device_config(snmp: &SnmpSpec, host: &str, links: usize) -> String {
    let port_owner = snmp.ports_taken_from.get(host).map_or(host, String::as_str);
    let mut devices = String::new();
    for (link, port) in (1..).zip(network::bridge_ports(port_owner, links)) {
        let _ = writeln!(
            devices,
            "[[device]]\nname = \"port-{host}-{link}\"\nkind = \"switch\"\nfences = \"{host}\"\naddress = \"{SWITCH_ADDRESS}:161\"\n\
             port = \"{port}\"\nuser = \"{USER}\"\nauth_password = {{ file = \"/etc/palisade/switch.auth\" }}\n\
             priv_password = {{ file = \"/etc/palisade/switch.priv\" }}\n{}",
            snmp.settings
        );
    }
    devices
}

/// Sets the alias of each port to the name of its host, as an operator would.
///
/// # Errors
/// A port does not exist, or `snmpset` (package snmp) is missing or fails.
pub fn name_ports(network: &LabNetwork, hardware: &LabHardware) -> Result<()> {
    let switch = network.netns("switch");
    let interfaces = shell::run("ip", &["-n", &switch, "-o", "link", "show"])?;
    let [(_, auth), (_, privacy)] = SECRETS;
    let login = [
        "-v3",
        "-l",
        "authPriv",
        "-u",
        USER,
        "-a",
        "SHA-256",
        "-A",
        auth,
        "-x",
        "AES",
        "-X",
        privacy,
        SWITCH_ADDRESS,
    ];
    let (netns_argument, mut objects) = (format!("--net=/run/netns/{switch}"), Vec::new());
    for host in &hardware.hosts {
        for port in network::bridge_ports(host, hardware.links) {
            // A line looks like `7: a-1@if2: <BROADCAST,...`.
            let line = interfaces.lines().find(|line| line.contains(&format!(": {port}@")));
            let index = line.and_then(|line| line.split(':').next()).context(format!("port {port}"))?;
            objects.extend([format!("{IF_ALIAS_OID}.{index}"), "s".into(), host.clone()]);
        }
    }
    let mut arguments = vec![netns_argument.as_str(), "env", "MIBS=", "snmpset"];
    arguments.extend(login);
    arguments.extend(objects.iter().map(String::as_str));
    shell::run("nsenter", &arguments).map(drop)
}

/// Whether a port is up according to the kernel, regardless of what `snmpd` reports.
///
/// # Errors
/// No such port.
pub fn is_port_open(network: &LabNetwork, port: &str) -> Result<bool> {
    let interface = shell::run("ip", &["-n", &network.netns("switch"), "-o", "link", "show", "dev", port])?;
    Ok(interface.contains(",UP"))
}
