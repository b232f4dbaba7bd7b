//! The configuration of the new cluster is a copy of the previous one, with the new paths. PostgreSQL then says whether the copy is right.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, symlink};
use std::path::Path;

use palisade_os::file;
use palisade_postgres::PgCluster;
use palisade_postgres::files::{AUTO_CONF_FILE, ConfigFileOwnership};

use super::data::remove;
use super::{UpgradeRecord, with_path};

/// Settings whose file may lie in the data directory. `pg_upgrade` copies none of them.
const FILES: [&str; 7] = [
    "hba_file",
    "ident_file",
    "ssl_cert_file",
    "ssl_key_file",
    "ssl_ca_file",
    "ssl_crl_file",
    "ssl_dh_params_file",
];
/// No configuration has more folders inside each other (SAFE-12).
const DEPTH_MAX: usize = 8;

/// The texts that name the previous cluster, each with its replacement.
struct Names(Vec<(String, String)>);

/// Makes the configuration of the new cluster, whose empty data exists.
pub(super) fn copy(record: &UpgradeRecord) -> Result<(), String> {
    let (old, new, data) = (&record.upgrade.old, &record.upgrade.new, &record.folders.data);
    let names = Names::of(old, new, data)?;
    copy_tree(&old.config_folder(), &new.config_folder(), Path::new(""), &names, DEPTH_MAX)?;
    copy_config_in_data_folder(record, data)?;
    let found =
        new.read_setting("data_directory").map_err(|why| format!("{why}. Correct the setting in {old}"))?;
    if Path::new(&found) != data {
        return Err(format!(
            "`data_directory` of {old} is set outside of {}, so the new cluster would use the same data. Set it in postgresql.conf",
            old.config_folder().display()
        ));
    }
    Ok(())
}

/// Copies the configuration in the previous data directory to `into`, which is or becomes the new one.
pub(super) fn copy_config_in_data_folder(record: &UpgradeRecord, into: &Path) -> Result<(), String> {
    let (old, new, data) = (&record.upgrade.old, &record.upgrade.new, &record.folders.data);
    let (names, before) = (Names::of(old, new, data)?, old.data_dir()?);
    let named = FILES.into_iter().map(|name| old.read_setting(name)).collect::<Result<Vec<_>, _>>()?;
    for file in named.iter().map(String::as_str).chain([AUTO_CONF_FILE]).map(|file| before.join(file)) {
        let Ok(inside) = file.strip_prefix(&before) else { continue };
        if !file::exists(&file)? || file.is_dir() {
            continue;
        }
        let target = into.join(inside);
        fs::create_dir_all(target.parent().unwrap_or(into)).map_err(with_path(&target))?;
        remove(record, &target)?;
        copy_tree(&file, &target, inside, &names, 0)?;
    }
    Ok(())
}

/// `inside` is the path of `from` within the configuration.
fn copy_tree(from: &Path, to: &Path, inside: &Path, names: &Names, depth_left: usize) -> Result<(), String> {
    let found = fs::symlink_metadata(from).map_err(with_path(from))?;
    // The folder of the configuration may itself be a link.
    if found.is_symlink() && depth_left < DEPTH_MAX {
        let target = fs::read_link(from).map_err(with_path(from))?;
        return symlink(names.replaced(&target.to_string_lossy()), to).map_err(with_path(to));
    }
    if from.is_dir() {
        let depth_left =
            depth_left.checked_sub(1).ok_or_else(|| format!("{} is nested too deeply", from.display()))?;
        fs::create_dir(to)
            .and_then(|()| fs::set_permissions(to, fs::metadata(from)?.permissions()))
            .map_err(with_path(to))?;
        for entry in file::entries(from) {
            let name = entry?.file_name();
            let inside = inside.join(&name);
            if ConfigFileOwnership::from_path(&inside) != ConfigFileOwnership::Generated {
                copy_tree(&from.join(&name), &to.join(&name), &inside, names, depth_left)?;
            }
        }
        return File::open(to).and_then(|folder| folder.sync_all()).map_err(with_path(to));
    }
    let content = fs::read(from).map_err(with_path(from))?;
    // A comment in another encoding stays as it is.
    let pieces = content
        .utf8_chunks()
        .flat_map(|piece| [names.replaced(piece.valid()).into_bytes(), piece.invalid().to_vec()]);
    // PostgreSQL accepts a key of root that its group can read, but not such a key of its own.
    let mode = if found.uid() == 0 && found.mode() & 0o004 == 0 { 0o600 } else { found.mode() & 0o777 };
    let mut file = File::options().write(true).create_new(true).mode(mode).open(to).map_err(with_path(to))?;
    file.write_all(&pieces.flatten().collect::<Vec<u8>>())
        .and_then(|()| file.sync_all())
        .map_err(with_path(to))
}

impl Names {
    fn of(old: &PgCluster, new: &PgCluster, data: &Path) -> Result<Self, String> {
        let all = |cluster: &PgCluster, data: &Path| {
            let PgCluster { version, name } = cluster;
            let (config, data) = (cluster.config_folder(), data.components().as_path());
            [
                config.display().to_string(),
                data.display().to_string(),
                format!("/{version}-{name}.pid"),
                format!("'{cluster}"),
            ]
        };
        Ok(Self(all(old, &old.data_dir()?).into_iter().zip(all(new, data)).collect()))
    }

    /// Replaces only whole names, so `15/main2` stays.
    fn replaced(&self, text: &str) -> String {
        let goes_on =
            |rest: &str| rest.starts_with(|next: char| next.is_alphanumeric() || "._-".contains(next));
        self.0.iter().fold(text.to_owned(), |text, (old, new)| {
            let mut pieces = text.split(old.as_str());
            let first = pieces.next().unwrap_or_default().to_owned();
            pieces.fold(first, |done, rest| done + if goes_on(rest) { old } else { new } + rest)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_a_host_are_copied_and_those_of_palisade_are_not() {
        let dir = tempfile::tempdir().unwrap();
        let (old, new) = (dir.path().join("old"), dir.path().join("new"));
        let files =
            ["palisade-host.crt", "conf.d/palisade-host.conf", "conf.d/palisade.conf", "palisade-mixed"];
        fs::create_dir_all(old.join("conf.d")).unwrap();
        files.iter().for_each(|file| fs::write(old.join(file), "").unwrap());
        copy_tree(&old, &new, Path::new(""), &Names(Vec::new()), DEPTH_MAX).unwrap();
        assert_eq!(files.map(|file| new.join(file).exists()), [true, true, false, false]);
    }

    #[test]
    fn the_path_of_another_cluster_stays() {
        let names = Names(vec![("/srv/15/main".to_owned(), "/srv/17/main".to_owned())]);
        let text = "a = '/srv/15/main'\nb = '/srv/15/main/key'\nc = '/srv/15/main2'\nd = /srv/15/main";
        assert_eq!(names.replaced(text), text.replace("/15/", "/17/").replace("17/main2", "15/main2"));
    }
}
