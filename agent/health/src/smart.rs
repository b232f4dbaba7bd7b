//! The host's own drives, by `smartctl --json` (smartctl(8)). A drive that sleeps is not woken.

mod warnings;

use palisade_client::health::{PartTracking, sanitize_device_text};
use palisade_os::{file, program};
use serde_json::Value;

use super::disk_use::{Disk, DiskUse};
use super::{
    HostCheckContext, HostCheckError, HostCheckResult, MeasureKind, PartGroup, PartHealth, PartReading,
    TOOL_TIMEOUT, list_entries, read_attribute, tool_command,
};

/// The most drives (SAFE-12).
const DRIVES_MAX: usize = 128;
/// The bits of NVMe's critical warning (NVM Express Base Specification, "SMART / Health Information").
const NVME_WARNINGS: [&str; 5] = [
    "has used up its spare blocks",
    "is too hot or too cold",
    "is worn out or unreliable",
    "has turned read-only",
    "has lost its backup power",
];

pub(super) fn read(host: &HostCheckContext) -> HostCheckResult {
    let (local, remote) = devices(host)?;
    if local == 0 {
        return Ok(Vec::new());
    }
    let scan = smartctl(&["--scan"])?;
    let mut items: Vec<PartReading> = Vec::new();
    let disk_use = DiskUse::new(host);
    for device in scan.get("devices").and_then(Value::as_array).into_iter().flatten().take(DRIVES_MAX) {
        let [path, kind] = ["/name", "/type"].map(|field| word(device, field));
        let name = path.trim_start_matches("/dev/");
        if remote.iter().any(|remote| remote == name) {
            continue;
        }
        let controller = host.sysfs.join("class/nvme").join(name);
        let block_device = host.sysfs.join("block").join(name);
        // The path of a drive behind a RAID controller does not tell which volumes the drive belongs to.
        let mark = |item| match kind {
            "nvme" => disk_use.mark(item, Disk::NvmeController(&controller)),
            _ if kind.contains(',') => item,
            _ => disk_use.mark(item, Disk::BlockDevice(&block_device)),
        };
        if let Some(item) = given_up(host, name)? {
            items.push(mark(item));
            continue;
        }
        let is_removable = is_removable(host, name)?;
        // The scan opens no drive, and so calls a SATA drive `scsi`. To let smartctl find that out could wake the drive.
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
        let item = match smartctl(&arguments) {
            Ok(report) => mark(drive(name, &report)),
            Err(HostCheckError { reason: why, .. }) => {
                PartReading::ok(PartGroup::Drives, name, "").not_checked(&format!("{name}: {why}"))
            }
        };
        let item = if is_removable { PartReading { tracking: PartTracking::Plain, ..item } } else { item };
        // A drive may be reachable in two ways.
        if items.iter().all(|known| known.id != item.id) {
            items.push(item);
        }
    }
    Ok(items)
}

/// How many drives this host has itself, and the names of those on a SAN, whose array watches them.
fn devices(host: &HostCheckContext) -> Result<(usize, Vec<String>), HostCheckError> {
    let (mut local, mut remote) = (0, Vec::new());
    for (name, device) in host.list_sysfs("block", "sd")? {
        let way = file::link_target(&device)?.unwrap_or_default().to_string_lossy().into_owned();
        // USB is also how a BMC offers its virtual media.
        match ["/session", "/rport-", "/usb"].iter().any(|step| way.contains(step)) {
            true => remote.push(name),
            false => local += 1,
        }
    }
    for (name, controller) in list_entries(&host.sysfs.join("class/nvme"), "nvme")? {
        match read_attribute(&controller, "transport")? == "pcie" {
            true => local += 1,
            false => remote.push(name),
        }
    }
    Ok((local, remote))
}

/// Whether the drive is made to be unplugged, such as a cartridge, or a drive on Thunderbolt or USB.
fn is_removable(host: &HostCheckContext, name: &str) -> Result<bool, HostCheckError> {
    let disk = host.sysfs.join("block").join(name);
    let controller = host.sysfs.join("class/nvme").join(name);
    // A USB disk may have been plugged in after `devices` has looked.
    let is_on_usb = std::fs::read_link(&disk).is_ok_and(|path| path.to_string_lossy().contains("/usb"));
    // The kernel also calls each drive in a hot-swap bay of a SATA controller removable.
    let is_sata = read_attribute(&disk, "device/vendor")? == "ATA";
    Ok(is_on_usb
        || (read_attribute(&disk, "removable")? == "1" && !is_sata)
        || read_attribute(&controller, "device/removable")? == "removable")
}

/// A drive that the kernel has disabled. smartctl cannot open it, and so finds no fault.
fn given_up(host: &HostCheckContext, name: &str) -> Result<Option<PartReading>, HostCheckError> {
    let is_so = read_attribute(&host.sysfs.join("class/nvme").join(name), "state")? == "dead"
        || read_attribute(&host.sysfs.join("block").join(name), "device/state")? == "offline";
    let item = PartReading {
        tracking: PartTracking::Unidentified,
        ..PartReading::ok(PartGroup::Drives, name, "offline")
    };
    let what = format!("the drive {} is offline. Its data cannot be used: see `journalctl -k`", item.name);
    Ok(is_so.then(|| item.with_finding(PartHealth::Fault, "offline", &what)))
}

