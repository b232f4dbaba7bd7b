//! Predicts which file systems are unmounted when a workload stops. A restore cannot swap data on such a file
//! system.
//!
//! The prediction is based on the workload's configuration and on systemd's dependencies. An unmount inside a
//! script cannot be detected in advance.

use std::path::{Path, PathBuf};

use palisade_config::{PartKind, Workload};
use palisade_os::program::{self, TimeLimit};
use palisade_os::systemd::systemctl;

/// The properties that make systemd stop a mount unit together with another unit (see systemd.unit(5)).
const STOPS_WITH: [&str; 4] = ["PartOf", "BindsTo", "Requires", "StopPropagatedFrom"];
/// The properties that list the units which need a mount. `RequiresMountsFor=` results in `RequiredBy`.
const NEEDED_BY: [&str; 3] = ["RequiredBy", "WantedBy", "BoundBy"];

/// Returns the mount points that stopping `workload` unmounts. `in_use` are further mount points to check
/// against the workload's systemd units.
pub(super) fn mount_points(workload: &Workload, in_use: &[&Path]) -> Vec<PathBuf> {
    let mut points = Vec::new();
    let mut units = Vec::new();
    for part in &workload.parts {
        if let PartKind::Ocf(ocf) = &part.kind
            && ocf.agent.ends_with("Filesystem")
        {
            points.extend(ocf.options.get("directory").map(PathBuf::from));
        } else if let PartKind::Command(programs) = &part.kind {
            points.extend(umount_arguments(&programs.stop));
        } else if let PartKind::Systemd(part) = &part.kind {
            units.push(part.unit.as_str());
        }
    }

    if !units.is_empty() {
        let mount_units = units.iter().filter(|unit| unit.ends_with(".mount")).map(Path::new);
        for mount in mount_units.chain(in_use.iter().copied()) {
            points.extend(mount_point_if_stopped_with(&read_mount_properties(mount), &units));
        }
    }
    points
        .into_iter()
        .map(|point| point.canonicalize().unwrap_or(point))
        .filter(|point| point != Path::new("/"))
        .collect()
}

/// Returns the paths that `command` passes to `umount`, also within a shell one-liner.
fn umount_arguments(command: &[String]) -> Vec<PathBuf> {
    let line = command.join(" ");
    let paths = |command: &str| -> Vec<PathBuf> {
        let words = command.split_whitespace().map(|word| word.trim_matches(['\'', '"']));
        let arguments = words.skip_while(|word| word.rsplit('/').next() != Some("umount")).skip(1);
        arguments.filter(|word| word.starts_with('/')).map(PathBuf::from).collect()
    };
    line.split([';', '&', '|', '\n']).flat_map(paths).collect()
}

/// Returns `systemctl show` output for a mount unit, given by name or mount point. Returns an empty string on
/// failure.
fn read_mount_properties(unit: &Path) -> String {
    let mut show = systemctl(&["show"]);
    show.arg(format!(
        "--property=Id,Where,StopWhenUnneeded,{},{}",
        STOPS_WITH.join(","),
        NEEDED_BY.join(",")
    ));
    program::output(show.arg("--").arg(unit), TimeLimit::QUICK_QUERY)
        .map(|output| output.stdout)
        .unwrap_or_default()
}

/// Returns the mount point of the mount unit with these `properties`, if it stops together with `units`.
/// `RequiresMountsFor=` alone does not unmount anything.
fn mount_point_if_stopped_with(properties: &str, units: &[&str]) -> Option<PathBuf> {
    let value = |name: &str| {
        properties.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
    };
    let listed_units = |names: &[&str]| -> Vec<&str> {
        names.iter().flat_map(|name| value(name).split_whitespace()).collect()
    };
    let is_workload_unit = |unit: &&str| units.contains(unit);
    let dependent_units = listed_units(&NEEDED_BY);
    let point = value("Where");
    let is_unneeded = value("StopWhenUnneeded") == "yes" && dependent_units.iter().any(is_workload_unit);
    let is_stopped_too = is_workload_unit(&value("Id"))
        || listed_units(&STOPS_WITH).iter().any(is_workload_unit)
        || is_unneeded;
    if is_stopped_too && !point.is_empty() { Some(point.into()) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unmounts_are_detected_from_unit_dependencies_and_stop_commands() {
        for (properties, stops) in [
            ("Id=srv.mount", true),
            ("PartOf=other.service db.service", true),
            ("BindsTo=db.service", true),
            ("StopWhenUnneeded=yes\nRequiredBy=db.service", true),
            ("StopWhenUnneeded=no\nRequiredBy=db.service", false),
            ("StopWhenUnneeded=yes\nRequiredBy=other.service", false),
        ] {
            let point = mount_point_if_stopped_with(
                &format!("Where=/srv\n{properties}"),
                &["db.service", "srv.mount"],
            );
            assert_eq!(point, stops.then(|| "/srv".into()), "{properties}");
        }
        let stop = ["/bin/sh", "-c", "rm /run/a; ! mountpoint /b || /bin/umount -l '/c' && rmdir /d"]
            .map(str::to_owned);
        assert_eq!(umount_arguments(&stop), [Path::new("/c")]);
    }
}
