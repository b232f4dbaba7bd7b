//! Whether a unit would start without the agent, and how to keep it from that (SAFE-9).

use std::path::Path;

use palisade_os::file;

use super::super::Autostart;
use crate::bus::UnitFileState;

/// SAFE-9: what the unit file says of itself is half of it: a unit that is not enabled starts with what wants, requires, upholds
/// or triggers it.
pub(crate) fn classify_autostart(unit: &str, state: &UnitFileState, by: &[String]) -> Autostart {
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
        // `generated`: by a generator at each boot, as Podman's Quadlet does; it starts by itself only if something wants it.
        UnitFileState::Disabled
        | UnitFileState::Static
        | UnitFileState::Indirect
        | UnitFileState::Linked
        | UnitFileState::LinkedRuntime
        | UnitFileState::Transient
        | UnitFileState::Generated
        | UnitFileState::Alias => started_by(unit, by),
        UnitFileState::Other(other) => {
            Autostart::Unknown { reason: format!("{unit} has the unknown unit file state {other:?}") }
        }
    }
}

/// Where generators put what they want started (systemd.generator(7)).
const GENERATED: [&str; 3] =
    ["/run/systemd/generator", "/run/systemd/generator.early", "/run/systemd/generator.late"];

/// Whether a generator has it started at each boot. `systemctl disable` changes nothing about that.
pub(super) fn is_wanted_by_generator(unit: &str) -> bool {
    // Not each folder exists, and all are in memory.
    let folders = GENERATED.iter().flat_map(|folder| file::entries(Path::new(folder))).flatten();
    let wanting = |path: &Path| path.extension().is_some_and(|end| end == "wants" || end == "requires");
    folders.map(|folder| folder.path()).any(|folder| wanting(&folder) && folder.join(unit).is_symlink())
}

pub(super) fn describe_generator_start(unit: &str) -> String {
    let cluster =
        unit.strip_prefix("postgresql@").and_then(|name| name.strip_suffix(".service")?.split_once('-'));
    let way_out = match cluster {
        Some((version, name)) => format!(
            "write `manual` into /etc/postgresql/{version}/{name}/start.conf, then run `systemctl daemon-reload`"
        ),
        None => {
            "turn off the autostart of this service in the service's own configuration, then run `systemctl daemon-reload`"
                .to_owned()
        }
    };
    format!("a systemd generator starts {unit} at each boot. Only the agent may start it: {way_out}")
}

fn started_by(unit: &str, by: &[String]) -> Autostart {
    let is_trigger = |by: &&String| [".socket", ".timer", ".path"].iter().any(|ending| by.ends_with(ending));
    let (triggers, others): (Vec<&String>, Vec<&String>) = by.iter().partition(is_trigger);
    let named = |units: &[&String], between: &str| {
        units.iter().map(|unit| unit.as_str()).collect::<Vec<_>>().join(between)
    };
    let mut ways_out = Vec::new();
    if !triggers.is_empty() {
        ways_out.push(format!("run `systemctl disable --now {}`", named(&triggers, " ")));
    }
    if !others.is_empty() {
        ways_out.push(format!("disable {} or remove the dependency on {unit}", named(&others, ", ")));
    }
    if ways_out.is_empty() {
        return Autostart::Off;
    }
    let by = by.join(", ");
    Autostart::On {
        description: format!(
            "{unit} is started by {by}. Only the agent may start it: {}",
            ways_out.join(", and ")
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_9_an_enabled_unit_is_autostarted_and_an_unheard_of_state_is_not_taken_for_off() {
        assert!(
            matches!(classify_autostart("x.service", &"enabled".into(), &[]), Autostart::On { description: what } if what.contains("systemctl disable x.service"))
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
            matches!(&until_boot, Autostart::On { description: what } if what.contains("systemctl disable --runtime x.service")),
            "{until_boot:?}"
        );
        let socket = classify_autostart("x.service", &"disabled".into(), &["x.socket".to_owned()]);
        assert!(
            matches!(&socket, Autostart::On { description: what } if what.contains("`systemctl disable --now x.socket`")),
            "{socket:?}"
        );
    }

    #[test]
    fn safe_9_a_unit_that_another_unit_starts_is_autostarted() {
        let by = ["x.timer".to_owned(), "site.target".to_owned()];
        for state in ["disabled", "static", "indirect", "linked"] {
            let found = classify_autostart("x.service", &state.into(), &by);
            assert!(
                matches!(&found, Autostart::On { description: what } if what.contains("started by x.timer, site.target")),
                "{found:?}"
            );
        }
        for state in ["masked", "masked-runtime"] {
            let found = classify_autostart("x.service", &state.into(), &by);
            assert!(matches!(&found, Autostart::StartBlocked { .. }), "nothing can start it: {found:?}");
        }
    }
}
