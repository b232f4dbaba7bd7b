//! Warns about bad blocks, wear and heat on a drive that still passes its own health test.
//!
//! A drive fails that test very late, often only after thousands of reallocated sectors. An operator can
//! accept a warning, which silences it until its key changes. So the key contains a step number that rises as
//! the drive gets worse.

use palisade_config::sample::is_plausible_temperature;
use serde_json::Value;

use super::{PartHealth, PartReading, sanitize_device_text, string_at};

/// The attributes of ATA that smartd also watches by default: sectors that are pending, and those that are
/// uncorrectable.
const BAD_SECTORS: [&str; 2] = ["Current_Pending_Sector", "Offline_Uncorrectable"];
/// The number of reallocated sectors that causes the first warning. Drives work for years with a few of them.
/// The warning returns each time the number doubles.
const REALLOCATED_WARNING: u64 = 50;
/// The wear that causes the first warning, in percent of the rated endurance. The warning returns once more
/// at 100 %.
const WEAR_WARNING: u64 = 90;
/// The temperature limits in °C for drives that do not report their own. An NVMe drive also fails its health
/// test when it reaches its own limit.
const HARD_DISK_HOT: u64 = 60;
const SSD_HOT: u64 = 70;
const NVME_HOT: u64 = 80;
/// A reported limit below this, in °C, is treated as absent.
const MIN_PLAUSIBLE_LIMIT: u64 = 40;

/// The ATA attributes whose normalised value falls from 100 with wear, by their names in smartmontools'
/// drivedb.h.
const LIFE_LEFT: [&str; 7] = [
    "Media_Wearout_Indicator",
    "Wear_Leveling_Count",
    "SSD_Life_Left",
    "Percent_Lifetime_Remain",
    "Percent_Lifetime_Used",
    "Percent_Life_Remaining",
    "Remaining_Lifetime_Perc",
];

/// Adds the warnings. `subject` names the drive at the beginning of a sentence.
pub(super) fn add_to(mut part: PartReading, subject: &str, report: &Value) -> PartReading {
    let mut warnings: Vec<(String, String)> = Vec::new();
    if let Some(errors @ 1..) = unreadable_blocks(report) {
        warnings
            .push((errors.to_string(), format!("could not read {errors} of its blocks. It may be failing")));
    }
    if let Some(sectors) = reallocated_sectors(report).filter(|sectors| *sectors >= REALLOCATED_WARNING) {
        let key = format!("reallocated {}", (sectors / REALLOCATED_WARNING).ilog2());
        warnings.push((key, format!("has reallocated {sectors} bad sectors. Replace it soon")));
    }
    if let Some(percent) = wear_percent(report).filter(|percent| *percent >= WEAR_WARNING) {
        let key = format!("wear {}", if percent >= 100 { 100 } else { WEAR_WARNING });
        warnings.push((key, format!("has used {percent} % of its rated endurance. Replace it soon")));
    }
    let limit = temperature_limit(report);
    if let Some(degrees) = temperature(report).filter(|degrees| u64::from(*degrees) >= limit) {
        let message = format!("is too hot ({degrees} °C, with a limit of {limit} °C). Check its cooling");
        warnings.push(("hot".to_owned(), message));
    }
    // Like smartd, report any attribute that has reached its threshold. The health test ignores those of the
    // type `Old_age`.
    if warnings.is_empty()
        && let Some(attribute) =
            attributes(report).find(|attribute| string_at(attribute, "/when_failed") == "now")
    {
        let name = sanitize_device_text(string_at(attribute, "/name"));
        let message =
            format!("reports that {name} has reached the manufacturer's threshold. See `smartctl -A`");
        warnings.push((name, message));
    }
    let mut subject = subject;
    for (key, message) in warnings {
        part = part.with_finding(PartHealth::Warning, &key, &format!("{subject} {message}"));
        subject = "The drive";
    }
    part
}

