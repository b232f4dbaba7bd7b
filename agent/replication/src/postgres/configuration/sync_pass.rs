//! One pass over the files of a standby. A change with which PostgreSQL would not start on this host is taken back.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::unistd::geteuid;
use palisade_os::program::{self, TimeLimit};
use palisade_postgres::files::HOST_SETTINGS_FILE;

use super::ledger::{SyncLedger, digest_of};
use super::replace::ConfigFileChanges;
use super::{ConfigFileGroup, ConfigFileKind, OfferedFile, local_lines, validation};
use crate::postgres::upkeep::{LazyConnection, LocalCluster, UpkeepFindings};

pub(super) struct ConfigSyncPass<'a> {
    pub(super) cluster: &'a LocalCluster,
    /// The name of the primary's host.
    pub(super) primary_host: &'a str,
    pub(super) ledger: SyncLedger,
    pub(super) findings: UpkeepFindings,
    /// Whether PostgreSQL has to read its files again.
    pub(super) needs_reload: bool,
}

/// The files of a group after they were written.
struct Written {
    changes: ConfigFileChanges,
    ledger: SyncLedger,
    /// Why files still differ.
    failures: Vec<String>,
}

impl ConfigSyncPass<'_> {
    pub(super) fn sync_settings(
        &mut self,
        group: &ConfigFileGroup,
        surplus: &BTreeSet<PathBuf>,
    ) -> Result<(), String> {
        let (cluster, primary) = (self.cluster, self.primary_host);
        // With a missing library in `session_preload_libraries`, one reload would lock out every new session.
        if let Err(why) = group.preloads.check(cluster) {
            self.findings.problems.push(format!(
                "the settings of PostgreSQL on {primary} do not work on this host: {why}. Install the package here that {primary} has"
            ));
            return Ok(());
        }
        let before = validation::check_settings(cluster);
        let Written { changes, ledger, failures } = self.write(group, surplus);
        let (same_data, after) = if changes.is_empty() {
            (Ok(()), before.clone())
        } else {
            (validation::check_same_data(cluster), validation::check_settings(cluster))
        };
        // Files that did not work either are not worth going back to.
        if let Err(why) = same_data.and(after.clone().or_else(|why| before.map_or(Ok(()), |()| Err(why)))) {
            self.findings.problems.push(format!(
                "this host keeps its previous settings of PostgreSQL, because those of {primary} do not work here: {why}. Add what is missing on this host, or give it a value of its own in {}",
                cluster.cluster.config_folder().join(HOST_SETTINGS_FILE).display()
            ));
            // The server may have been told to read its files meanwhile.
            return changes.roll_back().inspect(|()| cluster.reload());
        }
        self.findings.problems.extend(after.err().map(|why| {
            format!("PostgreSQL would not start on this host: {why}. Add or correct the file on this host")
        }));
        self.findings.problems.extend(failures.iter().map(|why| {
            format!("the settings of PostgreSQL differ from those of {primary}, and cannot be replaced: {why}. Copy the file from {primary}, or let the user postgres write its folder")
        }));
        self.keep(changes, ledger)
    }

    pub(super) fn sync_access_rules(
        &mut self,
        group: &ConfigFileGroup,
        here: &mut LazyConnection,
    ) -> Result<(), String> {
        let primary = self.primary_host;
        // A server that does not answer has nothing to lose.
        let worked = validation::find_access_error(here) == Ok(None);
        let Written { changes, ledger, mut failures } = self.write(group, &BTreeSet::new());
        let fault = validation::find_access_error(here).ok().flatten();
        if fault.is_some() && worked {
            changes.roll_back()?;
            self.cluster.reload();
        } else {
            self.keep(changes, ledger)?;
        }
        failures.extend(fault);
        if let Some(why) = failures.first() {
            let why = format!("the rules for logins to PostgreSQL differ from those of {primary}: {why}");
            self.findings.problems.push(format!(
                "{why}. After a failover, clients could be rejected. Correct the file on this host"
            ));
            self.findings.takeover_obstacle = Some(why);
        }
        Ok(())
    }

    fn keep(&mut self, changes: ConfigFileChanges, ledger: SyncLedger) -> Result<(), String> {
        self.needs_reload |= !changes.is_empty();
        self.ledger = ledger;
        changes.commit(self.cluster)
    }

    fn write(&mut self, group: &ConfigFileGroup, surplus: &BTreeSet<PathBuf>) -> Written {
        let mut written = Written {
            changes: ConfigFileChanges::default(),
            ledger: self.ledger.clone(),
            failures: Vec::new(),
        };
        for folder in &group.folders {
            // The trial tells of a missing folder that PostgreSQL needs.
            drop(fs::create_dir_all(folder));
        }
        // A new copy gets the files in its data directory with the data.
        let has_data = self.cluster.data_folder.join("PG_VERSION").exists();
        for (name, file) in group.files.iter().filter(|(name, _)| has_data || name.is_absolute()) {
            let path = self.cluster.data_folder.join(name);
            match (self.write_file(name, file, &mut written.changes), file.kind) {
                (Ok(()), _) => {
                    drop(written.ledger.file_digests.insert(name.clone(), digest_of(&file.content)))
                }
                (Err(_), ConfigFileKind::Certificate | ConfigFileKind::ForeignCertificate) => {
                    self.judge_own_certificate(&path)
                }
                (Err(_), ConfigFileKind::ForeignKey) => {}
                (
                    Err(why),
                    ConfigFileKind::PostgresqlConf
                    | ConfigFileKind::AutoConf
                    | ConfigFileKind::Hba
                    | ConfigFileKind::Other,
                ) => {
                    written.failures.push(format!("{}: {why}", path.display()));
                }
            }
        }
        for path in surplus {
            let digest = fs::read(path).ok().map(|content| digest_of(&content));
            let is_shared = digest.is_some() && written.ledger.file_digests.remove(path) == digest;
            let removed = written.changes.apply(path, None, !is_shared);
            written.failures.extend(removed.err().map(|why| format!("{}: {why}", path.display())));
        }
        written
    }

    /// An error says why the file still differs.
    fn write_file(
        &self,
        name: &Path,
        file: &OfferedFile,
        changes: &mut ConfigFileChanges,
    ) -> Result<(), String> {
        let path = self.cluster.data_folder.join(name);
        // A file that cannot be read, such as a key of root, counts as different, and is kept aside.
        let own = fs::read(&path).ok().map(|content| local_lines::split(file.kind, &content));
        let is_same = own.as_ref().is_some_and(|(travels, _)| *travels == file.content);
        if matches!(file.kind, ConfigFileKind::ForeignCertificate | ConfigFileKind::ForeignKey) {
            return if is_same { Ok(()) } else { Err("it belongs to another user".to_owned()) };
        }
        if is_same {
            // PostgreSQL has other rules for a key of root.
            let has_other_mode = fs::metadata(&path)
                .is_ok_and(|found| found.uid() == geteuid().as_raw() && found.mode() & 0o777 != file.mode);
            if has_other_mode {
                changes.set_mode(&path, file.mode).map_err(|error| error.to_string())?;
            }
            return Ok(());
        }
        let is_shared = own
            .as_ref()
            .is_some_and(|(travels, _)| self.ledger.file_digests.get(name) == Some(&digest_of(travels)));
        let content = local_lines::join(self.cluster, file.kind, &file.content, &own.unwrap_or_default().1);
        changes.apply(&path, Some((&content, file.mode)), !is_shared).map_err(|error| error.to_string())
    }

    /// The trial tells whether PostgreSQL can load a certificate. It also loads one that has expired.
    fn judge_own_certificate(&mut self, path: &Path) {
        if !path.exists() {
            return;
        }
        let mut openssl = Command::new("openssl");
        openssl.args(["x509", "-noout", "-checkend", "0", "-in"]).arg(path);
        let (path, primary) = (path.display(), self.primary_host);
        // About a file that is not a certificate, it prints only an error.
        if program::output(&mut openssl, TimeLimit::QUICK_QUERY)
            .is_ok_and(|ended| !ended.status.success() && !ended.stdout.is_empty())
        {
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
