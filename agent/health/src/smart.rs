//! Checks the host's local drives with `smartctl --json` (smartctl(8)), without waking a drive that sleeps.

mod warnings;

use palisade_client::health::{PartTracking, sanitize_device_text};
use palisade_os::{file, program};
use serde_json::Value;

use super::disk_use::{Disk, DiskUse};
use super::{
    HostCheckContext, HostCheckError, HostCheckResult, MeasureKind, PartGroup, PartHealth, PartReading,
    TOOL_TIMEOUT, list_entries, read_attribute, tool_command,
};

/// Bounds the work and the size of the result (SAFE-12).
const MAX_DRIVES: usize = 128;
/// The bits of NVMe's critical warning (NVM Express Base Specification, "SMART / Health Information").
const NVME_WARNINGS: [&str; 5] = [
    "has used up its spare blocks",
    "is too hot or too cold",
    "is worn out or unreliable",
    "has become read-only",
    "has lost its backup power",
];

pub(super) fn read(host: &HostCheckContext) -> HostCheckResult {
    let drives = list_drives(host)?;
    if drives.local_count == 0 {
        return Ok(Vec::new());
    }
    let scan = smartctl(&["--scan"])?;
    let mut parts: Vec<PartReading> = Vec::new();
    let disk_use = DiskUse::new(host);
    for device in scan.get("devices").and_then(Value::as_array).into_iter().flatten().take(MAX_DRIVES) {
        let [path, kind] = ["/name", "/type"].map(|field| string_at(device, field));
        let name = path.trim_start_matches("/dev/");
        if drives.external.iter().any(|external| external == name) {
            continue;
        }
        let controller = host.sysfs.join("class/nvme").join(name);
        let block_device = host.sysfs.join("block").join(name);
        // The path of a drive behind a RAID controller does not tell which volumes the drive belongs to.
        let mark_if_unused = |part| match kind {
            "nvme" => disk_use.mark_if_unused(part, Disk::NvmeController(&controller)),
            _ if kind.contains(',') => part,
            _ => disk_use.mark_if_unused(part, Disk::BlockDevice(&block_device)),
        };
        if let Some(part) = read_if_disabled(host, name)? {
            parts.push(mark_if_unused(part));
            continue;
        }
        let is_removable = is_removable(host, name)?;
        // The scan opens no drive, so it reports a SATA drive as `scsi`. Letting smartctl detect the type
        // could wake the drive.
        let is_sata = kind == "scsi" && read_attribute(&block_device, "device/vendor")? == "ATA";
        let kind = if is_sata { "sat" } else { kind };
        let is_behind_controller = kind.contains(',');
        let name = if is_behind_controller { kind } else { name };
        let mut arguments = vec!["--nocheck=standby", "--info", "--health", "--attributes"];
        if kind == "scsi" || is_behind_controller {
            // A SCSI drive counts its unreadable blocks only in this log.
            arguments.push("--log=error");
        }
        arguments.extend(["--device", kind, path]);
        let part = match smartctl(&arguments) {
            Ok(report) => mark_if_unused(judge_drive(name, &report)),
            Err(HostCheckError { reason, .. }) => {
                PartReading::ok(PartGroup::Drives, name, "").not_checked(&format!("{name}: {reason}"))
            }
        };
        let part = if is_removable { PartReading { tracking: PartTracking::Plain, ..part } } else { part };
        // The scan may list one drive twice, for example directly and through its RAID controller.
        if parts.iter().all(|known| known.id != part.id) {
            parts.push(part);
        }
    }
    Ok(parts)
}

#[derive(Default)]
struct DriveList {
    local_count: usize,
    /// The drives that are not checked: those on a SAN, whose array monitors them, and those on USB.
    external: Vec<String>,
}

fn list_drives(host: &HostCheckContext) -> Result<DriveList, HostCheckError> {
    let mut drives = DriveList::default();
    for (name, device) in host.list_sysfs("block", "sd")? {
        let device_path = file::link_target(&device)?.unwrap_or_default().to_string_lossy().into_owned();
        // These mark iSCSI, Fibre Channel and USB. A BMC's virtual media are also attached through USB.
        if ["/session", "/rport-", "/usb"].iter().any(|marker| device_path.contains(marker)) {
            drives.external.push(name);
        } else {
            drives.local_count += 1;
        }
    }
    for (name, controller) in list_entries(&host.sysfs.join("class/nvme"), "nvme")? {
        if read_attribute(&controller, "transport")? == "pcie" {
            drives.local_count += 1;
        } else {
            drives.external.push(name);
        }
    }
    Ok(drives)
}