/// Returns the temperature in °C, or `None` if the drive has no working sensor.
pub(super) fn temperature(report: &Value) -> Option<u32> {
    let degrees = u32::try_from(number_at(report, "/temperature/current")?).ok()?;
    if degrees > 0 && is_plausible_temperature(degrees.into()) { Some(degrees) } else { None }
}

/// How much of its rated endurance an SSD has used. The value can exceed 100.
pub(super) fn wear_percent(report: &Value) -> Option<u64> {
    let mut wear_attributes =
        attributes(report).filter(|attribute| LIFE_LEFT.contains(&string_at(attribute, "/name"))).peekable();
    if wear_attributes.peek().is_some() {
        // Do not use `endurance_used` here. smartctl derives it from these attributes, and mistakes an unused
        // attribute with the value 0 for a worn-out drive.
        return wear_attributes.filter_map(life_left_percent).min().map(|left| 100 - left);
    }
    [
        "/nvme_smart_health_information_log/percentage_used",
        "/scsi_percentage_used_endurance_indicator",
        "/endurance_used/current_percent",
    ]
    .into_iter()
    .find_map(|pointer| number_at(report, pointer))
}

fn life_left_percent(attribute: &Value) -> Option<u64> {
    let value = number_at(attribute, "/value")?.min(100);
    match string_at(attribute, "/name") {
        // Attribute 230 of WD and SanDisk has this name too, and rises with wear.
        "Media_Wearout_Indicator" if number_at(attribute, "/id") == Some(230) => None,
        // smartctl gives these names also to unknown attributes, which are often 0. A real wear attribute
        // never falls below 1.
        "Media_Wearout_Indicator" | "Wear_Leveling_Count" if value == 0 => None,
        // Some drives have the remaining life in the raw value, and the used life in the normalised one.
        "SSD_Life_Left" | "Remaining_Lifetime_Perc" => {
            Some(value.max(number_at(attribute, "/raw/value").filter(|raw| *raw <= 100).unwrap_or(0)))
        }
        _ => Some(value),
    }
}

/// ATA's reallocated sectors, or SCSI's grown defects.
pub(super) fn reallocated_sectors(report: &Value) -> Option<u64> {
    let is_count = |attribute: &&Value| {
        number_at(attribute, "/id") == Some(5) || string_at(attribute, "/name") == "Reallocated_Sector_Ct"
    };
    let Some(attribute) = attributes(report).find(is_count) else {
        return number_at(report, "/scsi_grown_defect_list");
    };
    let raw = number_at(attribute, "/raw/value")?;
    // Some drives keep other counters in the upper bytes. smartctl prints those in parentheses.
    Some(if string_at(attribute, "/raw/string").contains('(') { raw & 0xffff } else { raw })
}

fn unreadable_blocks(report: &Value) -> Option<u64> {
    let ata_counts = attributes(report)
        .filter(|attribute| BAD_SECTORS.contains(&string_at(attribute, "/name")))
        .filter_map(|attribute| number_at(attribute, "/raw/value"));
    let other_counters = [
        "/nvme_smart_health_information_log/media_errors",
        "/scsi_error_counter_log/read/total_uncorrected_errors",
        "/scsi_error_counter_log/verify/total_uncorrected_errors",
    ];
    ata_counts.chain(other_counters.into_iter().filter_map(|pointer| number_at(report, pointer))).max()
}

fn temperature_limit(report: &Value) -> u64 {
    let reported = |pointer| number_at(report, pointer).filter(|limit| *limit >= MIN_PLAUSIBLE_LIMIT);
    if let Some(limit) = reported("/temperature/op_limit_max") {
        return limit;
    }
    let default_limit = if report.get("nvme_smart_health_information_log").is_some() {
        NVME_HOT
    } else if number_at(report, "/rotation_rate") == Some(0) {
        SSD_HOT
    } else {
        HARD_DISK_HOT
    };
    // The trip temperature of a SCSI drive can be far above what the drive is rated for.
    reported("/temperature/drive_trip").map_or(default_limit, |trip| trip.min(default_limit))
}

