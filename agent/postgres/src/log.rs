//! PostgreSQL's own words about what has gone wrong. They are for people.

use std::fs::{self, File};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use crate::PgCluster;

/// So much of the end of a log is read (SAFE-12).
const TAIL_BYTES: u64 = 256 << 10;
/// An error is cut off after so many characters, because it goes into an alarm.
const ERROR_MAX: usize = 400;
/// Errors that concern a client, or that every stop causes.
const OF_CLIENTS: [&str; 4] =
    ["the database system is", "terminating ", "connection to client lost", "sorry, too many"];
/// What went wrong before such a line is over.
const ALL_IS_WELL: [&str; 2] = ["database system is ready to accept", "started streaming WAL"];

impl PgCluster {
    /// The last error with which the server, or its connection to the primary, has ended, unless that has worked since.
    #[must_use]
    pub fn last_error(&self, data: &Path) -> Option<String> {
        let Self { version, name } = self;
        // `man pg_ctlcluster` names the first two. With `logging_collector`, PostgreSQL names the third one.
        let collected = fs::read_to_string(data.join("current_logfiles")).unwrap_or_default();
        let logs = [
            self.config_folder().join(crate::files::LOG_LINK),
            format!("/var/log/postgresql/postgresql-{version}-{name}.log").into(),
        ];
        let collected = collected.lines().filter_map(|line| Some(data.join(line.strip_prefix("stderr ")?)));
        let changed = |log: &PathBuf| fs::metadata(log).and_then(|file| file.modified()).ok();
        let mut log = File::open(logs.into_iter().chain(collected).max_by_key(changed)?).ok()?;
        let length = log.metadata().ok()?.len();
        log.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES))).ok()?;
        let mut tail = Vec::new();
        log.take(TAIL_BYTES).read_to_end(&mut tail).ok()?;
        last_error(&String::from_utf8_lossy(&tail))
    }
}

pub(crate) fn last_error(log: &str) -> Option<String> {
    let lines: Vec<&str> = log.lines().collect();
    let text = |at: usize, levels: &[&str]| {
        let line = lines.get(at)?;
        levels.iter().find_map(|level| Some(line.split_once(&format!("{level}:  "))?.1.trim()))
    };
    let is_over =
        |at| text(at, &["LOG"]).is_some_and(|text| ALL_IS_WELL.iter().any(|well| text.starts_with(well)));
    let error = |at| {
        let error = text(at, &["FATAL", "PANIC"])?;
        (!OF_CLIENTS.iter().any(|words| error.starts_with(words))).then_some((at, error))
    };
    let (at, error) = (0..lines.len()).rev().take_while(|at| !is_over(*at)).find_map(error)?;
    // For a fault in a file, the error names only the file.
    let is_about_file = error.ends_with("contains errors") || error.starts_with("could not load /");
    let cause =
        (at.saturating_sub(3)..at).rev().find_map(|before| text(before, &["LOG"])).filter(|_| is_about_file);
    let parts: Vec<&str> = [Some(error), cause, text(at + 1, &["DETAIL"])].into_iter().flatten().collect();
    Some(parts.join(": ").trim_end_matches('.').chars().take(ERROR_MAX).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_error_is_the_one_that_still_holds() {
        let key = "10:00 [7] FATAL:  private key file \"server.key\" has group or world access\n\
                   10:00 [7] DETAIL:  File must have permissions u=rw (0600) or less.\n\
                   10:00 [8] app@shop FATAL:  the database system is starting up\n";
        let expected = "private key file \"server.key\" has group or world access: File must have permissions u=rw (0600) or less";
        assert_eq!(last_error(key).as_deref(), Some(expected));
        assert_eq!(
            last_error(&format!("{key}10:01 [9] LOG:  database system is ready to accept connections\n")),
            None
        );
        let typo = "LOG:  unrecognized configuration parameter \"wrok_mem\" in file \"a.conf\" line 3\n\
                    FATAL:  configuration file \"a.conf\" contains errors\n";
        assert!(last_error(typo).unwrap().ends_with(
            "errors: unrecognized configuration parameter \"wrok_mem\" in file \"a.conf\" line 3"
        ));
    }
}
