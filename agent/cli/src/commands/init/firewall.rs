//! Which firewall a machine has, and its command that opens a port. Pure.

use std::collections::BTreeSet;

use crate::hand_back::shell_quote;
use crate::port_probe::Protocol;

/// Prints what [`Firewall::parse`] reads. ufw and firewalld make rules of nftables themselves, so they come first.
pub(super) const DETECT_SCRIPT: &str = "export LC_ALL=C; if ufw status | grep -qx 'Status: active'; then echo ufw; \
    elif firewall-cmd --quiet --state; then echo firewalld; else nft list chains || true; fi";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Firewall {
    Ufw,
    Firewalld,
    /// With the family, the table and the name of each chain that filters input. A packet has to pass all of them.
    Nftables(Vec<String>),
}

impl Firewall {
    /// `None`: no firewall was found.
    pub(super) fn parse(survey: &str) -> Option<Self> {
        let mut chains = Vec::new();
        let mut table = String::new();
        let mut chain = String::new();
        for line in survey.lines() {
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
            // A reload would drop the rules that are not permanent.
            Self::Firewalld => ["", " --permanent"]
                .map(|when| format!("firewall-cmd{when} --add-port={port}/{protocol}"))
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
    fn each_firewall_has_its_own_command() {
        let chain = |hook| {
            format!(
                "table inet filter {{\n\tchain {hook} {{\n\t\ttype filter hook {hook} priority filter; policy drop;\n\t}}\n}}\n"
            )
        };
        let command =
            |survey: &str| Some(Firewall::parse(survey)?.open_ports_command(&[(7411, Protocol::Udp)].into()));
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
