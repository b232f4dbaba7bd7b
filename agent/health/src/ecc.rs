//! Checks the memory errors that the kernel's EDAC subsystem has counted since boot
//! (Documentation/ABI/testing/sysfs-devices-edac).

use std::path::Path;

use palisade_client::health::PartTracking;

use super::{
    HostCheckContext, HostCheckError, HostCheckResult, MeasureKind, PartGroup, PartHealth, PartReading,
    list_entries, read_attribute,
};

struct ErrorCounts {
    corrected: u32,
    uncorrected: u32,
}

pub(super) fn read(host: &HostCheckContext) -> HostCheckResult {
    let mut parts = Vec::new();
    for (controller, folder) in host.list_sysfs("devices/system/edac/mc", "mc")? {
        let modules = [list_entries(&folder, "dimm")?, list_entries(&folder, "rank")?].concat();
        for (place, module) in &modules {
            let label = read_attribute(module, "dimm_label")?;
            let name = if label.is_empty() {
                format!("memory module {controller} {place}")
            } else {
                format!("memory module {label}")
            };
            let counts = read_counts(module, "dimm_ce_count", "dimm_ue_count")?;
            parts.push(judge_memory(&name, &counts).with_id(&format!("{controller} {place}")));
        }

        // The controller cannot always attribute an error to a module.
        let unattributed = if modules.is_empty() {
            read_counts(&folder, "ce_count", "ue_count")?
        } else {
            read_counts(&folder, "ce_noinfo_count", "ue_noinfo_count")?
        };
        if modules.is_empty() || unattributed.corrected > 0 || unattributed.uncorrected > 0 {
            let name = format!("the memory at controller {controller}");
            parts.push(judge_memory(&name, &unattributed).with_id(&controller));
        }
    }
    if parts.is_empty() {
        return Err(
            "the kernel does not track memory errors: the memory has no ECC, or no EDAC driver is loaded"
                .to_owned()
                .into(),
        );
    }
    Ok(parts)
}

fn read_counts(
    folder: &Path,
    corrected_file: &str,
    uncorrected_file: &str,
) -> Result<ErrorCounts, HostCheckError> {
    let count = |name| {
        read_attribute(folder, name)?
            .parse()
            .map_err(|_| HostCheckError::from(format!("{}: no count in {name}", folder.display())))
    };
    Ok(ErrorCounts { corrected: count(corrected_file)?, uncorrected: count(uncorrected_file)? })
}

fn judge_memory(name: &str, &ErrorCounts { corrected, uncorrected }: &ErrorCounts) -> PartReading {
    let value = if corrected == 0 { "no errors".to_owned() } else { format!("{corrected} corrected errors") };
    let part = PartReading::ok(PartGroup::Memory, name, &value).with_measurement(
        &format!("{name} errors"),
        corrected.into(),
        MeasureKind::CorrectedErrors,
    );
    if uncorrected == 0 {
        return part;
    }
    let message = format!("{} has had uncorrectable errors. The next one may crash the host", part.name);
    PartReading { tracking: PartTracking::ErrorCounter, ..part }.with_finding(
        PartHealth::HostFailing,
        &uncorrected.to_string(),
        &message,
    )
}

#[cfg(test)]
mod tests {
    use super::super::{fake_host, format_states};
    use super::*;

    #[test]
    fn uncorrectable_error_is_reported_even_if_its_module_is_unknown() {
        let read = |module_errors, unattributed_errors| {
            let files = [
                ("dimm0/dimm_ce_count", "3"),
                ("dimm0/dimm_ue_count", module_errors),
                ("ce_noinfo_count", "0"),
                ("ue_noinfo_count", unattributed_errors),
            ];
            let files = files.map(|(name, count)| (format!("devices/system/edac/mc/mc0/{name}"), count));
            read(&fake_host(&files.each_ref().map(|(name, count)| (name.as_str(), *count))).1)
                .map(|parts| format_states(&parts))
        };
        assert_eq!(read("0", "0").unwrap(), "mc0-dimm0 ok");
        assert_eq!(read("1", "0").unwrap(), "mc0-dimm0 failing");
        assert_eq!(read("0", "2").unwrap(), "mc0-dimm0 ok, mc0 failing");
        assert!(read("", "0").is_err() && super::read(&fake_host(&[]).1).is_err());
    }
}
