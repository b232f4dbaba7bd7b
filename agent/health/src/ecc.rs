//! Memory errors since the boot, as the kernel's EDAC counts them (Documentation/ABI/testing/sysfs-devices-edac).

use std::path::Path;

use palisade_client::health::PartTracking;

use super::{
    HostCheckContext, HostCheckError, HostCheckResult, MeasureKind, PartGroup, PartHealth, PartReading,
    list_entries, read_attribute,
};

pub(super) fn read(host: &HostCheckContext) -> HostCheckResult {
    let mut items = Vec::new();
    for (controller, folder) in host.list_sysfs("devices/system/edac/mc", "mc")? {
        let modules = [list_entries(&folder, "dimm")?, list_entries(&folder, "rank")?].concat();
        for (place, module) in &modules {
            let label = read_attribute(module, "dimm_label")?;
            let name = if label.is_empty() {
                format!("memory module {controller} {place}")
            } else {
                format!("memory module {label}")
            };
            items.push(
                item(&name, counts(module, "dimm_ce_count", "dimm_ue_count")?)
                    .with_id(&format!("{controller} {place}")),
            );
        }
        // The controller cannot always tell the module.
        let rest = match modules.is_empty() {
            true => counts(&folder, "ce_count", "ue_count")?,
            false => counts(&folder, "ce_noinfo_count", "ue_noinfo_count")?,
        };
        if modules.is_empty() || rest != (0, 0) {
            items.push(item(&format!("the memory at controller {controller}"), rest).with_id(&controller));
        }
    }
    if items.is_empty() {
        return Err("the kernel counts no memory errors: the memory has no ECC, or no EDAC driver is loaded"
            .to_owned()
            .into());
    }
    Ok(items)
}

fn counts(folder: &Path, corrected: &str, uncorrected: &str) -> Result<(u32, u32), HostCheckError> {
    let count = |name| {
        read_attribute(folder, name)?
            .parse()
            .map_err(|_| HostCheckError::from(format!("{}: no count in {name}", folder.display())))
    };
    Ok((count(corrected)?, count(uncorrected)?))
}

fn item(name: &str, (corrected, uncorrected): (u32, u32)) -> PartReading {
    let value = if corrected == 0 { "no errors".to_owned() } else { format!("{corrected} corrected errors") };
    let item = PartReading::ok(PartGroup::Memory, name, &value).with_measurement(
        &format!("{name} errors"),
        corrected.into(),
        MeasureKind::CorrectedErrors,
    );
    if uncorrected == 0 {
        return item;
    }
    let what = format!("{} has had uncorrectable errors. The next one may crash the host", item.name);
    PartReading { tracking: PartTracking::ErrorCounter, ..item }.with_finding(
        PartHealth::HostFailing,
        &uncorrected.to_string(),
        &what,
    )
}

#[cfg(test)]
mod tests {
    use super::super::{fake_host, format_states};
    use super::*;

    #[test]
    fn an_uncorrectable_error_is_found_with_or_without_its_module() {
        let read = |of_module, without_module| {
            let files = [
                ("dimm0/dimm_ce_count", "3"),
                ("dimm0/dimm_ue_count", of_module),
                ("ce_noinfo_count", "0"),
                ("ue_noinfo_count", without_module),
            ];
            let files = files.map(|(name, count)| (format!("devices/system/edac/mc/mc0/{name}"), count));
            read(&fake_host(&files.each_ref().map(|(name, count)| (name.as_str(), *count))).1)
                .map(|items| format_states(&items))
        };
        assert_eq!(read("0", "0").unwrap(), "mc0-dimm0 ok");
        assert_eq!(read("1", "0").unwrap(), "mc0-dimm0 failing");
        assert_eq!(read("0", "2").unwrap(), "mc0-dimm0 ok, mc0 failing");
        assert!(read("", "0").is_err() && super::read(&fake_host(&[]).1).is_err());
    }
}
