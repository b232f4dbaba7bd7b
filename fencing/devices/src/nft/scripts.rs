//! Provides the shell scripts that query, block and unblock a host with `nft`.

use palisade_config::{Nft, SshSettings};
use palisade_ladder::DeviceReading;

use super::table::{self, NftTable};
use crate::ssh::HostBlocker;

/// The command that lists the flowtables of a machine.
pub(crate) const LIST_FLOWTABLES: &str = "nft -j list flowtables";
/// The error message for a machine that cannot block a host, because it has a flowtable.
pub(crate) const FLOWTABLE_OBSTACLE: &str = "the machine that should block the host's packets has a flowtable, which lets packets bypass all rules and routes. Remove the flowtable";

/// Blocks a host with nftables, except for the packets on the exempt ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NftBlocker {
    settings: Nft,
    exempt_ports: Vec<u16>,
}

impl NftBlocker {
    /// Creates the blocker. `exempt_ports` matters only if the rules go into the local host's own firewall.
    /// The list then holds the local UDP ports for cluster heartbeats, which stay open so that the blocked
    /// host and the local host can still exchange heartbeats. No other program uses these ports.
    #[must_use]
    pub fn new(settings: Nft, exempt_ports: &[u16]) -> Self {
        let mut exempt_ports = exempt_ports.to_vec();
        exempt_ports.sort_unstable();
        exempt_ports.dedup();
        Self { settings, exempt_ports }
    }
}

impl HostBlocker for NftBlocker {
    type State = NftTable;

    fn ssh(&self) -> Option<&SshSettings> {
        self.settings.ssh.as_ref()
    }

    fn query_scripts(&self) -> Vec<String> {
        vec![
            // A missing table is not an error, and only means that no host has been blocked yet.
            "tables=$(nft list tables inet) || return $?\n\
             if echo \"$tables\" | grep -qx 'table inet palisade'; then nft -j list table inet palisade; fi"
                .to_owned(),
            LIST_FLOWTABLES.to_owned(),
        ]
    }

    fn parse_state(&self, outputs: &[String]) -> Result<NftTable, String> {
        let [table, flowtables] = outputs else {
            return Err("the nftables output from the remote shell is incomplete".to_owned());
        };
        table::parse_table(table, flowtables, &self.exempt_ports)
    }

    fn reading(&self, state: &NftTable) -> DeviceReading {
        state.reading(&self.settings.addresses)
    }

    fn obstacle(&self, state: &NftTable) -> Option<String> {
        if state.has_flowtable() { Some(FLOWTABLE_OBSTACLE.to_owned()) } else { None }
    }

    fn block_script(&self, _state: &NftTable) -> String {
        transaction_script(&table::block_transaction(&self.settings.addresses, &self.exempt_ports))
    }

    fn unblock_script(&self, _state: &NftTable) -> String {
        transaction_script(&table::unblock_transaction(&self.settings.addresses, &self.exempt_ports))
    }

    fn describe_target(&self) -> String {
        describe_addresses(&self.settings.addresses)
    }
}

/// Lists the addresses of a blocked host, for messages.
pub(crate) fn describe_addresses(addresses: &[impl ToString]) -> String {
    let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    format!("for {}", addresses.join(", "))
}

/// Returns a script that applies all commands of `transaction` atomically.
fn transaction_script(transaction: &str) -> String {
    format!("nft -f - <<'END'\n{transaction}END")
}
