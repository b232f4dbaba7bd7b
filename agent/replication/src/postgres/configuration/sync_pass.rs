//! Applies the primary's configuration files to a standby.
//!
//! The files are written first and validated afterwards. A change with which PostgreSQL would not start on
//! this host is rolled back. The *ledger* records which files and replication slots this host has shared with
//! other replicas.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::unistd::geteuid;
use palisade_os::program::{self, TimeLimit};
use palisade_postgres::files::HOST_SETTINGS_FILE;

use super::ledger::{SyncLedger, digest_of};
use super::replace::{ConfigFileChanges, PreviousVersion};
use super::{ConfigFileGroup, ConfigFileKind, OfferedFile, local_lines, validation};
use crate::postgres::upkeep::{LazyConnection, LocalCluster, UpkeepFindings};

/// One attempt to bring this host's configuration files in line with the primary's.
pub(super) struct ConfigSyncPass<'a> {
    pub(super) cluster: &'a LocalCluster,
    /// The name of the primary's host.
    pub(super) primary_host: &'a str,
    pub(super) ledger: SyncLedger,
    pub(super) findings: UpkeepFindings,
    /// Whether PostgreSQL has to read its files again.
    pub(super) needs_reload: bool,
}

/// The result of writing a group of files, which can still be committed or rolled back.
struct PendingChanges {
    changes: ConfigFileChanges,
    ledger: SyncLedger,
    /// The errors for the files that could not be updated.
    failures: Vec<String>,
}