fn attributes(report: &Value) -> impl Iterator<Item = &Value> {
    report.pointer("/ata_smart_attributes/table").and_then(Value::as_array).into_iter().flatten()
}

fn number_at(value: &Value, pointer: &str) -> Option<u64> {
    value.pointer(pointer)?.as_u64()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::PartGroup;
    use super::*;

    fn ata(id: u8, name: &str, value: u64, raw: u64) -> Value {
        json!({ "ata_smart_attributes": { "table": [{ "id": id, "name": name, "value": value, "raw": { "value": raw } }] } })
    }

    #[test]
    fn bad_blocks_wear_and_heat_cause_warnings() {
        let nvme = |used: u64, degrees: u64| json!({ "nvme_smart_health_information_log": { "percentage_used": used }, "temperature": { "current": degrees } });
        let attribute = |attribute: Value| json!({ "ata_smart_attributes": { "table": [attribute] } });
        for (report, key) in [
            (ata(5, "Reallocated_Sector_Ct", 100, 8), ""),
            (ata(5, "Reallocated_Sector_Ct", 95, 210), "reallocated 2"),
            (ata(5, "Reallocated_Sector_Ct", 95, 390), "reallocated 2"),
            (ata(5, "Retired_Block_Count", 90, 400), "reallocated 3"),
            (attribute(json!({ "id": 5, "raw": { "value": 0x0007_0002, "string": "2 (0 7)" } })), ""),
            (json!({ "scsi_grown_defect_list": 3 }), ""),
            (json!({ "scsi_grown_defect_list": 120 }), "reallocated 1"),
            (json!({ "scsi_error_counter_log": { "read": { "total_uncorrected_errors": 4 } } }), "4"),
            (nvme(89, 72), ""),
            (nvme(93, 40), "wear 90"),
            (nvme(140, 85), "wear 100 hot"),
            (json!({ "scsi_percentage_used_endurance_indicator": 97 }), "wear 90"),
            (ata(233, "Media_Wearout_Indicator", 12, 0), ""),
            (ata(233, "Media_Wearout_Indicator", 1, 0), "wear 90"),
            (ata(233, "Media_Wearout_Indicator", 0, 5000), ""),
            (ata(230, "Media_Wearout_Indicator", 2, 0), ""),
            (ata(177, "Wear_Leveling_Count", 4, 2900), "wear 90"),
            (ata(202, "Percent_Lifetime_Remain", 0, 100), "wear 100"),
            (ata(231, "SSD_Life_Left", 2, 98), ""),
            (ata(231, "SSD_Life_Left", 5, 5), "wear 90"),
            (json!({ "rotation_rate": 7200, "temperature": { "current": 55 } }), ""),
            (json!({ "rotation_rate": 7200, "temperature": { "current": 63, "drive_trip": 85 } }), "hot"),
            (json!({ "rotation_rate": 0, "temperature": { "current": 63, "drive_trip": 0 } }), ""),
            (json!({ "temperature": { "current": 90, "op_limit_max": 100 } }), ""),
            (json!({ "temperature": { "current": 56, "op_limit_max": 55 } }), "hot"),
            (json!({ "temperature": { "current": 255 } }), ""),
            (attribute(json!({ "name": "End-to-End_Error", "when_failed": "now" })), "End-to-End_Error"),
            (attribute(json!({ "name": "Airflow_Temperature_Cel", "when_failed": "past" })), ""),
        ] {
            let part = add_to(PartReading::ok(PartGroup::Drives, "sda", ""), "sda", &report);
            let state = if key.is_empty() { PartHealth::Ok } else { PartHealth::Warning };
            assert_eq!((part.state, part.finding_key.as_str()), (state, key), "{report}");
        }
    }
}
