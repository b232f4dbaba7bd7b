//! Creates the configuration of the new cluster in a major upgrade of PostgreSQL.
//!
//! The old cluster's files are copied, and the paths and names that refer to the old cluster are replaced as
//! plain text. PostgreSQL is then asked whether the result points to the new data directory.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, symlink};
use std::path::Path;

use palisade_os::file;
use palisade_postgres::PgCluster;
use palisade_postgres::files::{AUTO_CONF_FILE, ConfigFileOwnership};

use super::data::remove;
use super::{MajorUpgrade, UpgradeRecord, with_path};

/// Settings that name a file which may be in the data directory. `pg_upgrade` copies none of these files.
const FILE_SETTINGS: [&str; 7] = [
    "hba_file",
    "ident_file",
    "ssl_cert_file",
    "ssl_key_file",
    "ssl_ca_file",
    "ssl_crl_file",
    "ssl_dh_params_file",
];
/// The deepest nesting of folders that is copied, which bounds the recursion (SAFE-12).
const DEPTH_MAX: usize = 8;

/// The strings that identify the old cluster, each with its counterpart for the new cluster.
struct Replacements(Vec<(String, String)>);

/// Creates the new cluster's configuration. Its empty data directory must already exist.
pub(super) fn copy(record: &UpgradeRecord) -> Result<(), String> {
    let MajorUpgrade { old, new, .. } = &record.upgrade;
    let data = &record.folders.data;
    let replacements = Replacements::between(old, new, data)?;
    copy_tree(&old.config_folder(), &new.config_folder(), Path::new(""), &replacements, DEPTH_MAX)?;
    copy_config_in_data_folder(record, data)?;

    let configured_data_dir = new
        .read_setting("data_directory")
        .map_err(|error| format!("{error}. Correct the setting in {old}"))?;
    if Path::new(&configured_data_dir) != data {
        return Err(format!(
            "`data_directory` of {old} is set outside of {}, so the new cluster would use the same data. Set it in postgresql.conf",
            old.config_folder().display()
        ));
    }
    Ok(())
}

/// Copies the configuration files in the old data directory to `destination`, which is the new data directory
/// or its staging folder.
pub(super) fn copy_config_in_data_folder(record: &UpgradeRecord, destination: &Path) -> Result<(), String> {
    let MajorUpgrade { old, new, .. } = &record.upgrade;
    let replacements = Replacements::between(old, new, &record.folders.data)?;
    let old_data = old.data_dir()?;
    let configured_files =
        FILE_SETTINGS.into_iter().map(|name| old.read_setting(name)).collect::<Result<Vec<_>, _>>()?;

    for file in
        configured_files.iter().map(String::as_str).chain([AUTO_CONF_FILE]).map(|file| old_data.join(file))
    {
        let Ok(relative_path) = file.strip_prefix(&old_data) else { continue };
        if !file::exists(&file)? || file.is_dir() {
            continue;
        }
        let target = destination.join(relative_path);
        fs::create_dir_all(target.parent().unwrap_or(destination)).map_err(with_path(&target))?;
        remove(record, &target)?;
        copy_tree(&file, &target, relative_path, &replacements, 0)?;
    }
    Ok(())
}