impl ConfigSyncPass<'_> {
    /// Writes the settings files in `group`, and removes the `surplus` files, which the primary does not
    /// have.
    pub(super) fn sync_settings(
        &mut self,
        group: &ConfigFileGroup,
        surplus: &BTreeSet<PathBuf>,
    ) -> Result<(), String> {
        let cluster = self.cluster;
        let primary = self.primary_host;
        // With a missing library in `session_preload_libraries`, one reload would lock out every new session.
        if let Err(error) = group.preloads.check(cluster) {
            self.findings.problems.push(format!(
                "the PostgreSQL settings on {primary} do not work on this host: {error}. Install the same package here as on {primary}"
            ));
            return Ok(());
        }

        let validation_before = validation::check_settings(cluster);
        let PendingChanges { changes, ledger, failures } = self.write_group(group, surplus);
        let (data_directory_check, validation_after) = if changes.is_empty() {
            (Ok(()), validation_before.clone())
        } else {
            (validation::check_data_directory_unchanged(cluster), validation::check_settings(cluster))
        };

        // A rollback is pointless if the previous files did not work either.
        let regression_check = if validation_before.is_ok() { validation_after.clone() } else { Ok(()) };
        if let Err(error) = data_directory_check.and(regression_check) {
            self.findings.problems.push(format!(
                "this host keeps its previous PostgreSQL settings, because those of {primary} do not work here: {error}. Add what is missing on this host, or give it a value of its own in {}",
                cluster.config_folder().join(HOST_SETTINGS_FILE).display()
            ));
            // Someone may have reloaded the server while the new files were in place.
            return changes.roll_back().inspect(|()| cluster.reload());
        }

        self.findings.problems.extend(validation_after.err().map(|error| {
            format!("PostgreSQL would not start on this host: {error}. Add or correct the file on this host")
        }));
        self.findings.problems.extend(failures.iter().map(|error| {
            format!("the PostgreSQL settings differ from those of {primary}, and cannot be replaced: {error}. Copy the file from {primary}, or let the user postgres write to its folder")
        }));
        self.commit(changes, ledger)
    }

    pub(super) fn sync_access_rules(
        &mut self,
        group: &ConfigFileGroup,
        local: &mut LazyConnection,
    ) -> Result<(), String> {
        let primary = self.primary_host;
        // Invalid new rules are rolled back only if the previous ones are known to be valid. If the server
        // does not answer, that is unknown, so the new rules are kept.
        let were_rules_valid = validation::find_access_error(local) == Ok(None);
        let PendingChanges { changes, ledger, mut failures } = self.write_group(group, &BTreeSet::new());
        let rule_error = validation::find_access_error(local).ok().flatten();
        if rule_error.is_some() && were_rules_valid {
            changes.roll_back()?;
            self.cluster.reload();
        } else {
            self.commit(changes, ledger)?;
        }

        failures.extend(rule_error);
        if let Some(error) = failures.first() {
            let error = format!("PostgreSQL's authentication rules differ from those of {primary}: {error}");
            self.findings.problems.push(format!(
                "{error}. After a failover, clients could be rejected. Correct the file on this host"
            ));
            self.findings.takeover_obstacle = Some(error);
        }
        Ok(())
    }

    fn commit(&mut self, changes: ConfigFileChanges, ledger: SyncLedger) -> Result<(), String> {
        self.needs_reload |= !changes.is_empty();
        self.ledger = ledger;
        changes.commit(self.cluster)
    }

    fn write_group(&mut self, group: &ConfigFileGroup, surplus: &BTreeSet<PathBuf>) -> PendingChanges {
        let mut written = PendingChanges {
            changes: ConfigFileChanges::default(),
            ledger: self.ledger.clone(),
            failures: Vec::new(),
        };
        for folder in &group.folders {
            // If PostgreSQL needs a folder that could not be created, the validation reports it.
            drop(fs::create_dir_all(folder));
        }

        // While this host has no data, files in the data directory are skipped. They arrive with the base
        // backup.
        let has_data = self.cluster.data_folder.join("PG_VERSION").exists();
        for (name, file) in group.files.iter().filter(|(name, _)| has_data || name.is_absolute()) {
            let path = self.cluster.data_folder.join(name);
            match (self.write_file(name, file, &mut written.changes), file.kind) {
                (Ok(()), _) => {
                    drop(written.ledger.file_digests.insert(name.clone(), digest_of(&file.content)))
                }
                (Err(_), ConfigFileKind::Certificate | ConfigFileKind::ForeignCertificate) => {
                    self.report_local_certificate(&path)
                }
                (Err(_), ConfigFileKind::ForeignKey) => {}
                (
                    Err(error),
                    ConfigFileKind::PostgresqlConf
                    | ConfigFileKind::AutoConf
                    | ConfigFileKind::Hba
                    | ConfigFileKind::Other,
                ) => {
                    written.failures.push(format!("{}: {error}", path.display()));
                }
            }
        }

        for path in surplus {
            let digest = fs::read(path).ok().map(|content| digest_of(&content));
            let is_shared = digest.is_some() && written.ledger.file_digests.remove(path) == digest;
            let previous_version = if is_shared { PreviousVersion::Discard } else { PreviousVersion::BackUp };
            let removed = written.changes.apply(path, None, previous_version);
            written.failures.extend(removed.err().map(|error| format!("{}: {error}", path.display())));
        }
        written
    }

    /// Makes the local file match the offered one. An error explains why they still differ.
    fn write_file(
        &self,
        name: &Path,
        file: &OfferedFile,
        changes: &mut ConfigFileChanges,
    ) -> Result<(), String> {
        let path = self.cluster.data_folder.join(name);
        // A file that cannot be read, such as a key that belongs to root, counts as different and is backed
        // up.
        let existing = fs::read(&path).ok().map(|content| local_lines::split(file.kind, &content));
        let is_same = existing.as_ref().is_some_and(|existing| existing.shared == file.content);
        if matches!(file.kind, ConfigFileKind::ForeignCertificate | ConfigFileKind::ForeignKey) {
            return if is_same { Ok(()) } else { Err("it belongs to another user".to_owned()) };
        }
        if is_same {
            // The mode is copied only to files that PostgreSQL's user owns, because PostgreSQL requires
            // different permissions for a key that belongs to root.
            let has_other_mode = fs::metadata(&path).is_ok_and(|metadata| {
                metadata.uid() == geteuid().as_raw() && metadata.mode() & 0o777 != file.mode
            });
            if has_other_mode {
                changes.set_mode(&path, file.mode).map_err(|error| error.to_string())?;
            }
            return Ok(());
        }

        let is_shared = existing
            .as_ref()
            .is_some_and(|existing| self.ledger.file_digests.get(name) == Some(&digest_of(&existing.shared)));
        let previous_version = if is_shared { PreviousVersion::Discard } else { PreviousVersion::BackUp };
        let content =
            local_lines::join(self.cluster, file.kind, &file.content, &existing.unwrap_or_default().local);
        changes.apply(&path, Some((&content, file.mode)), previous_version).map_err(|error| error.to_string())
    }

    /// Reports a local certificate that could not be replaced. Its expiry is checked here, because PostgreSQL
    /// loads an expired certificate without complaint.
    fn report_local_certificate(&mut self, path: &Path) {
        if !path.exists() {
            return;
        }
        let mut openssl = Command::new("openssl");
        openssl.args(["x509", "-noout", "-checkend", "0", "-in"]).arg(path);
        let path = path.display();
        let primary = self.primary_host;
        // For a file that is not a certificate, `openssl` also fails, but prints nothing to stdout.
        let has_expired = program::output(&mut openssl, TimeLimit::QUICK_QUERY)
            .is_ok_and(|output| !output.status.success() && !output.stdout.is_empty());
        if has_expired {
            self.findings.problems.push(format!(
                "the certificate {path} has expired on this host, and Palisade cannot replace it with that of {primary}. Renew it on this host"
            ));
        } else {
            self.findings
                .notes
                .push(format!("{path} differs from the file on {primary}, and Palisade does not replace it"));
        }
    }
}