/// Whether the drive is made to be unplugged, such as a cartridge, or a drive on Thunderbolt or USB.
fn is_removable(host: &HostCheckContext, name: &str) -> Result<bool, HostCheckError> {
    let disk = host.sysfs.join("block").join(name);
    let controller = host.sysfs.join("class/nvme").join(name);
    // A USB disk may have been plugged in since `list_drives` ran.
    let is_on_usb = std::fs::read_link(&disk).is_ok_and(|path| path.to_string_lossy().contains("/usb"));
    // The kernel also flags each drive in a SATA hot-swap bay as removable, although such a drive is meant to
    // stay.
    let is_sata = read_attribute(&disk, "device/vendor")? == "ATA";
    Ok(is_on_usb
        || (read_attribute(&disk, "removable")? == "1" && !is_sata)
        || read_attribute(&controller, "device/removable")? == "removable")
}

/// Returns a fault if the kernel has disabled the drive. smartctl cannot open such a drive, so it finds
/// nothing.
fn read_if_disabled(host: &HostCheckContext, name: &str) -> Result<Option<PartReading>, HostCheckError> {
    let is_disabled = read_attribute(&host.sysfs.join("class/nvme").join(name), "state")? == "dead"
        || read_attribute(&host.sysfs.join("block").join(name), "device/state")? == "offline";
    if !is_disabled {
        return Ok(None);
    }
    let part = PartReading {
        tracking: PartTracking::Unidentified,
        ..PartReading::ok(PartGroup::Drives, name, "offline")
    };
    let message = format!("the drive {} is offline. Its data cannot be used: see `journalctl -k`", part.name);
    Ok(Some(part.with_finding(PartHealth::Fault, "offline", &message)))
}

/// Runs smartctl and parses its report. The exit status is ignored, because it only repeats the findings.
fn smartctl(arguments: &[&str]) -> Result<Value, HostCheckError> {
    let output = program::output(
        tool_command("smartctl", "smartmontools", &["--json"])?.args(arguments),
        TOOL_TIMEOUT,
    )?;
    serde_json::from_str(&output.stdout).map_err(|_| {
        format!("smartctl did not print JSON ({}). Version 7 or later is required", output.status).into()
    })
}

fn string_at<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn judge_drive(device: &str, report: &Value) -> PartReading {
    let model = ["/model_name", "/scsi_model_name"]
        .into_iter()
        .map(|field| string_at(report, field))
        .find(|model| !model.is_empty())
        .unwrap_or("unknown model");
    let serial = string_at(report, "/serial_number");
    let temperature = warnings::temperature(report);
    let wear = warnings::wear_percent(report);

    let mut summary = vec![model.to_owned()];
    summary.extend(temperature.map(|degrees| format!("{degrees} °C")));
    summary.extend(wear.map(|percent| format!("{percent} % worn")));
    let mut part = PartReading::ok(PartGroup::Drives, device, &summary.join(", "));

    let Some(has_passed) = health_test_result(report, model) else {
        return without_health_test(part, device, report);
    };
    if !serial.is_empty() {
        part = part.with_id(serial);
        part.tracking = PartTracking::Installed;
    }
    let measurements = [
        (format!("temperature drive {device}"), temperature.map(u64::from)),
        (format!("wear drive {device}"), wear),
        (format!("reallocated drive {device} sectors"), warnings::reallocated_sectors(report)),
    ];
    for (metric, value) in measurements {
        if let Some(value) = value {
            part = part.with_measurement(&metric, value as f64, MeasureKind::Plain);
        }
    }

    let subject = sanitize_device_text(&format!("the drive {device} ({model}, serial number {serial})"));
    if has_passed {
        warnings::add_to(part, &subject, report)
    } else {
        with_failed_health_test(part, &subject, report)
    }
}

/// Whether the drive has passed its own health test, or `None` if there is no meaningful result.
fn health_test_result(report: &Value, model: &str) -> Option<bool> {
    let flag = |pointer: &str| report.pointer(pointer).and_then(Value::as_bool);
    let has_passed = flag("/smart_status/passed")?;
    // The virtual volume of a RAID controller passes the test without its drives being examined. HPE's
    // volumes even claim to support SMART, so they are recognised by their model name.
    let is_raid_volume =
        flag("/smart_support/available") == Some(false) || model.to_lowercase().contains("logical volume");
    if has_passed && is_raid_volume { None } else { Some(has_passed) }
}

