//! One pass over the files of a standby. A change with which PostgreSQL would not start on this host is taken back.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::unistd::geteuid;
use palisade_os::program::{self, TimeLimit};
use palisade_postgres::files::HOST_SETTINGS_FILE;

use super::ledger::{Ledger, digest_of};
use super::replace::Changes;
use super::{File, Group, Kind, own_lines, trial};
use crate::postgres::upkeep::{Connection, Findings, Instance};

pub(super) struct Pass<'a> {
    pub(super) site: &'a Instance,
    /// The name of the primary's host.
    pub(super) primary: &'a str,
    pub(super) ledger: Ledger,
    pub(super) findings: Findings,
    /// Whether PostgreSQL has to read its files again.
    pub(super) has_changed: bool,
}

/// The files of a group after they were written.
struct Written {
    changes: Changes,
    ledger: Ledger,
    /// Why files still differ.
    failures: Vec<String>,
}

impl Pass<'_> {
    pub(super) fn settings(&mut self, group: &Group, surplus: &BTreeSet<PathBuf>) -> Result<(), String> {
        let (site, primary) = (self.site, self.primary);
        // With a missing library in `session_preload_libraries`, one reload would lock out every new session.
        if let Err(why) = group.preloads.check(site) {
            self.findings.problems.push(format!(
                "the settings of PostgreSQL on {primary} do not work on this host: {why}. Install the package here that {primary} has"
            ));
            return Ok(());
        }
        let before = trial::settings(site);
        let Written { changes, ledger, failures } = self.write(group, surplus);
        let (same_data, after) = if changes.is_empty() {
            (Ok(()), before.clone())
        } else {
            (trial::same_data(site), trial::settings(site))
        };
        // Files that did not work either are not worth going back to.
        if let Err(why) = same_data.and(after.clone().or_else(|why| before.map_or(Ok(()), |()| Err(why)))) {
            self.findings.problems.push(format!(
                "this host keeps its previous settings of PostgreSQL, because those of {primary} do not work here: {why}. Add what is missing on this host, or give it a value of its own in {}",
                site.cluster.config_folder().join(HOST_SETTINGS_FILE).display()
            ));
            // The server may have been told to read its files meanwhile.
            return changes.take_back().inspect(|()| site.reload());
        }
        self.findings.problems.extend(after.err().map(|why| {
            format!("PostgreSQL would not start on this host: {why}. Add or correct the file on this host")
        }));
        self.findings.problems.extend(failures.iter().map(|why| {
            format!("the settings of PostgreSQL differ from those of {primary}, and cannot be replaced: {why}. Copy the file from {primary}, or let the user postgres write its folder")
        }));
        self.keep(changes, ledger)
    }

    pub(super) fn access(&mut self, group: &Group, here: &mut Connection) -> Result<(), String> {
        let primary = self.primary;
        // A server that does not answer has nothing to lose.
        let worked = trial::access(here) == Ok(None);
        let Written { changes, ledger, mut failures } = self.write(group, &BTreeSet::new());
        let fault = trial::access(here).ok().flatten();
        if fault.is_some() && worked {
            changes.take_back()?;
            self.site.reload();
        } else {
            self.keep(changes, ledger)?;
        }
        failures.extend(fault);
        if let Some(why) = failures.first() {
            let why = format!("the rules for logins to PostgreSQL differ from those of {primary}: {why}");
            self.findings.problems.push(format!(
                "{why}. After a failover, clients could be rejected. Correct the file on this host"
            ));
            self.findings.cannot_take_over = Some(why);
        }
        Ok(())
    }

    fn keep(&mut self, changes: Changes, ledger: Ledger) -> Result<(), String> {
        self.has_changed |= !changes.is_empty();
        self.ledger = ledger;
        changes.keep(self.site)
    }

    fn write(&mut self, group: &Group, surplus: &BTreeSet<PathBuf>) -> Written {
        let mut written =
            Written { changes: Changes::default(), ledger: self.ledger.clone(), failures: Vec::new() };
        for folder in &group.folders {
            // The trial tells of a missing folder that PostgreSQL needs.
            drop(fs::create_dir_all(folder));
        }
        // A new copy gets the files in its data directory with the data.
        let has_data = self.site.data.join("PG_VERSION").exists();
        for (name, file) in group.files.iter().filter(|(name, _)| has_data || name.is_absolute()) {
            let path = self.site.data.join(name);
            match (self.write_file(name, file, &mut written.changes), file.kind) {
                (Ok(()), _) => drop(written.ledger.files.insert(name.clone(), digest_of(&file.content))),
                (Err(_), Kind::Certificate | Kind::ForeignCertificate) => self.judge_own_certificate(&path),
                (Err(_), Kind::ForeignKey) => {}
                (Err(why), Kind::Main | Kind::Altered | Kind::Hba | Kind::Other) => {
                    written.failures.push(format!("{}: {why}", path.display()));
                }
            }
        }
        for path in surplus {
            let digest = fs::read(path).ok().map(|content| digest_of(&content));
            let is_shared = digest.is_some() && written.ledger.files.remove(path) == digest;
            let removed = written.changes.make(path, None, !is_shared);
            written.failures.extend(removed.err().map(|why| format!("{}: {why}", path.display())));
        }
        written
    }

    /// An error says why the file still differs.
    fn write_file(&self, name: &Path, file: &File, changes: &mut Changes) -> Result<(), String> {
        let path = self.site.data.join(name);
        // A file that cannot be read, such as a key of root, counts as different, and is kept aside.
        let own = fs::read(&path).ok().map(|content| own_lines::split(file.kind, &content));
        let is_same = own.as_ref().is_some_and(|(travels, _)| *travels == file.content);
        if matches!(file.kind, Kind::ForeignCertificate | Kind::ForeignKey) {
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
        let is_shared =
            own.as_ref().is_some_and(|(travels, _)| self.ledger.files.get(name) == Some(&digest_of(travels)));
        let content = own_lines::join(self.site, file.kind, &file.content, &own.unwrap_or_default().1);
        changes.make(&path, Some((&content, file.mode)), !is_shared).map_err(|error| error.to_string())
    }

    /// The trial tells whether PostgreSQL can load a certificate. It also loads one that has expired.
    fn judge_own_certificate(&mut self, path: &Path) {
        if !path.exists() {
            return;
        }
        let mut openssl = Command::new("openssl");
        openssl.args(["x509", "-noout", "-checkend", "0", "-in"]).arg(path);
        let (path, primary) = (path.display(), self.primary);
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
