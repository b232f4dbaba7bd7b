//! Matches the drives in a new reading with the known ones, so that a drive that disappears is noticed.
//!
//! A built-in drive is identified by its serial number, because device names such as `sda` can change. A
//! drive that is asleep or offline does not report its serial number, and has to be matched by name or by
//! elimination.

use super::TrackedPart;
use crate::health::{PartHealth, PartReading, PartTracking};

/// The finding key for an installed part that is no longer listed.
pub(super) const MISSING_KEY: &str = "missing";

/// Gives each reading without a serial number the id of the known part that it belongs to, if any. A known
/// drive that has been replaced no longer counts as installed.
pub(super) fn match_with_known(readings: &mut [PartReading], known_parts: &mut [TrackedPart]) {
    let mut unidentified = Vec::new();
    let mut identified = Vec::new();
    for reading in readings {
        if reading.state == PartHealth::NotChecked || reading.tracking == PartTracking::Unidentified {
            unidentified.push(reading);
        } else {
            identified.push(&*reading);
        }
    }
    let mut unmatched_parts: Vec<&mut TrackedPart> = Vec::new();
    for part in known_parts {
        match identified.iter().position(|reading| reading.id == part.last_reading.id) {
            Some(index) => {
                identified.remove(index);
            }
            None => unmatched_parts.push(part),
        }
    }

    assign_ids(unidentified, &mut unmatched_parts);

    // The remaining readings have new serial numbers. Match by name first, so that a drive that has just
    // woken up is not taken for the replacement of another drive.
    for new_drive in identified.into_iter().filter(|reading| reading.tracking == PartTracking::Installed) {
        let replaced = take_first(&mut unmatched_parts, &|part| part.last_reading.name == new_drive.name)
            .or_else(|| take_first(&mut unmatched_parts, &|part| part.is_installed));
        if let Some(part) = replaced {
            part.is_installed = false;
        }
    }
}

/// Gives each of the `unidentified` readings the id of a matching part, and removes that part from
/// `unmatched_parts`.
fn assign_ids(unidentified: Vec<&mut PartReading>, unmatched_parts: &mut Vec<&mut TrackedPart>) {
    let mut renamed_drives = Vec::new();
    for reading in unidentified {
        // Match an installed drive by name only if the reading is from a drive that is asleep or offline. Any
        // other unreadable device means that the installed drive has died, or that a RAID volume now has its
        // name. In both cases, the drive must be reported as missing.
        let may_be_installed = reading.tracking == PartTracking::Unidentified;
        let matches_by_name = |part: &TrackedPart| {
            part.last_reading.name == reading.name && (may_be_installed || !part.is_installed)
        };
        let part = take_first(unmatched_parts, &|part| part.last_reading.id == reading.id)
            .or_else(|| take_first(unmatched_parts, &matches_by_name));
        match part {
            Some(part) => reading.id.clone_from(&part.last_reading.id),
            None if may_be_installed => renamed_drives.push(reading),
            None => {}
        }
    }

    // A sleeping drive with an unknown name is assumed to be one of the installed drives that are still
    // unmatched.
    for reading in renamed_drives {
        if let Some(part) = take_first(unmatched_parts, &|part| part.is_installed) {
            reading.id.clone_from(&part.last_reading.id);
        }
    }
}

fn take_first<'a>(
    parts: &mut Vec<&'a mut TrackedPart>,
    predicate: &dyn Fn(&TrackedPart) -> bool,
) -> Option<&'a mut TrackedPart> {
    let index = parts.iter().position(|part| predicate(part))?;
    Some(parts.remove(index))
}

/// Returns a substitute reading for a known part that a check's result does not list.
///
/// `is_complete` says whether the check could list all parts, and `is_accepted` whether an operator has
/// accepted the part's finding.
pub(super) fn reading_of_absent(part: &TrackedPart, is_complete: bool, is_accepted: bool) -> PartReading {
    let PartReading { id, group, name, .. } = &part.last_reading;
    let substitute = PartReading { id: id.clone(), ..PartReading::ok(*group, name, "gone") };
    if !is_complete {
        return substitute.not_checked("it cannot be read now");
    }
    if let Some(fault) = &part.confirmed_finding
        && fault.tracking == PartTracking::Array
        && fault.state == PartHealth::Fault
        && !is_accepted
    {
        let finding = format!("{name} had a fault, and has now disappeared. Its data may be unavailable");
        let substitute = PartReading {
            tracking: fault.tracking,
            is_ignored_by_placement: fault.is_ignored_by_placement,
            ..substitute
        };
        return substitute.with_finding(PartHealth::Fault, MISSING_KEY, &finding);
    }
    if !part.is_installed {
        return substitute;
    }
    let finding = format!(
        "the drive {name} (serial number {id}) has disappeared or no longer answers. If it was part of a RAID, that has lost redundancy"
    );
    substitute.with_finding(PartHealth::Fault, MISSING_KEY, &finding)
}
