//! The advice for a host on which no agent runs.

use std::path::Path;

use palisade_os::config_file::{CONFIG_PATH, NO_CLUSTER_HINT, is_example};

/// The way to the agent's unit, for a host that has only the programs.
pub const NO_UNIT_HINT: &str = "palisade.service is missing, because `cargo install` installs only the programs. Install the package of Palisade, as \
     agent/manual/reference/packages.md of the sources describes";

/// Where systemd finds units.
const UNITS: [&str; 5] = [
    "/etc/systemd/system",
    "/run/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];

/// Whether this host has the unit of the agent.
#[must_use]
pub fn has_agent_unit() -> bool {
    UNITS.iter().any(|folder| Path::new(folder).join("palisade.service").exists())
}

/// Whether this host has a configuration other than the example.
#[must_use]
pub fn is_set_up() -> bool {
    // Only root may be able to read the file. Then there is one.
    match std::fs::read(CONFIG_PATH) {
        Ok(config) => !is_example(&String::from_utf8_lossy(&config)),
        Err(error) => error.kind() != std::io::ErrorKind::NotFound,
    }
}

/// The next command on this host.
pub(crate) fn hint() -> &'static str {
    next(is_set_up(), has_agent_unit())
}

fn next(is_set_up: bool, has_unit: bool) -> &'static str {
    match (is_set_up, has_unit) {
        (false, _) => NO_CLUSTER_HINT,
        (true, false) => NO_UNIT_HINT,
        (true, true) => "Start it with `systemctl start palisade`",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Before there is a cluster, an agent would end at the example.
    #[test]
    fn an_agent_is_started_only_where_it_can_run() {
        let example = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../cross/debian/cluster.toml"));
        assert!(is_example(example) && !is_example(&format!("{example}\n[[host]]\nid = 0\n")));
        for (is_set_up, has_unit, advice) in [
            (false, true, "palisade init"),
            (false, false, "palisade init"),
            (true, false, "Install the package"),
            (true, true, "systemctl start palisade"),
        ] {
            assert!(next(is_set_up, has_unit).contains(advice), "{is_set_up} {has_unit}");
        }
    }
}