/// Copies a file, link or folder, and applies `replacements` to the content. Files that Palisade generates
/// are skipped. `relative_path` is the path of `from` within the configuration.
fn copy_tree(
    from: &Path,
    to: &Path,
    relative_path: &Path,
    replacements: &Replacements,
    depth_left: usize,
) -> Result<(), String> {
    let metadata = fs::symlink_metadata(from).map_err(with_path(from))?;
    // The top-level folder may itself be a link, which is followed instead of copied.
    if metadata.is_symlink() && depth_left < DEPTH_MAX {
        let target = fs::read_link(from).map_err(with_path(from))?;
        return symlink(replacements.apply(&target.to_string_lossy()), to).map_err(with_path(to));
    }

    if from.is_dir() {
        let depth_left =
            depth_left.checked_sub(1).ok_or_else(|| format!("{} is nested too deeply", from.display()))?;
        fs::create_dir(to)
            .and_then(|()| fs::set_permissions(to, fs::metadata(from)?.permissions()))
            .map_err(with_path(to))?;
        for entry in file::entries(from) {
            let name = entry?.file_name();
            let relative_path = relative_path.join(&name);
            if ConfigFileOwnership::from_path(&relative_path) != ConfigFileOwnership::Generated {
                copy_tree(&from.join(&name), &to.join(&name), &relative_path, replacements, depth_left)?;
            }
        }
        return File::open(to).and_then(|folder| folder.sync_all()).map_err(with_path(to));
    }

    let content = fs::read(from).map_err(with_path(from))?;
    // Bytes that are not UTF-8, such as a comment in another encoding, are copied unchanged.
    let chunks = content
        .utf8_chunks()
        .flat_map(|chunk| [replacements.apply(chunk.valid()).into_bytes(), chunk.invalid().to_vec()]);
    // PostgreSQL accepts a group-readable key only if root owns it, and the copy will belong to `postgres`.
    let mode =
        if metadata.uid() == 0 && metadata.mode() & 0o004 == 0 { 0o600 } else { metadata.mode() & 0o777 };
    let mut file = File::options().write(true).create_new(true).mode(mode).open(to).map_err(with_path(to))?;
    file.write_all(&chunks.flatten().collect::<Vec<u8>>())
        .and_then(|()| file.sync_all())
        .map_err(with_path(to))
}

impl Replacements {
    fn between(old: &PgCluster, new: &PgCluster, data: &Path) -> Result<Self, String> {
        let identifying_strings = |cluster: &PgCluster, data: &Path| {
            let PgCluster { version, name } = cluster;
            let config = cluster.config_folder();
            // This strips a trailing slash.
            let data = data.components().as_path();
            [
                config.display().to_string(),
                data.display().to_string(),
                format!("/{version}-{name}.pid"),
                format!("'{cluster}"),
            ]
        };
        Ok(Self(
            identifying_strings(old, &old.data_dir()?)
                .into_iter()
                .zip(identifying_strings(new, data))
                .collect(),
        ))
    }

    /// Replaces only whole names. For example, replacing `15/main` leaves `15/main2` unchanged.
    fn apply(&self, text: &str) -> String {
        let continues_name =
            |rest: &str| rest.starts_with(|next: char| next.is_alphanumeric() || "._-".contains(next));

        let mut text = text.to_owned();
        for (old, new) in &self.0 {
            let mut pieces = text.split(old.as_str());
            let mut result = pieces.next().unwrap_or_default().to_owned();
            for rest in pieces {
                result.push_str(if continues_name(rest) { old } else { new });
                result.push_str(rest);
            }
            text = result;
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_specific_files_are_copied_but_generated_files_are_not() {
        let dir = tempfile::tempdir().unwrap();
        let old = dir.path().join("old");
        let new = dir.path().join("new");
        let files =
            ["palisade-host.crt", "conf.d/palisade-host.conf", "conf.d/palisade.conf", "palisade-mixed"];
        fs::create_dir_all(old.join("conf.d")).unwrap();
        for file in files {
            fs::write(old.join(file), "").unwrap();
        }
        copy_tree(&old, &new, Path::new(""), &Replacements(Vec::new()), DEPTH_MAX).unwrap();
        assert_eq!(files.map(|file| new.join(file).exists()), [true, true, false, false]);
    }

    #[test]
    fn the_path_of_another_cluster_is_not_replaced() {
        let replacements = Replacements(vec![("/srv/15/main".to_owned(), "/srv/17/main".to_owned())]);
        let text = "a = '/srv/15/main'\nb = '/srv/15/main/key'\nc = '/srv/15/main2'\nd = /srv/15/main";
        assert_eq!(replacements.apply(text), text.replace("/15/", "/17/").replace("17/main2", "15/main2"));
    }
}
