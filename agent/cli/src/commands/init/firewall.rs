//! Recognises a machine's firewall, and builds the shell command that opens ports in it. This module does no
//! I/O.

use std::collections::BTreeSet;

use crate::hand_back::shell_quote;
use crate::port_probe::Protocol;

/// A shell script whose output [`Firewall::parse`] reads. The script checks for ufw and firewalld first,
/// because both create nftables rules of their own.
pub(super) const DETECT_SCRIPT: &str = "export LC_ALL=C; if ufw status | grep -qx 'Status: active'; then echo ufw; \
    elif firewall-cmd --quiet --state; then echo firewalld; else nft list chains || true; fi";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Firewall {
    Ufw,
    Firewalld,
    /// Holds `FAMILY TABLE CHAIN` for each chain that filters input. A packet has to pass all of these
    /// chains.
    Nftables(Vec<String>),
}

impl Firewall {
    /// Parses the output of [`DETECT_SCRIPT`]. Returns `None` if the machine has no firewall that filters
    /// input.
    pub(super) fn parse(script_output: &str) -> Option<Self> {
        let mut chains = Vec::new();
        let mut table = String::new();
        let mut chain = String::new();
        for line in script_output.lines() {
            match line.split_whitespace().collect::<Vec<_>>().as_slice() {
                ["ufw"] => return Some(Self::Ufw),
                ["firewalld"] => return Some(Self::Firewalld),
                ["table", family, name, ..] => {
                    table = format!("{} {}", shell_quote(family), shell_quote(name))
                }
                ["chain", name, ..] => chain = shell_quote(name),
                ["type", "filter", "hook", "input", ..] => chains.push(format!("{table} {chain}")),
                _ => {}
            }
        }
        if chains.is_empty() { None } else { Some(Self::Nftables(chains)) }
    }

    /// Whether the effect of [`Self::open_ports_command`] outlasts a reboot.
    pub(super) fn is_persistent(&self) -> bool {
        match self {
            Self::Ufw | Self::Firewalld => true,
            Self::Nftables(_) => false,
        }
    }

    pub(super) fn open_ports_command(&self, ports: &BTreeSet<(u16, Protocol)>) -> String {
        let commands = ports.iter().flat_map(|(port, protocol)| match self {
            Self::Ufw => vec![format!("ufw allow {port}/{protocol}")],
            // Add the port to both the runtime and the permanent configuration. This avoids `firewall-cmd
            // --reload`, which would drop the operator's other runtime rules.
            Self::Firewalld => ["", " --permanent"]
                .map(|permanent_flag| format!("firewall-cmd{permanent_flag} --add-port={port}/{protocol}"))
                .to_vec(),
            Self::Nftables(chains) => chains
                .iter()
                .map(|chain| format!("nft insert rule {chain} {protocol} dport {port} accept"))
                .collect(),
        });
        commands.collect::<Vec<_>>().join(" && ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_ports_command_matches_the_detected_firewall() {
        let chain = |hook| {
            format!(
                "table inet filter {{\n\tchain {hook} {{\n\t\ttype filter hook {hook} priority filter; policy drop;\n\t}}\n}}\n"
            )
        };
        let command = |script_output: &str| {
            Some(Firewall::parse(script_output)?.open_ports_command(&[(7411, Protocol::Udp)].into()))
        };
        assert_eq!(command("ufw\n").unwrap(), "ufw allow 7411/udp");
        assert_eq!(
            command("firewalld\n").unwrap(),
            "firewall-cmd --add-port=7411/udp && firewall-cmd --permanent --add-port=7411/udp"
        );
        assert_eq!(
            command(&chain("input")).unwrap(),
            "nft insert rule inet filter input udp dport 7411 accept"
        );
        assert_eq!(command(&chain("forward")), None);
    }
}
