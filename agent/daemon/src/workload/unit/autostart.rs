//! Determines whether systemd would start a unit without the agent, and tells the operator how to prevent
//! that. A unit that starts at boot could run on two hosts at once (SAFE-9).

use std::path::Path;

use palisade_os::file;

use super::super::Autostart;
use crate::bus::UnitFileState;

/// Determines whether systemd would start `unit` by itself. SAFE-9: the unit file state alone is not enough.
/// A unit that is not enabled still starts with any unit that wants, requires, upholds or triggers it. Such
/// units are passed in `activating_units`.
pub(crate) fn classify_autostart(
    unit: &str,
    state: &UnitFileState,
    activating_units: &[String],
) -> Autostart {
    match state {
        UnitFileState::Enabled => Autostart::On {
            description: format!(
                "{unit} is enabled. Run `systemctl disable {unit}`, so that only the agent starts it"
            ),
        },
        UnitFileState::EnabledRuntime => Autostart::On {
            description: format!(
                "{unit} is enabled until the next boot. Run `systemctl disable --runtime {unit}`, so that only the agent starts it"
            ),
        },
        UnitFileState::Masked => {
            Autostart::StartBlocked { reason: format!("{unit} is masked. Run `systemctl unmask {unit}`") }
        }
        UnitFileState::MaskedRuntime => Autostart::StartBlocked {
            reason: format!("{unit} is masked. Run `systemctl unmask --runtime {unit}`"),
        },
        // A generated unit, such as one from Podman's Quadlet, also starts only if another unit wants it.
        UnitFileState::Disabled
        | UnitFileState::Static
        | UnitFileState::Indirect
        | UnitFileState::Linked
        | UnitFileState::LinkedRuntime
        | UnitFileState::Transient
        | UnitFileState::Generated
        | UnitFileState::Alias => classify_by_activating_units(unit, activating_units),
        UnitFileState::Other(other) => {
            Autostart::Unknown { reason: format!("{unit} has the unknown unit file state {other:?}") }
        }
    }
}

/// The folders in which generators place their units and dependencies (systemd.generator(7)).
const GENERATOR_FOLDERS: [&str; 3] =
    ["/run/systemd/generator", "/run/systemd/generator.early", "/run/systemd/generator.late"];

/// Whether a generator makes the unit start at each boot. `systemctl disable` cannot prevent that.
pub(super) fn is_wanted_by_generator(unit: &str) -> bool {
    // Errors are ignored, because not all of these folders exist. They are on a tmpfs, so reading them cannot
    // hang.
    let folders = GENERATOR_FOLDERS.iter().flat_map(|folder| file::entries(Path::new(folder))).flatten();
    let is_dependency_folder = |path: &Path| {
        path.extension().is_some_and(|extension| extension == "wants" || extension == "requires")
    };
    folders
        .map(|folder| folder.path())
        .any(|folder| is_dependency_folder(&folder) && folder.join(unit).is_symlink())
}

pub(super) fn describe_generator_start(unit: &str) -> String {
    let cluster =
        unit.strip_prefix("postgresql@").and_then(|name| name.strip_suffix(".service")?.split_once('-'));
    let hint = match cluster {
        Some((version, name)) => format!(
            "write `manual` into /etc/postgresql/{version}/{name}/start.conf, then run `systemctl daemon-reload`"
        ),
        None => {
            "turn off the autostart of this service in the service's own configuration, then run `systemctl daemon-reload`"
                .to_owned()
        }
    };
    format!("a systemd generator starts {unit} at each boot. Only the agent may start it: {hint}")
}

fn classify_by_activating_units(unit: &str, activating_units: &[String]) -> Autostart {
    let is_trigger =
        |name: &&String| [".socket", ".timer", ".path"].iter().any(|suffix| name.ends_with(suffix));
    let (triggers, others): (Vec<&String>, Vec<&String>) = activating_units.iter().partition(is_trigger);
    let join_names = |units: &[&String], separator: &str| {
        units.iter().map(|unit| unit.as_str()).collect::<Vec<_>>().join(separator)
    };
    let mut hints = Vec::new();
    if !triggers.is_empty() {
        hints.push(format!("run `systemctl disable --now {}`", join_names(&triggers, " ")));
    }
    if !others.is_empty() {
        hints.push(format!("disable {} or remove the dependency on {unit}", join_names(&others, ", ")));
    }
    if hints.is_empty() {
        return Autostart::Off;
    }
    let activating_units = activating_units.join(", ");
    Autostart::On {
        description: format!(
            "{unit} is started by {activating_units}. Only the agent may start it: {}",
            hints.join(", and ")
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_9_unit_file_states_are_mapped_to_autostart() {
        assert!(
            matches!(classify_autostart("x.service", &"enabled".into(), &[]), Autostart::On { description } if description.contains("systemctl disable x.service"))
        );
        assert!(matches!(
            classify_autostart("x.service", &"enabled-runtime".into(), &[]),
            Autostart::On { .. }
        ));
        assert_eq!(classify_autostart("x.service", &"disabled".into(), &[]), Autostart::Off);
        assert_eq!(classify_autostart("x.service", &"static".into(), &[]), Autostart::Off);
        assert!(matches!(
            classify_autostart("x.service", &"new-word".into(), &[]),
            Autostart::Unknown { .. }
        ));
        let postgres = describe_generator_start("postgresql@15-main.service");
        assert!(postgres.contains("`manual` into /etc/postgresql/15/main/start.conf"), "{postgres}");
        assert!(describe_generator_start("x.service").contains("systemctl daemon-reload"));
        for state in ["generated", "alias"] {
            assert_eq!(classify_autostart("x.service", &state.into(), &[]), Autostart::Off, "{state}");
        }
        let until_boot = classify_autostart("x.service", &"enabled-runtime".into(), &[]);
        assert!(
            matches!(&until_boot, Autostart::On { description } if description.contains("systemctl disable --runtime x.service")),
            "{until_boot:?}"
        );
        let socket = classify_autostart("x.service", &"disabled".into(), &["x.socket".to_owned()]);
        assert!(
            matches!(&socket, Autostart::On { description } if description.contains("`systemctl disable --now x.socket`")),
            "{socket:?}"
        );
    }

    #[test]
    fn safe_9_activation_by_another_unit_counts_as_autostart() {
        let activating_units = ["x.timer".to_owned(), "site.target".to_owned()];
        for state in ["disabled", "static", "indirect", "linked"] {
            let autostart = classify_autostart("x.service", &state.into(), &activating_units);
            assert!(
                matches!(&autostart, Autostart::On { description } if description.contains("started by x.timer, site.target")),
                "{autostart:?}"
            );
        }
        for state in ["masked", "masked-runtime"] {
            let autostart = classify_autostart("x.service", &state.into(), &activating_units);
            assert!(
                matches!(&autostart, Autostart::StartBlocked { .. }),
                "a masked unit cannot be started: {autostart:?}"
            );
        }
    }
}
