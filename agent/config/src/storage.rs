//! Reads the `[[storage]]` tables, which describe the shared storage that workloads need and that fence
//! devices can block.

use std::path::PathBuf;

use palisade_ladder::DeviceIdentity;
use serde::Deserialize;
use toml::Spanned;

use crate::config_reader::{ConfigReader, SeenValues, SpannedText, printable};
use crate::error::ConfigError;
use crate::setting::{Setting, SettingsTable};

/// The maximum number of `[[storage]]` tables.
pub(crate) const STORAGES_MAX: usize = 64;
/// The maximum number of logical units of one storage.
const LUNS_MAX: usize = 32;

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
    "[[storage]]",
    "Storage that workloads need.",
    &[
        Setting::required("name", "name", "\"images\"").with_description("the storage's name"),
        Setting::required("path", "path", "\"/srv/images\"").with_description("the mount point on each host"),
        Setting::new("luns", "list", "none", "[\"naa.6001405123456789\"]")
            .with_description("its logical units, for \"scsi\" devices"),
    ],
);

/// A storage that workloads can require. Each host probes it by writing and syncing a file.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Storage {
    /// The name by which workloads and devices refer to the storage.
    pub name: String,
    /// The absolute path at which the storage is mounted on each host.
    pub path: PathBuf,
    /// The storage's logical units, for SCSI or NVMe persistent reservations. Each is `naa.`, `eui.` or
    /// `uuid.` followed by lower-case hexadecimal digits, as in VPD page 83h (SPC-4 7.8.6),
    /// `/sys/block/sd*/device/wwid` and `/sys/block/nvme*/wwid`.
    pub luns: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawStorage {
    name: SpannedText,
    path: SpannedText,
    #[serde(default)]
    luns: Vec<SpannedText>,
}

impl ConfigReader<'_> {
    pub(crate) fn read_storages(&self, raw: &[Spanned<RawStorage>]) -> Result<Vec<Storage>, ConfigError> {
        if let Some(storage) = raw.get(STORAGES_MAX) {
            let help = "remove the storages that no workload needs";
            return Err(self.error(
                storage.span(),
                format!("the file has more than {STORAGES_MAX} storages"),
                help,
            ));
        }
        let mut names = SeenValues::new();
        let mut storages = Vec::with_capacity(raw.len());
        for raw in raw.iter().map(Spanned::get_ref) {
            let name = self.read_safe_name(&raw.name, "storage")?;
            let help = "choose another name";
            self.check_unique(&mut names, name.clone(), raw.name.span(), &format!("storage `{name}`"), help)?;
            let mut luns: Vec<String> = Vec::with_capacity(raw.luns.len());
            if let Some(lun) = raw.luns.get(LUNS_MAX) {
                let message = format!("storage `{name}` has more than {LUNS_MAX} logical units");
                return Err(self.error(
                    lun.span(),
                    message,
                    "split the logical units among several [[storage]] tables",
                ));
            }
            for text in &raw.luns {
                let lun = self.read_lun_name(text)?;
                if luns.contains(&lun) {
                    return Err(self.error(
                        text.span(),
                        format!("`{lun}` is written twice"),
                        "remove one of the two entries with the same name from `luns`",
                    ));
                }
                luns.push(lun);
            }
            storages.push(Storage { name, path: self.read_absolute_path(&raw.path)?, luns });
        }
        Ok(storages)
    }

    fn read_lun_name(&self, text: &SpannedText) -> Result<String, ConfigError> {
        if let Some(DeviceIdentity(lun)) = DeviceIdentity::parse_lun(text.get_ref()) {
            return Ok(lun);
        }
        let message = format!("`{}` is not a valid name of a logical unit", printable(text.get_ref()));
        let help = "write the output of `cat /sys/block/sdX/device/wwid`, such as \"naa.6001405123456789\", or for NVMe that of `cat \
                    /sys/block/nvmeXnY/wwid`";
        Err(self.error(text.span(), message, help))
    }
}