fn without_health_test(mut part: PartReading, device: &str, report: &Value) -> PartReading {
    let message = string_at(report, "/smartctl/messages/0/string");
    // A sleeping drive does not report its serial number.
    if message.contains("STANDBY") || message.contains("SLEEP") {
        part.tracking = PartTracking::Unidentified;
    }
    let reason =
        if message.is_empty() { "it has no SMART, or is a volume of a RAID controller" } else { message };
    part.not_checked(&format!("{device}: {}", sanitize_device_text(reason)))
}

fn with_failed_health_test(part: PartReading, subject: &str, report: &Value) -> PartReading {
    const TEMPERATURE_BIT: u64 = 0b10;

    let bits = report
        .pointer("/nvme_smart_health_information_log/critical_warning")
        .and_then(Value::as_u64)
        .unwrap_or(0);
    let warnings: Vec<&str> = (0..)
        .zip(NVME_WARNINGS)
        .filter(|(bit, _)| bits >> bit & 1 == 1)
        .map(|(_, warning)| warning)
        .collect();
    let problem = if warnings.is_empty() {
        "is about to fail, according to its own health test".to_owned()
    } else {
        warnings.join(" and ")
    };
    let advice = if bits == TEMPERATURE_BIT { "Check its cooling" } else { "Replace it" };
    part.with_finding(PartHealth::Fault, &bits.to_string(), &format!("{subject} {problem}. {advice}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::{fake_host, format_states};
    use super::*;

    #[test]
    fn a_drive_that_the_kernel_has_disabled_is_a_fault() {
        let (_folder, host) = fake_host(&[
            ("class/nvme/nvme0/state", "dead"),
            ("class/nvme/nvme1/state", "resetting"),
            ("block/sda/device/state", "offline"),
            ("block/sdb/device/state", "running"),
        ]);
        let parts: Vec<PartReading> = ["nvme0", "nvme1", "sda", "sdb", "bus/0"]
            .into_iter()
            .filter_map(|name| read_if_disabled(&host, name).unwrap())
            .collect();
        assert_eq!(format_states(&parts), "nvme0 fault, sda fault");
    }

    #[test]
    fn a_sata_drive_in_a_hot_swap_bay_is_not_removable() {
        let (_folder, host) = fake_host(&[
            ("block/sda/removable", "1"),
            ("block/sda/device/vendor", "ATA"),
            ("block/sdb/removable", "1"),
            ("block/sdb/device/vendor", "TANDBERG"),
            ("block/sdc/removable", "0"),
            ("class/nvme/nvme0/device/removable", "removable"),
        ]);
        let removable = ["sda", "sdb", "sdc", "nvme0"].map(|name| is_removable(&host, name).unwrap());
        assert_eq!(removable, [false, true, false, true]);
    }

    #[test]
    fn a_volume_of_a_raid_controller_can_fail_but_never_passes() {
        for (model, has_smart, passed, expected) in [
            ("HPE LOGICAL VOLUME", true, true, "sda not checked"),
            ("AVAGO MR9361-16i", false, true, "sda not checked"),
            ("HPE LOGICAL VOLUME", true, false, "sda fault"),
            ("SEAGATE ST4000NM0023", true, true, "sda ok"),
        ] {
            let report = json!({ "scsi_model_name": model, "smart_support": { "available": has_smart },
                "smart_status": { "passed": passed } });
            assert_eq!(format_states(&[judge_drive("sda", &report)]), expected, "{report}");
        }
    }

    #[test]
    fn the_state_follows_the_smart_status_and_bad_sectors() {
        let ata = |passed, name, raw| {
            json!({ "serial_number": "S1", "smart_status": { "passed": passed },
                "ata_smart_attributes": { "table": [{ "name": name, "raw": { "value": raw } }] } })
        };
        for (report, expected) in [
            (ata(true, "Current_Pending_Sector", 0), "S1 ok"),
            // Seagate counts corrected errors in this attribute, so a large value is normal.
            (ata(true, "Raw_Read_Error_Rate", 123_456_789), "S1 ok"),
            (ata(true, "Current_Pending_Sector", 8), "S1 warning"),
            (ata(false, "Current_Pending_Sector", 0), "S1 fault"),
            (
                json!({ "smartctl": { "messages": [{ "string": "Device is in STANDBY mode, exit(2)" }] } }),
                "sda not checked",
            ),
            (json!({ "serial_number": "S1", "smart_support": { "available": false } }), "sda not checked"),
        ] {
            assert_eq!(format_states(&[judge_drive("sda", &report)]), expected, "{report}");
        }
    }
}
