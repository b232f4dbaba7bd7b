//! Whether this host can use a repository, and whether the repository is whole. Nothing here changes it.

use std::time::Duration;

use nix::unistd::User;
use palisade_client::jobs::JobFailureCause;

use super::PgBackRest;
use super::archived_wal::ArchivedWal;
use super::timelines::WalPoint;
use crate::backup::database::as_postgres;
use crate::job::JobError;
use crate::run::JobRun;

/// The first release 2.x of pgBackRest for each version of PostgreSQL. Annotations came with 2.41.
const RELEASES: [(u32, u32); 4] = [(0, 41), (16, 46), (17, 52), (18, 55)];
/// A mounted repository has listed the folders of its backups by then.
const LISTED: Duration = Duration::from_secs(60);
/// So many lines about damage are shown.
const LINES_MAX: usize = 10;

impl PgBackRest<'_> {
    pub(super) fn check_programs(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        run.query(self.database.program("postgres")?.arg("--version"))?;
        let said = run.query(as_postgres("pgbackrest")?.arg("version"))?;
        match is_new_enough(&said, self.database.version) {
            true => Ok(()),
            false => Err(format!("this host has {}. {}", said.trim(), self.too_old_message()).into()),
        }
    }

    /// Debian gives the user `postgres` the next free uid, so a shared directory can belong to another user on this host.
    pub(super) fn check_permissions(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        let Some(directory) = self.repository.local_directory() else { return Ok(()) };
        let name = &self.backup.settings.name;
        let mut find = as_postgres("find")?;
        find.arg("-H").args(["archive", "backup"].map(|folder| directory.join(folder).join(name)));
        find.args(["-maxdepth", "2", "(", "!", "-readable", "-o", "-type", "d", "!", "-writable", ")"]);
        let (ended, lines) =
            run.run_within(LISTED, find.args(["-printf", "%p, which belongs to uid %U\\n", "-quit"]), &[])?;
        let found = lines.into_iter().next();
        let is_denied = ended.stderr_lines.iter().any(|line| line.ends_with("Permission denied"));
        let Some(found) = found.or_else(|| is_denied.then(|| directory.display().to_string())) else {
            return Ok(());
        };
        let uid =
            User::from_name("postgres").ok().flatten().map(|user| user.uid.to_string()).unwrap_or_default();
        Err(format!(
            "the user postgres, which has uid {uid} on this host, lacks permission to read and write {found}. Give that user the same uid on all hosts, and mount the repository writable"
        ).into())
    }

    /// Has pgBackRest compare all files with their checksums. It ends with status 0 also if files are damaged.
    pub(super) fn check_files(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        let info = self.info(run)?;
        let mut unproven: Vec<&str> = info.backup.iter().map(|one| one.label.as_str()).collect();
        let (mut is_ok, mut damage) = (false, Vec::new());
        let mut read = |line: &str| {
            let line = line.trim();
            is_ok |= line == "status: ok";
            let backup = line.strip_prefix("backup: ").and_then(|rest| rest.split_once(", status: valid,"));
            unproven.retain(|label| backup.is_none_or(|(valid, _)| valid != *label));
            let is_fine =
                backup.is_some() || line == "missing: 0, checksum invalid: 0, size invalid: 0, other: 0";
            damage.extend((!is_fine && damage.len() < LINES_MAX).then(|| line.to_owned()));
        };
        self.check_exit(
            &run.run_program(&mut self.command(&["verify", "--output=text", "--verbose"])?, &mut read)?,
        )?;
        // Another host may have deleted a backup meanwhile.
        let after = self.info(run)?;
        damage.extend(unproven.iter().find(|label| after.find_backup(label).is_some()).map(|label| {
            is_ok = false;
            format!("backup {label} is not valid")
        }));
        match is_ok {
            true => Ok(()),
            false => {
                let why = format!(
                    "the repository is damaged: {}. {}",
                    damage.join(", "),
                    self.way_out_of_damage()?
                );
                Err(JobError::failed(JobFailureCause::Corrupt, why))
            }
        }
    }

    fn way_out_of_damage(&self) -> Result<String, String> {
        Ok(format!(
            "Make a new backup, which will be a full one. Then delete each damaged one with `runuser -u postgres -- pgbackrest --config={} --stanza={} expire --set=LABEL`",
            self.write_settings()?.display(),
            self.backup.settings.name
        ))
    }

    /// pgBackRest does not miss a segment of the log, not even one without which a backup cannot be restored.
    pub(super) fn check_wal(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        let info = self.info(run)?;
        let mut stored =
            ArchivedWal::list(self, &info, info.current_database_id(), run)?.with_timelines(run)?;
        stored.list_from(0, run)?;
        let (present, mut newest) =
            (stored.timelines.history_at(None, stored.segment_size), None::<WalPoint>);
        for backup in info.backup.iter().filter(|one| one.database.id == info.current_database_id()) {
            let (Some(begin), Some(end)) = (backup.wal_start(), backup.wal_end()) else { continue };
            let history = stored.timelines.history(end.timeline);
            if let Some(segment) =
                stored.first_missing_segment(&history, begin.position, end.position.saturating_sub(1))
            {
                return Err(JobError::failed(
                    JobFailureCause::Corrupt,
                    format!(
                        "the repository is damaged: backup {} cannot be restored without segment {segment} of the WAL, which is missing. {}",
                        backup.label,
                        self.way_out_of_damage()?
                    ),
                ));
            }
            newest = Some(end).filter(|end| present.contains_point(*end)).or(newest);
        }
        let span = newest.zip(stored.last_segment_start(&present));
        match span.and_then(|(from, to)| stored.first_missing_segment(&present, from.position, to)) {
            Some(segment) => Err(self.gap_message(&segment).into()),
            None => Ok(()),
        }
    }
}

/// `pgBackRest 2.55.1`. A version that cannot be read is left to the first backup.
pub(super) fn is_new_enough(said: &str, postgres: u32) -> bool {
    let minor = said
        .split_once(" 2.")
        .and_then(|(_, rest)| rest.split(|end: char| !end.is_ascii_digit()).next()?.parse::<u32>().ok());
    RELEASES.iter().all(|(version, first)| postgres < *version || minor.is_none_or(|minor| minor >= *first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_debian_has_a_pgbackrest_for_its_own_postgresql() {
        let pairs = [("2.45\n", 15), ("2.45\n", 17), ("2.55.1\n", 17), ("2.33\n", 13)];
        assert_eq!(
            pairs.map(|(said, version)| is_new_enough(&format!("pgBackRest {said}"), version)),
            [true, false, true, false]
        );
    }
}
