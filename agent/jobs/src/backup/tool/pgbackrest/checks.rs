//! Checks that this host can use a pgBackRest repository, and that the repository is intact. Nothing here
//! writes to it.

use std::time::Duration;

use nix::unistd::User;
use palisade_client::jobs::JobFailureCause;

use super::PgBackRest;
use super::archived_wal::ArchivedWal;
use super::timelines::WalPoint;
use crate::backup::database::as_postgres;
use crate::job::JobError;
use crate::run::JobRun;

/// Pairs of a PostgreSQL version and the first pgBackRest release 2.x that supports it. Every version needs
/// at least release 2.41, which introduced annotations.
const MIN_RELEASES: [(u32, u32); 4] = [(0, 41), (16, 46), (17, 52), (18, 55)];
/// The time limit for listing the folders of a mounted repository.
const LIST_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_DAMAGE_LINES: usize = 10;

/// Collects the results of `pgbackrest verify` from its output.
struct VerifyReport<'a> {
    has_ok_status: bool,
    /// The labels of the backups that have not been reported as valid.
    unconfirmed_labels: Vec<&'a str>,
    damage_lines: Vec<String>,
}

impl VerifyReport<'_> {
    fn add_line(&mut self, line: &str) {
        let line = line.trim();
        self.has_ok_status |= line == "status: ok";

        let valid_backup = line.strip_prefix("backup: ").and_then(|rest| rest.split_once(", status: valid,"));
        if let Some((valid_label, _)) = valid_backup {
            self.unconfirmed_labels.retain(|label| *label != valid_label);
        } else if line != "missing: 0, checksum invalid: 0, size invalid: 0, other: 0"
            && self.damage_lines.len() < MAX_DAMAGE_LINES
        {
            self.damage_lines.push(line.to_owned());
        }
    }
}

impl PgBackRest<'_> {
    pub(super) fn check_programs(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        run.query(self.database.program("postgres")?.arg("--version"))?;
        let version_output = run.query(as_postgres("pgbackrest")?.arg("version"))?;
        if !is_new_enough(&version_output, self.database.version) {
            return Err(format!("this host has {}. {}", version_output.trim(), self.too_old_message()).into());
        }
        Ok(())
    }

    /// Checks that the user `postgres` can read and write a repository in a directory. Debian assigns that
    /// user's uid dynamically and it can differ between hosts, so the files in a shared directory may belong
    /// to another user on this host.
    pub(super) fn check_permissions(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        let Some(directory) = self.repository.local_directory() else { return Ok(()) };
        let name = &self.backup.settings.name;
        let mut find = as_postgres("find")?;
        find.arg("-H").args(["archive", "backup"].map(|folder| directory.join(folder).join(name)));
        find.args(["-maxdepth", "2", "(", "!", "-readable", "-o", "-type", "d", "!", "-writable", ")"]);
        let (exit, lines) = run.run_within(
            LIST_TIMEOUT,
            find.args(["-printf", "%p, which belongs to uid %U\\n", "-quit"]),
            &[],
        )?;

        let is_denied = exit.stderr_lines.iter().any(|line| line.ends_with("Permission denied"));
        let inaccessible_path = match lines.into_iter().next() {
            Some(line) => line,
            None if is_denied => directory.display().to_string(),
            None => return Ok(()),
        };
        let uid =
            User::from_name("postgres").ok().flatten().map(|user| user.uid.to_string()).unwrap_or_default();
        Err(format!(
            "the user postgres, which has uid {uid} on this host, lacks permission to read and write {inaccessible_path}. Give that user the same uid on all hosts, and mount the repository writable"
        ).into())
    }

    /// Compares all files with their checksums. The output of `pgbackrest verify` has to be parsed, because
    /// it exits with status 0 even if files are damaged.
    pub(super) fn check_files(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        let before = self.info(run)?;
        let mut report = VerifyReport {
            has_ok_status: false,
            unconfirmed_labels: before.backup.iter().map(|backup| backup.label.as_str()).collect(),
            damage_lines: Vec::new(),
        };
        let mut verify = self.command(&["verify", "--output=text", "--verbose"])?;
        self.check_exit(&run.run_program(&mut verify, &mut |line| report.add_line(line))?)?;

        // An unconfirmed backup may just have been deleted by another host in the meantime.
        let after = self.info(run)?;
        let invalid_label = report.unconfirmed_labels.iter().find(|label| after.find_backup(label).is_some());
        if let Some(label) = invalid_label {
            report.damage_lines.push(format!("backup {label} is not valid"));
        } else if report.has_ok_status {
            return Ok(());
        }

        let message =
            format!("the repository is damaged: {}. {}", report.damage_lines.join(", "), self.damage_hint()?);
        Err(JobError::failed(JobFailureCause::Corrupt, message))
    }

    fn damage_hint(&self) -> Result<String, String> {
        Ok(format!(
            "Make a new backup, which will be a full one. Then delete each damaged one with `runuser -u postgres -- pgbackrest --config={} --stanza={} expire --set=LABEL`",
            self.write_settings()?.display(),
            self.backup.settings.name
        ))
    }

    /// Checks that the archive has the WAL of each backup, and has no gap since the newest one.
    /// `pgbackrest verify` does not notice a missing segment, even if a backup cannot be restored without it.
    pub(super) fn check_wal(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        let info = self.info(run)?;
        let mut archive =
            ArchivedWal::list(self, &info, info.current_database_id(), run)?.with_timelines(run)?;
        archive.list_from(0, run)?;
        let current_history = archive.timelines.history_at(None, archive.segment_size);

        let mut newest_backup_end: Option<WalPoint> = None;
        for backup in info.backup.iter().filter(|backup| backup.database.id == info.current_database_id()) {
            let (Some(start), Some(end)) = (backup.wal_start(), backup.wal_end()) else { continue };
            let history = archive.timelines.history(end.timeline);
            if let Some(segment) =
                archive.first_missing_segment(&history, start.position, end.position.saturating_sub(1))
            {
                return Err(JobError::failed(
                    JobFailureCause::Corrupt,
                    format!(
                        "the repository is damaged: backup {} cannot be restored without WAL segment {segment}, which is missing. {}",
                        backup.label,
                        self.damage_hint()?
                    ),
                ));
            }
            if current_history.contains_point(end) {
                newest_backup_end = Some(end);
            }
        }

        if let Some(backup_end) = newest_backup_end
            && let Some(last_segment) = archive.last_segment_start(&current_history)
            && let Some(segment) =
                archive.first_missing_segment(&current_history, backup_end.position, last_segment)
        {
            return Err(self.gap_message(&segment).into());
        }
        Ok(())
    }
}

/// Whether the pgBackRest that printed a version such as `pgBackRest 2.55.1` supports this version of
/// PostgreSQL. A version that cannot be parsed is accepted, and the first backup will show whether it works.
pub(super) fn is_new_enough(version_output: &str, postgres_version: u32) -> bool {
    let Some(minor) = parse_minor_version(version_output) else { return true };
    MIN_RELEASES.iter().all(|(version, min_minor)| postgres_version < *version || minor >= *min_minor)
}

fn parse_minor_version(version_output: &str) -> Option<u32> {
    let (_, rest) = version_output.split_once(" 2.")?;
    rest.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pgbackrest_release_is_rejected_if_it_is_too_old_for_the_postgresql_version() {
        let pairs = [("2.45\n", 15), ("2.45\n", 17), ("2.55.1\n", 17), ("2.33\n", 13)];
        assert_eq!(
            pairs.map(|(release, version)| is_new_enough(&format!("pgBackRest {release}"), version)),
            [true, false, true, false]
        );
    }
}
