//! The scripts for the machine with the table.

use palisade_config::{Nft, SshSettings};
use palisade_ladder::DeviceReading;

use super::table::{self, Table};
use crate::ssh::Point;

/// The command that lists the flowtables of a machine.
pub(crate) const FLOWTABLES: &str = "nft -j list flowtables";
/// The reason why a machine with a flowtable cannot block a host.
pub(crate) const FLOWTABLE: &str = "the machine that should block the host's packets has a flowtable, which lets packets bypass all rules and routes. Remove the flowtable";

/// The settings of a device of kind `nft`, and the packets that its rules let through.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NftPoint {
    settings: Nft,
    spared: Vec<u16>,
}

impl NftPoint {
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

impl Point for NftPoint {
    type View = Table;

    fn ssh(&self) -> Option<&SshSettings> {
        self.settings.ssh.as_ref()
    }

    fn questions(&self) -> Vec<String> {
        vec![
            // A table that is not there is no error: nobody has been cut here yet.
            "tables=$(nft list tables inet) || return $?\n\
             if echo \"$tables\" | grep -qx 'table inet palisade'; then nft -j list table inet palisade; fi"
                .to_owned(),
            FLOWTABLES.to_owned(),
        ]
    }

    fn view(&self, answers: &[String]) -> Result<Table, String> {
        let [table, flowtables] = answers else {
            return Err("the answer of the shell about nftables is incomplete".to_owned());
        };
        table::read(table, flowtables, &self.spared)
    }

    fn reading(&self, view: &Table) -> DeviceReading {
        view.reading(&self.settings.addresses)
    }

    fn hindrance(&self, view: &Table) -> Option<String> {
        view.has_flowtable().then(|| FLOWTABLE.to_owned())
    }

    fn cut(&self, _view: &Table) -> String {
        script(&table::cut(&self.settings.addresses, &self.spared))
    }

    fn open(&self, _view: &Table) -> String {
        script(&table::open(&self.settings.addresses, &self.spared))
    }

    fn subject(&self) -> String {
        subject(&self.settings.addresses)
    }
}

/// Whose addresses they are, for people.
pub(crate) fn subject(addresses: &[impl ToString]) -> String {
    let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    format!("for {}", addresses.join(", "))
}

/// One transaction: all of it, or nothing.
fn script(text: &str) -> String {
    format!("nft -f - <<'END'\n{text}END")
}
