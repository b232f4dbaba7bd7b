//! The scripts for the machine with the table.

use palisade_config::{Nft, SshSettings};
use palisade_ladder::DeviceReading;

use super::table::{self, NftTable};
use crate::ssh::HostBlocker;

/// The command that lists the flowtables of a machine.
pub(crate) const LIST_FLOWTABLES: &str = "nft -j list flowtables";
/// The reason why a machine with a flowtable cannot block a host.
pub(crate) const FLOWTABLE_OBSTACLE: &str = "the machine that should block the host's packets has a flowtable, which lets packets bypass all rules and routes. Remove the flowtable";

/// The settings of a device of kind `nft`, and the packets that its rules let through.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NftBlocker {
    settings: Nft,
    spared: Vec<u16>,
}

impl NftBlocker {
    /// `spared`: this host's own UDP ports for heartbeats, if this host is a peer of the fenced host and blocks it in its own firewall.
    /// The two hosts still exchange heartbeats then. Each port belongs to one program alone.
    #[must_use]
    pub fn new(settings: Nft, spared: &[u16]) -> Self {
        let mut spared = spared.to_vec();
        spared.sort_unstable();
        spared.dedup();
        Self { settings, spared }
    }
}

impl HostBlocker for NftBlocker {
    type State = NftTable;

    fn ssh(&self) -> Option<&SshSettings> {
        self.settings.ssh.as_ref()
    }

    fn query_scripts(&self) -> Vec<String> {
        vec![
            // A table that is not there is no error: nobody has been cut here yet.
            "tables=$(nft list tables inet) || return $?\n\
             if echo \"$tables\" | grep -qx 'table inet palisade'; then nft -j list table inet palisade; fi"
                .to_owned(),
            LIST_FLOWTABLES.to_owned(),
        ]
    }

    fn parse_state(&self, answers: &[String]) -> Result<NftTable, String> {
        let [table, flowtables] = answers else {
            return Err("the answer of the shell about nftables is incomplete".to_owned());
        };
        table::parse_table(table, flowtables, &self.spared)
    }

    fn reading(&self, view: &NftTable) -> DeviceReading {
        view.reading(&self.settings.addresses)
    }

    fn obstacle(&self, view: &NftTable) -> Option<String> {
        view.has_flowtable().then(|| FLOWTABLE_OBSTACLE.to_owned())
    }

    fn block_script(&self, _view: &NftTable) -> String {
        script(&table::block_transaction(&self.settings.addresses, &self.spared))
    }

    fn unblock_script(&self, _view: &NftTable) -> String {
        script(&table::unblock_transaction(&self.settings.addresses, &self.spared))
    }

    fn describe_target(&self) -> String {
        describe_addresses(&self.settings.addresses)
    }
}

/// Whose addresses they are, for people.
pub(crate) fn describe_addresses(addresses: &[impl ToString]) -> String {
    let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    format!("for {}", addresses.join(", "))
}

/// One transaction: all of it, or nothing.
fn script(text: &str) -> String {
    format!("nft -f - <<'END'\n{text}END")
}