/// Its exit status is a set of findings, which the JSON has too.
fn smartctl(arguments: &[&str]) -> Result<Value, HostCheckError> {
    let ended = program::output(
        tool_command("smartctl", "smartmontools", &["--json"])?.args(arguments),
        TOOL_TIMEOUT,
    )?;
    serde_json::from_str(&ended.stdout)
        .map_err(|_| format!("smartctl prints no JSON ({}). It needs version 7", ended.status).into())
}

fn word<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn drive(device: &str, report: &Value) -> PartReading {
    let number = |pointer: &str| report.pointer(pointer).and_then(Value::as_u64);
    let model = ["/model_name", "/scsi_model_name"]
        .into_iter()
        .map(|field| word(report, field))
        .find(|model| !model.is_empty());
    let (model, serial) = (model.unwrap_or("unknown model"), word(report, "/serial_number"));
    let degrees = warnings::temperature(report);
    let worn = warnings::wear_percent(report);
    let value = [
        Some(model.to_owned()),
        degrees.map(|degrees| format!("{degrees} °C")),
        worn.map(|worn| format!("{worn} % worn")),
    ];
    let mut item = PartReading::ok(
        PartGroup::Drives,
        device,
        &value.into_iter().flatten().collect::<Vec<_>>().join(", "),
    );
    let flag = |pointer: &str| report.pointer(pointer).and_then(Value::as_bool);
    // A volume of a RAID controller passes without a look at its drives. Those of HPE even claim to have SMART.
    let is_volume =
        flag("/smart_support/available") == Some(false) || model.to_lowercase().contains("logical volume");
    let Some(has_passed) = flag("/smart_status/passed").filter(|has_passed| !(*has_passed && is_volume))
    else {
        let why = Some(word(report, "/smartctl/messages/0/string")).filter(|why| !why.is_empty());
        if why.is_some_and(|why| why.contains("STANDBY") || why.contains("SLEEP")) {
            item.tracking = PartTracking::Unidentified;
        }
        return item.not_checked(&format!(
            "{device}: {}",
            sanitize_device_text(why.unwrap_or("it has no SMART, or is a volume of a RAID controller"))
        ));
    };
    if !serial.is_empty() {
        item = item.with_id(serial);
        item.tracking = PartTracking::Installed;
    }
    let measurements = [
        (format!("temperature drive {device}"), degrees.map(u64::from)),
        (format!("wear drive {device}"), worn),
        (format!("reallocated drive {device} sectors"), warnings::reallocated_sectors(report)),
    ];
    for (metric, value) in measurements {
        if let Some(value) = value {
            item = item.with_measurement(&metric, value as f64, MeasureKind::Plain);
        }
    }
    let subject = sanitize_device_text(&format!("the drive {device} ({model}, serial number {serial})"));
    if !has_passed {
        let bits = number("/nvme_smart_health_information_log/critical_warning").unwrap_or(0);
        let warnings: Vec<&str> = (0..)
            .zip(NVME_WARNINGS)
            .filter(|(bit, _)| bits >> bit & 1 == 1)
            .map(|(_, words)| words)
            .collect();
        let what = if warnings.is_empty() {
            "is about to fail, by its own health test".to_owned()
        } else {
            warnings.join(" and ")
        };
        let advice = if bits == 0b10 { "Check its cooling" } else { "Replace it" };
        return item.with_finding(
            PartHealth::Fault,
            &bits.to_string(),
            &format!("{subject} {what}. {advice}"),
        );
    }
    warnings::add_to(item, &subject, report)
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
        let items: Vec<PartReading> = ["nvme0", "nvme1", "sda", "sdb", "bus/0"]
            .into_iter()
            .filter_map(|name| given_up(&host, name).unwrap())
            .collect();
        assert_eq!(format_states(&items), "nvme0 fault, sda fault");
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
            assert_eq!(format_states(&[drive("sda", &report)]), expected, "{report}");
        }
    }

    #[test]
    fn the_drive_judges_itself() {
        let ata = |passed, name, raw| {
            json!({ "serial_number": "S1", "smart_status": { "passed": passed },
                "ata_smart_attributes": { "table": [{ "name": name, "raw": { "value": raw } }] } })
        };
        for (report, expected) in [
            (ata(true, "Current_Pending_Sector", 0), "S1 ok"),
            // Seagate counts corrected errors there.
            (ata(true, "Raw_Read_Error_Rate", 123_456_789), "S1 ok"),
            (ata(true, "Current_Pending_Sector", 8), "S1 warning"),
            (ata(false, "Current_Pending_Sector", 0), "S1 fault"),
            (
                json!({ "smartctl": { "messages": [{ "string": "Device is in STANDBY mode, exit(2)" }] } }),
                "sda not checked",
            ),
            (json!({ "serial_number": "S1", "smart_support": { "available": false } }), "sda not checked"),
        ] {
            assert_eq!(format_states(&[drive("sda", &report)]), expected, "{report}");
        }
    }
}
