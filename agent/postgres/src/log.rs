//! Extracts the most recent relevant error from PostgreSQL's log, to show it to an operator.

use std::fs::{self, File};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use crate::PgCluster;

/// How much is read from the end of a log. Memory use must not grow with the log (SAFE-12).
const TAIL_BYTES: u64 = 256 << 10;
/// Errors are truncated to this length, because they become part of an alarm.
const MAX_ERROR_CHARS: usize = 400;
/// Prefixes of errors that only concern one client, or that every shutdown causes.
const IGNORED_ERRORS: [&str; 4] =
    ["the database system is", "terminating ", "connection to client lost", "sorry, too many"];
/// Prefixes of messages which show that all earlier errors are resolved.
const SUCCESS_MESSAGES: [&str; 2] = ["database system is ready to accept", "started streaming WAL"];

impl PgCluster {
    /// Returns the last error that ended the server or its connection to the primary, unless the server has
    /// started or reconnected since.
    #[must_use]
    pub fn last_error(&self, data: &Path) -> Option<String> {
        let mut log = File::open(self.newest_log_file(data)?).ok()?;
        let length = log.metadata().ok()?.len();
        log.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES))).ok()?;
        let mut tail = Vec::new();
        log.take(TAIL_BYTES).read_to_end(&mut tail).ok()?;
        last_error(&String::from_utf8_lossy(&tail))
    }

    fn newest_log_file(&self, data: &Path) -> Option<PathBuf> {
        let Self { version, name } = self;
        // See `man pg_ctlcluster`.
        let debian_logs = [
            self.config_folder().join(crate::files::LOG_LINK),
            format!("/var/log/postgresql/postgresql-{version}-{name}.log").into(),
        ];
        // With `logging_collector`, PostgreSQL chooses the file and records its name here.
        let current_logfiles = fs::read_to_string(data.join("current_logfiles")).unwrap_or_default();
        let collector_logs =
            current_logfiles.lines().filter_map(|line| Some(data.join(line.strip_prefix("stderr ")?)));

        let modified_at = |log: &PathBuf| fs::metadata(log).and_then(|metadata| metadata.modified()).ok();
        debian_logs.into_iter().chain(collector_logs).max_by_key(modified_at)
    }
}

/// Returns the last unresolved `FATAL` or `PANIC` message in `log`, with its cause and detail.
pub(crate) fn last_error(log: &str) -> Option<String> {
    let lines: Vec<&str> = log.lines().collect();
    let (index, error) = find_unresolved_error(&lines)?;
    let mut parts = vec![error];

    // An error about a configuration file names only the file. The cause is logged shortly before it.
    let is_about_file = error.ends_with("contains errors") || error.starts_with("could not load /");
    if is_about_file {
        let mut preceding_lines = lines.iter().take(index).rev().take(3);
        parts.extend(preceding_lines.find_map(|line| message_at_level(line, "LOG")));
    }
    parts.extend(lines.get(index + 1).and_then(|line| message_at_level(line, "DETAIL")));

    Some(parts.join(": ").trim_end_matches('.').chars().take(MAX_ERROR_CHARS).collect())
}

/// Searches backwards as far as the last success message. Returns the error with the index of its line.
fn find_unresolved_error<'a>(lines: &[&'a str]) -> Option<(usize, &'a str)> {
    for (index, line) in lines.iter().enumerate().rev() {
        if let Some(message) = message_at_level(line, "LOG")
            && SUCCESS_MESSAGES.iter().any(|prefix| message.starts_with(prefix))
        {
            return None;
        }
        if let Some(error) = message_at_level(line, "FATAL").or_else(|| message_at_level(line, "PANIC"))
            && !IGNORED_ERRORS.iter().any(|prefix| error.starts_with(prefix))
        {
            return Some((index, error));
        }
    }
    None
}

fn message_at_level<'a>(line: &'a str, level: &str) -> Option<&'a str> {
    let (_, message) = line.split_once(&format!("{level}:  "))?;
    Some(message.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_error_is_reported_with_its_detail_until_it_is_resolved() {
        let key_error_log = "10:00 [7] FATAL:  private key file \"server.key\" has group or world access\n\
                   10:00 [7] DETAIL:  File must have permissions u=rw (0600) or less.\n\
                   10:00 [8] app@shop FATAL:  the database system is starting up\n";
        let expected = "private key file \"server.key\" has group or world access: File must have permissions u=rw (0600) or less";
        assert_eq!(last_error(key_error_log).as_deref(), Some(expected));
        assert_eq!(
            last_error(&format!(
                "{key_error_log}10:01 [9] LOG:  database system is ready to accept connections\n"
            )),
            None
        );
        let typo_log = "LOG:  unrecognized configuration parameter \"wrok_mem\" in file \"a.conf\" line 3\n\
                    FATAL:  configuration file \"a.conf\" contains errors\n";
        assert!(last_error(typo_log).unwrap().ends_with(
            "errors: unrecognized configuration parameter \"wrok_mem\" in file \"a.conf\" line 3"
        ));
    }
}
