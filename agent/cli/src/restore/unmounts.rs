//! The file systems that a workload unmounts when it stops, as far as its parts tell. What a script does is seen only after the stop.

use std::path::{Path, PathBuf};

use palisade_config::{PartKind, Workload};
use palisade_os::program::{self, TimeLimit};
use palisade_os::systemd::systemctl;

/// By these, systemd stops a mount unit together with another unit (systemd.unit(5)).
const STOPS_WITH: [&str; 4] = ["PartOf", "BindsTo", "Requires", "StopPropagatedFrom"];
/// By these, other units need it. `RequiresMountsFor=` makes the first one.
const NEEDED_BY: [&str; 3] = ["RequiredBy", "WantedBy", "BoundBy"];

/// `in_use`: the mount points about which systemd is asked.
pub(super) fn mount_points(workload: &Workload, in_use: &[&Path]) -> Vec<PathBuf> {
    let (mut points, mut units) = (Vec::new(), Vec::new());
    for part in &workload.parts {
        if let PartKind::Ocf(agent) = &part.kind {
            points.extend(
                agent
                    .options
                    .get("directory")
                    .filter(|_| agent.agent.ends_with("Filesystem"))
                    .map(PathBuf::from),
            );
        } else if let PartKind::Command(programs) = &part.kind {
            points.extend(after_umount(&programs.stop));
        } else if let PartKind::Systemd(part) = &part.kind {
            units.push(part.unit.as_str());
        }
    }
    let of_units = units.iter().filter(|unit| unit.ends_with(".mount")).map(Path::new);
    for unit in of_units.chain(in_use.iter().copied().filter(|_| !units.is_empty())) {
        points.extend(stopped_with(&properties(unit), &units));
    }
    points
        .into_iter()
        .map(|point| point.canonicalize().unwrap_or(point))
        .filter(|point| point != Path::new("/"))
        .collect()
}

/// The paths that a command, or the line that it gives to a shell, hands to `umount`.
fn after_umount(command: &[String]) -> Vec<PathBuf> {
    let line = command.join(" ");
    let paths = |command: &str| -> Vec<PathBuf> {
        let words = command.split_whitespace().map(|word| word.trim_matches(['\'', '"']));
        let arguments = words.skip_while(|word| word.rsplit('/').next() != Some("umount")).skip(1);
        arguments.filter(|word| word.starts_with('/')).map(PathBuf::from).collect()
    };
    line.split([';', '&', '|', '\n']).flat_map(paths).collect()
}

/// Of a mount unit, by its name or its mount point. Empty if systemd does not tell.
fn properties(unit: &Path) -> String {
    let mut show = systemctl(&["show"]);
    show.arg(format!(
        "--property=Id,Where,StopWhenUnneeded,{},{}",
        STOPS_WITH.join(","),
        NEEDED_BY.join(",")
    ));
    program::output(show.arg("--").arg(unit), TimeLimit::QUICK_QUERY)
        .map(|shown| shown.stdout)
        .unwrap_or_default()
}

/// Its mount point, if it stops with these units. `RequiresMountsFor=` alone leaves a file system mounted.
fn stopped_with(properties: &str, units: &[&str]) -> Option<PathBuf> {
    let value = |name: &str| {
        properties.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
    };
    let named = |names: &[&str]| -> Vec<&str> {
        names.iter().flat_map(|name| value(name).split_whitespace()).collect()
    };
    let is_ours = |unit: &&str| units.contains(unit);
    let (users, point) = (named(&NEEDED_BY), value("Where"));
    let is_unneeded = value("StopWhenUnneeded") == "yes" && users.iter().any(is_ours);
    let stops = is_ours(&value("Id")) || named(&STOPS_WITH).iter().any(is_ours) || is_unneeded;
    (stops && !point.is_empty()).then(|| point.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_is_known_to_stop_with_a_unit_or_a_command() {
        for (properties, stops) in [
            ("Id=srv.mount", true),
            ("PartOf=other.service db.service", true),
            ("BindsTo=db.service", true),
            ("StopWhenUnneeded=yes\nRequiredBy=db.service", true),
            ("StopWhenUnneeded=no\nRequiredBy=db.service", false),
            ("StopWhenUnneeded=yes\nRequiredBy=other.service", false),
        ] {
            let point = stopped_with(&format!("Where=/srv\n{properties}"), &["db.service", "srv.mount"]);
            assert_eq!(point, stops.then(|| "/srv".into()), "{properties}");
        }
        let stop = ["/bin/sh", "-c", "rm /run/a; ! mountpoint /b || /bin/umount -l '/c' && rmdir /d"]
            .map(str::to_owned);
        assert_eq!(after_umount(&stop), [Path::new("/c")]);
    }
}
