//! Chooses the advice to show when a command finds no running agent on this host.

use std::path::Path;

use palisade_os::config_file::{CONFIG_PATH, NO_CLUSTER_HINT, is_example};

/// The advice for a host that has Palisade's programs, but not the agent's systemd unit.
pub const NO_UNIT_HINT: &str = "palisade.service is missing, because `cargo install` installs only the programs. Install the package of Palisade, as \
     agent/manual/reference/packages.md of the sources describes";

/// The folders in which systemd looks for units.
const UNIT_FOLDERS: [&str; 5] = [
    "/etc/systemd/system",
    "/run/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];

/// Whether the agent's systemd unit is installed.
#[must_use]
pub fn has_agent_unit() -> bool {
    UNIT_FOLDERS.iter().any(|folder| Path::new(folder).join("palisade.service").exists())
}

/// Whether this host has a configuration other than the example.
#[must_use]
pub fn is_set_up() -> bool {
    // The file may be readable only by root, so any error other than `NotFound` counts as a configuration.
    match std::fs::read(CONFIG_PATH) {
        Ok(config) => !is_example(&String::from_utf8_lossy(&config)),
        Err(error) => error.kind() != std::io::ErrorKind::NotFound,
    }
}

/// Returns what the operator should do next to get an agent running on this host.
pub(crate) fn hint() -> &'static str {
    choose_hint(is_set_up(), has_agent_unit())
}

fn choose_hint(is_set_up: bool, has_unit: bool) -> &'static str {
    match (is_set_up, has_unit) {
        (false, _) => NO_CLUSTER_HINT,
        (true, false) => NO_UNIT_HINT,
        (true, true) => "Start it with `systemctl start palisade`",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An agent with the example configuration would exit immediately.
    #[test]
    fn starting_the_agent_is_advised_only_if_it_can_run() {
        let example = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../cross/debian/cluster.toml"));
        assert!(is_example(example) && !is_example(&format!("{example}\n[[host]]\nid = 0\n")));
        for (is_set_up, has_unit, advice) in [
            (false, true, "palisade init"),
            (false, false, "palisade init"),
            (true, false, "Install the package"),
            (true, true, "systemctl start palisade"),
        ] {
            assert!(choose_hint(is_set_up, has_unit).contains(advice), "{is_set_up} {has_unit}");
        }
    }
}
