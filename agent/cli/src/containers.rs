//! Hands Docker and Podman containers over to the cluster, and back to the administrator.
//!
//! While the cluster manages a container, nothing else may start it. So its restart policy is removed and its
//! *wrapper units* (systemd units that start it) are disabled. Both are saved as [`OriginalSettings`], so
//! that they can be restored later.

mod compose_file;
mod engine;
mod local_mounts;
mod survey;
mod unit_settings;

use palisade_agent::run::RUN_DIR;
use palisade_agent::workload::WorkloadOptions;
use palisade_agent::workload::container::{self, OriginalSettings, base_arguments};
use palisade_config::part::ContainerSet;
use palisade_os::systemd::unit_property;

use crate::hand_back::shell_quote;

pub(crate) use survey::{
    ContainerPresence, ContainerSource, ContainerSurvey, EngineFinding, WrapperUnit, survey,
};

/// Returns the wrapper units of these containers on this host, and saves which of them are enabled.
pub(crate) fn record_wrapper_units(set: &ContainerSet) -> Result<Vec<String>, String> {
    let units = Vec::from_iter(container::wrapping_units(set)?);
    let mut enabled = Vec::new();
    for unit in &units {
        if unit_property(unit, "UnitFileState")?.as_deref() == Some("enabled") {
            enabled.push(unit.clone());
        }
    }
    OriginalSettings::update(set, |settings| settings.units.extend(enabled))?;
    Ok(units)
}

/// Makes sure that the containers will start at boot after they have been handed back. If this host has no
/// saved restart policy or unit for them, all of their wrapper units are saved as enabled. This is needed if
/// the containers originally ran on another host.
pub(crate) fn ensure_start_at_boot(set: &ContainerSet) -> Result<(), String> {
    let units = container::wrapping_units(set)?;
    OriginalSettings::update(set, |settings| {
        if settings.restart_policies.is_empty() && settings.units.is_empty() {
            settings.units.extend(units);
        }
    })
}

/// Removes the restart policies of these containers, and stops them.
pub(crate) fn take_over(set: ContainerSet) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("cannot stop {set}: {error}"))?;
    runtime.block_on(container::take_over(set, WorkloadOptions::for_command(RUN_DIR.into())))
}

/// Returns the shell command that starts these containers, and restores their restart policies and units. The
/// command must run on one host only, after the agent has released the workload.
pub(crate) fn hand_back_command(set: &ContainerSet) -> String {
    match OriginalSettings::read(set) {
        Ok(original) => restoring_command(set, &original),
        Err(reason) => format!(
            "{} # and restore the restart policies by hand: {reason}",
            restoring_command(set, &OriginalSettings::default())
        ),
    }
}

fn restoring_command(set: &ContainerSet, original: &OriginalSettings) -> String {
    let engine = set.engine();
    let mut commands = match set {
        ContainerSet::Single(_, name) => vec![format!("{} start {name}", engine.command())],
        ContainerSet::Project(compose) => {
            let argv = base_arguments(engine, &compose.file, Some(&compose.project));
            let argv: Vec<String> = argv.iter().map(|argument| shell_quote(argument)).collect();
            vec![
                format!("cd {}", shell_quote(&compose.folder().to_string_lossy())),
                format!("{} up -d", argv.join(" ")),
            ]
        }
    };
    for (name, original) in &original.restart_policies {
        commands.push(format!(
            "{} update --restart={} {}",
            engine.command(),
            shell_quote(&original.policy),
            shell_quote(name)
        ));
    }
    commands
        .extend(original.units.iter().map(|unit| format!("systemctl enable --now {}", shell_quote(unit))));
    commands.join(" && ")
}

#[cfg(test)]
mod tests {
    use palisade_config::part::{Compose, ContainerEngine};

    use super::*;

    #[test]
    fn restoring_command_restores_restart_policies_and_units() {
        let file = "/opt/my wiki/prod.yaml".into();
        let set = ContainerSet::Project(Compose {
            file,
            project: "wiki".to_owned(),
            engine: ContainerEngine::Docker,
        });
        let saved = r#"{"restart_policies":{"wiki-db-1":{"id":"c0ffee","policy":"always"}},"units":["wiki.service"]}"#;
        assert_eq!(
            restoring_command(&set, &serde_json::from_str(saved).unwrap()),
            "cd '/opt/my wiki' && docker compose -f '/opt/my wiki/prod.yaml' -p wiki up -d && \
             docker update --restart=always wiki-db-1 && systemctl enable --now wiki.service"
        );
    }
}
