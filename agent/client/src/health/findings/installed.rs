//! Follows the installed drives from one reading to the next, although their names change and a sleeping one does not tell its id.

use super::Part;
use crate::health::{PartHealth, PartReading, PartTracking};

/// The key of the finding about an installed part that is no longer listed.
pub(super) const MISSING: &str = "missing";

/// Gives each reading without an id of its own that of a known part. Known parts that a new one has replaced no longer count as installed.
pub(super) fn match_with_known(readings: &mut [PartReading], known: &mut [Part]) {
    let (mut unidentified, mut identified) = (Vec::new(), Vec::new());
    for reading in readings {
        if reading.state == PartHealth::NotChecked || reading.tracking == PartTracking::Unidentified {
            unidentified.push(reading);
        } else {
            identified.push(&*reading);
        }
    }
    let mut absent: Vec<&mut Part> = Vec::new();
    for part in known {
        match identified.iter().position(|reading| reading.id == part.last.id) {
            Some(at) => drop(identified.remove(at)),
            None => absent.push(part),
        }
    }

    let mut renamed = Vec::new();
    for reading in unidentified {
        // Only a drive that sleeps or is offline stands for an installed one. Any other unreadable device with that name is either the
        // dead drive, or a volume that has got its name.
        let may_be_installed = reading.tracking == PartTracking::Unidentified;
        let is_namesake =
            |part: &Part| part.last.name == reading.name && (may_be_installed || !part.is_installed);
        let part =
            take(&mut absent, &|part| part.last.id == reading.id).or_else(|| take(&mut absent, &is_namesake));
        match part {
            Some(part) => reading.id.clone_from(&part.last.id),
            None if reading.tracking == PartTracking::Unidentified => renamed.push(reading),
            None => {}
        }
    }
    for reading in renamed {
        if let Some(part) = take(&mut absent, &|part| part.is_installed) {
            reading.id.clone_from(&part.last.id);
        }
    }

    // The readings that are left have new ids. A drive that has just woken up is found by its name, and so replaces no other one.
    for new in identified.into_iter().filter(|reading| reading.tracking == PartTracking::Installed) {
        let replaced = take(&mut absent, &|part| part.last.name == new.name)
            .or_else(|| take(&mut absent, &|part| part.is_installed));
        if let Some(part) = replaced {
            part.is_installed = false;
        }
    }
}

fn take<'a>(parts: &mut Vec<&'a mut Part>, is_wanted: &dyn Fn(&Part) -> bool) -> Option<&'a mut Part> {
    let at = parts.iter().position(|part| is_wanted(part))?;
    Some(parts.remove(at))
}

/// The reading of a known part that a result does not list.
pub(super) fn reading_of_absent(part: &Part, is_complete: bool, is_accepted: bool) -> PartReading {
    let PartReading { id, group, name, .. } = &part.last;
    let gone = PartReading { id: id.clone(), ..PartReading::ok(*group, name, "gone") };
    if !is_complete {
        return gone.not_checked("it cannot be read now");
    }
    if let Some(fault) = &part.confirmed
        && fault.tracking == PartTracking::Array
        && fault.state == PartHealth::Fault
        && !is_accepted
    {
        let finding = format!("{name} had a fault, and has now disappeared. Its data may be unavailable");
        let gone = PartReading {
            tracking: fault.tracking,
            is_ignored_by_placement: fault.is_ignored_by_placement,
            ..gone
        };
        return gone.with_finding(PartHealth::Fault, MISSING, &finding);
    }
    if !part.is_installed {
        return gone;
    }
    let finding = format!(
        "the drive {name} (serial number {id}) has disappeared or no longer answers. If it was part of a RAID, that has lost redundancy"
    );
    gone.with_finding(PartHealth::Fault, MISSING, &finding)
}
