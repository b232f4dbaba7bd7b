//! Chooses the advice to show when a command finds no running agent on this host.

use std::path::Path;

use palisade_config::Cluster;
use palisade_os::config_file::accepted::ACCEPTED_CONFIG_PATH;
use palisade_os::config_file::{CONFIG_PATH, NO_CLUSTER_HINT, is_example, read_text};

/// The advice for a host that has Palisade's programs, but not the agent's systemd unit.
pub const NO_UNIT_HINT: &str = "palisade.service is missing, because `cargo install` installs only the programs. Install the Palisade package, as described in agent/manual/reference/packages.md in the source tree";

/// The link that `palisade start` creates when it enables the agent's unit.
const ENABLED_UNIT_LINK: &str = "/etc/systemd/system/multi-user.target.wants/palisade.service";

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

/// How far the setup of this host has come.
enum SetupState {
    NoCluster,
    NoUnit,
    /// The configuration has an error, on this line if it has a single location. There is no earlier
    /// configuration that the agent could use instead.
    InvalidConfig(Option<usize>),
    NeverStarted,
    Complete,
}

/// Returns what the operator should do next to get an agent running on this host.
pub(crate) fn hint() -> String {
    hint_for(&read_setup_state())
}

fn read_setup_state() -> SetupState {
    if !is_set_up() {
        return SetupState::NoCluster;
    }
    if !has_agent_unit() {
        return SetupState::NoUnit;
    }
    // The agent keeps a copy of each configuration that it accepts, and falls back on it. A user who may not
    // look for that copy gets the usual advice.
    if Path::new(ACCEPTED_CONFIG_PATH).try_exists().unwrap_or(true) {
        return SetupState::Complete;
    }
    if let Ok(text) = read_text(Path::new(CONFIG_PATH))
        && let Err(error) = Cluster::parse(&text, CONFIG_PATH)
    {
        return SetupState::InvalidConfig(error.line_column().map(|(line, _)| line));
    }
    if Path::new(ENABLED_UNIT_LINK).is_symlink() { SetupState::Complete } else { SetupState::NeverStarted }
}

fn hint_for(state: &SetupState) -> String {
    match state {
        SetupState::NoCluster => NO_CLUSTER_HINT.to_owned(),
        SetupState::NoUnit => NO_UNIT_HINT.to_owned(),
        SetupState::InvalidConfig(line) => {
            let place = line.map_or_else(|| "an error in".to_owned(), |line| format!("line {line} of"));
            format!(
                "The agent cannot start because of {place} {CONFIG_PATH}. Run `palisade check config` for details"
            )
        }
        SetupState::NeverStarted => "To start the new cluster, run `palisade start`".to_owned(),
        SetupState::Complete => "Start it with `systemctl start palisade`".to_owned(),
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
        for (state, advice) in [
            (SetupState::NoCluster, "palisade init"),
            (SetupState::NoUnit, "Install the Palisade package"),
            (SetupState::InvalidConfig(Some(86)), "because of line 86 of /etc/palisade/cluster.toml"),
            (SetupState::InvalidConfig(None), "because of an error in /etc/palisade/cluster.toml"),
            (SetupState::NeverStarted, "`palisade start`"),
            (SetupState::Complete, "systemctl start palisade"),
        ] {
            assert!(hint_for(&state).contains(advice), "{advice}");
        }
    }
}
