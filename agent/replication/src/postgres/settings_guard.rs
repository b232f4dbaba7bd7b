//! Keeps the settings on which replication depends in effect, even if `ALTER SYSTEM` or another file
//! overrides them.
//!
//! PostgreSQL reports the file and the line from which each setting comes. A line that overrides a required
//! setting is commented out rather than deleted, so that the administrator loses nothing. The *keeper* is the
//! process that manages this host's replica on behalf of Palisade's agent.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use palisade_os::file::{self, Durability, FileAccess};
use palisade_postgres::files::{AUTO_CONF_FILE, SETTINGS_FILE, SLOT_SETTINGS_FILE};

use super::required_settings::{
    COMMAND_LINE_SETTINGS, PATH_SETTINGS, RESERVED_SETTINGS, STARTUP_SETTINGS, is_forbidden_setting,
    path_problem,
};
use super::server::LocalServer;
use super::session::LocalSession;
use crate::files::with_path;

/// The line with which Debian's `postgresql.conf` includes the keeper's file.
const INCLUDE_LINE: &str = "include_dir = 'conf.d'";
const COMMENT_PREFIX: &str = "# Switched off by Palisade: ";
/// Debian sets this in `postgresql.conf`, and Palisade overrides it on the command line.
const CLUSTER_NAME_SETTING: &str = "cluster_name";
/// The maximum number of lines that are commented out in one go. Each one may uncover another.
const ROUNDS_MAX: usize = 16;
/// How often the files are checked even without a reload, so that a harmful line is found before it takes
/// effect.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long the alarm about a restored setting stays active.
pub(super) const ALARM_DURATION: Duration = Duration::from_secs(60);
/// If the keeper's settings are not in effect after this long, the server may have rejected its files.
const RELOAD_GRACE_PERIOD: Duration = Duration::from_millis(500);
/// If they are still not in effect after this long, the server is assumed to have rejected them.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(3);

/// A line of a configuration file, as `pg_file_settings` shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ConfigLine {
    name: String,
    value: String,
    file: String,
    number: usize,
    /// Set if this line makes PostgreSQL reject the whole configuration.
    error: Option<String>,
}

/// Watches the settings of one server.
#[derive(Default)]
pub(super) struct SettingsGuard {
    last_check: Option<FileCheck>,
    /// When the server's settings were first seen to differ from the keeper's.
    differs_since: Option<Instant>,
    /// When a setting was last restored, and the message about it.
    last_repair: Option<(Instant, String)>,
    /// A problem that the guard could not repair.
    unrepaired_problem: Option<String>,
    /// Why the server must not be restarted with its current files.
    pub(super) path_problem: Option<String>,
}

/// The circumstances under which the files were last checked.
struct FileCheck {
    checked_at: Instant,
    last_reload: String,
    auto_conf_modified: Option<SystemTime>,
}

/// Whether the `cluster_name` line in `postgresql.conf` is active.
#[derive(Clone, Copy)]
pub(super) enum ClusterNameLine {
    Enabled,
    CommentedOut,
}

/// The result of [`SettingsGuard::enforce`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SettingsStatus {
    /// The server has the settings that the keeper has written.
    InEffect,
    /// The server has not read them yet.
    Pending,
    /// SAFE-13: the server may have acknowledged commits without waiting for its standbys.
    SyncCommitBypassed,
}

impl SettingsGuard {
    /// Checks which settings are in effect, and restores those that were overridden.
    pub(super) fn enforce(
        &mut self,
        server: &LocalServer,
        session: &mut LocalSession,
    ) -> Result<SettingsStatus, String> {
        let [names, conninfo, last_reload] = session.prepared_row(
            "select current_setting('synchronous_standby_names'), current_setting('primary_conninfo'), pg_conf_load_time()::text",
        )?;
        // SAFE-13: the settings are compared with what the keeper wants, and not with its file, which anyone
        // could have edited.
        let matches_desired = |name, value| server.desired_value(name).is_none_or(|wanted| wanted == value);
        let is_in_effect = matches_desired("synchronous_standby_names", names)
            && matches_desired("primary_conninfo", conninfo);

        let now = Instant::now();
        self.differs_since = if is_in_effect { None } else { Some(self.differs_since.unwrap_or(now)) };
        let is_overdue = self.differs_since.is_some_and(|since| now > since + RELOAD_GRACE_PERIOD);

        let auto_conf_modified =
            fs::metadata(server.data_folder.join(AUTO_CONF_FILE)).and_then(|file| file.modified()).ok();
        let is_check_due = self.last_check.as_ref().is_none_or(|check| {
            check.last_reload != last_reload
                || now > check.checked_at + FILE_CHECK_INTERVAL
                || check.auto_conf_modified != auto_conf_modified
        });
        let mut may_have_bypassed_sync = false;
        if is_check_due || is_overdue {
            let is_first_check = self.last_check.is_none();
            self.last_check = Some(FileCheck { checked_at: now, last_reload, auto_conf_modified });
            let restored = server.rewrite_changed_files();
            // SAFE-13: a line that weakens synchronous commits is assumed to have taken effect, even if this
            // session has seen no reload. A reload may have happened since the query above, or may have
            // reached other sessions first.
            may_have_bypassed_sync = self.repair_files(server, session, is_overdue, is_first_check)?;
            self.unrepaired_problem = restored.err().or(self.unrepaired_problem.take());
        }

        if let Some(edit) = server.take_external_edit() {
            let message = format!(
                "{} was changed or deleted. Palisade has restored its own lines in it",
                edit.file.display()
            );
            eprintln!("{message}");
            self.last_repair = Some((now, message));
            may_have_bypassed_sync |= edit.affects_sync_commit;
        }

        if is_overdue {
            server.reload()?;
        }
        if self.differs_since.is_some_and(|since| now > since + RELOAD_TIMEOUT) {
            self.unrepaired_problem.get_or_insert_with(|| {
                format!(
                    "PostgreSQL does not apply the settings in {}. Check that postgresql.conf has the line `{INCLUDE_LINE}`, and reload",
                    server.config_folder.join(SETTINGS_FILE).display()
                )
            });
            may_have_bypassed_sync = true;
        }
        Ok(if may_have_bypassed_sync {
            SettingsStatus::SyncCommitBypassed
        } else if is_in_effect {
            SettingsStatus::InEffect
        } else {
            SettingsStatus::Pending
        })
    }

    /// Comments out the lines that override Palisade's settings. Returns whether any of the repairs concerned
    /// synchronous commits.
    ///
    /// A line with an error is only commented out if `is_overdue`, that is, if it is blocking a change for
    /// which clients may be waiting. Until then, the administrator may still be editing the file.
    fn repair_files(
        &mut self,
        server: &LocalServer,
        session: &mut LocalSession,
        is_overdue: bool,
        is_first_check: bool,
    ) -> Result<bool, String> {
        let own_file = server.config_folder.join(SETTINGS_FILE).display().to_string();
        let mut affects_sync_commit = false;
        self.unrepaired_problem = None;
        for _ in 0..ROUNDS_MAX {
            let lines = read_lines(session)?;
            if lines
                .iter()
                .any(|line| line.name == "archive_command" && line.file != own_file && !line.value.is_empty())
            {
                // A failure is only logged, so that it cannot hide an edit of the other settings. The next
                // check tries again.
                server.stop_discarding_wal().unwrap_or_else(|error| eprintln!("{error}"));
            }

            let invalid_line = lines.iter().find(|line| line.error.is_some());
            let is_own_file_ignored = lines.iter().all(|line| line.file != own_file);
            if is_overdue && is_own_file_ignored && invalid_line.is_none() && include_own_file(server).is_ok()
            {
                let message = format!(
                    "postgresql.conf has lost the line `{INCLUDE_LINE}`. Palisade has added it again"
                );
                self.last_repair = Some((Instant::now(), message));
                affects_sync_commit = true;
                continue;
            }

            let blocking_line = if is_overdue { invalid_line } else { None };
            let Some(line) = blocking_line.or_else(|| find_overriding_line(&lines, &own_file)) else {
                self.unrepaired_problem = invalid_line.map(|line| {
                    format!(
                        "{}. Until you correct it, PostgreSQL neither reloads nor starts",
                        line.describe()
                    )
                });
                let mut path_lines =
                    PATH_SETTINGS.iter().filter_map(|name| lines.iter().rfind(|line| line.name == *name));
                self.path_problem = path_lines.find_map(|line| {
                    path_problem(&server.cluster, &server.data_folder, &line.name, &line.value)
                });
                break;
            };

            affects_sync_commit |= line.name.starts_with("synchronous_");
            if let Err(error) = comment_out(line) {
                self.unrepaired_problem = Some(format!(
                    "{}, and Palisade cannot fix this: {error}. Remove the line, and reload",
                    line.describe()
                ));
                break;
            }
            server.reload()?;
            self.differs_since = None;
            let message = format!("{}. Palisade has commented this line out", line.describe());
            eprintln!("{message}");
            // Recovery settings that are found by the first check are left over from a finished recovery, and
            // need no alarm.
            if !(is_first_check && COMMAND_LINE_SETTINGS.iter().any(|(name, _)| *name == line.name)) {
                self.last_repair = Some((Instant::now(), message));
            }
        }
        Ok(affects_sync_commit)
    }

    /// Returns the alarm text, if there is one.
    pub(super) fn problem(&self) -> Option<String> {
        let last_repair =
            self.last_repair.as_ref().filter(|(repaired_at, _)| repaired_at.elapsed() < ALARM_DURATION);
        self.unrepaired_problem
            .as_ref()
            .or(self.path_problem.as_ref())
            .or(last_repair.map(|(_, message)| message))
            .cloned()
    }
}

impl ConfigLine {
    /// Describes what is wrong with this line. The value is omitted, because it may contain a password.
    fn describe(&self) -> String {
        let Self { name, file, number, .. } = self;
        match &self.error {
            Some(error) => format!("line {number} of {file} has an error: {error}"),
            None if name == "synchronous_commit" => format!(
                "line {number} of {file} lets all commits complete without waiting for the standby (to allow that for an import, set `{name}` for its role or session)"
            ),
            None => format!("line {number} of {file} sets `{name}`, on which the replicas rely"),
        }
    }
}

/// Returns the lines of all files, in the order in which PostgreSQL reads them.
fn read_lines(session: &mut LocalSession) -> Result<Vec<ConfigLine>, String> {
    // The query keeps only errors that make PostgreSQL reject the whole configuration. Others, such as a
    // value that needs a restart, affect just one line. A row without a name is a syntax error, unless it
    // reports the removal of a setting that needs a restart.
    let rows = session.prepared_rows(
        "select coalesce(lower(name), ''), coalesce(setting, ''), coalesce(sourcefile, ''), coalesce(sourceline, 0)::text, \
         coalesce(case when name is null and error not like '%without restarting%' or error like 'unrecognized%' then error end, '') \
         from pg_file_settings order by seqno",
    )?;
    let read = |row: Vec<String>| {
        let [name, value, file, number, error] = row.try_into().ok()?;
        Some(ConfigLine {
            name,
            value,
            file,
            number: number.parse().ok()?,
            error: Some(error).filter(|error| !error.is_empty()),
        })
    };
    Ok(rows.into_iter().filter_map(read).collect())
}

/// Finds a line outside Palisade's files that determines the effective value of a required setting, and sets
/// a forbidden one.
fn find_overriding_line<'a>(lines: &'a [ConfigLine], own_file: &str) -> Option<&'a ConfigLine> {
    let is_own = |line: &ConfigLine| line.file == own_file || line.file.ends_with(SLOT_SETTINGS_FILE);
    let names = RESERVED_SETTINGS
        .into_iter()
        .chain(["synchronous_commit"])
        .chain(STARTUP_SETTINGS.into_iter().chain(COMMAND_LINE_SETTINGS).map(|(name, _)| name));
    let mut effective_lines = names.filter_map(|name| lines.iter().rfind(|line| line.name == name));
    effective_lines.find(|line| !is_own(line) && is_forbidden_setting(&line.name, &line.value))
}

/// Whether [`remove_copied_settings`] removes this line.
pub(super) fn is_removed_setting(line: &str) -> bool {
    let name = line.split('=').next().unwrap_or_default().trim();
    RESERVED_SETTINGS.contains(&name) || name == "wal_log_hints"
}

/// Adds the [`INCLUDE_LINE`], which a `postgresql.conf` from a template may lack. Fails if the line is
/// already there.
fn include_own_file(server: &LocalServer) -> std::io::Result<()> {
    let path = server.config_folder.join("postgresql.conf");
    if fs::read(&path)?.split(|byte| *byte == b'\n').any(|line| line.starts_with(INCLUDE_LINE.as_bytes())) {
        return Err(std::io::ErrorKind::AlreadyExists.into());
    }
    let mut file = fs::File::options().append(true).open(path)?;
    file.write_all(format!("\n{INCLUDE_LINE}\n").as_bytes()).and_then(|()| file.sync_all())
}

fn comment_out(line: &ConfigLine) -> Result<(), String> {
    let path = Path::new(&line.file);
    let text = fs::read(path).map_err(with_path(path))?;
    let mut lines: Vec<&[u8]> = text.split_inclusive(|byte| *byte == b'\n').collect();
    // Check the line, because the file may have changed since PostgreSQL read it.
    let is_expected_line =
        |text: &&[u8]| String::from_utf8_lossy(text).trim_start().to_lowercase().starts_with(&line.name);
    let line_index =
        line.number.checked_sub(1).filter(|index| lines.get(*index).is_some_and(is_expected_line));
    lines.insert(line_index.ok_or("the line is no longer there")?, COMMENT_PREFIX.as_bytes());
    rewrite(path, &lines.concat())
}

fn rewrite(path: &Path, text: &[u8]) -> Result<(), String> {
    let target = path.canonicalize().map_err(with_path(path))?;
    let metadata = fs::metadata(path).map_err(with_path(path))?;
    file::replace(&target, text, FileAccess::Mode(metadata.mode() & 0o777), Durability::PowerFailure)
        .map_err(with_path(&target))
}

/// Enables or comments out Debian's `cluster_name` line. While its value differs from that on the command
/// line, every reload reports a pending restart.
pub(super) fn set_cluster_name_line(server: &LocalServer, state: ClusterNameLine) -> Result<(), String> {
    let path = server.cluster.config_file();
    let old = fs::read(&path).map_err(with_path(&path))?;
    let new = with_cluster_name(&old, state);
    if new == old { Ok(()) } else { rewrite(&path, &new) }
}

/// Returns the content of a `postgresql.conf` with its `cluster_name` line in the given state.
pub(super) fn with_cluster_name(file: &[u8], state: ClusterNameLine) -> Vec<u8> {
    let commented_out = format!("{COMMENT_PREFIX}{CLUSTER_NAME_SETTING}");
    let (from, to) = match state {
        ClusterNameLine::Enabled => (commented_out.as_str(), CLUSTER_NAME_SETTING),
        ClusterNameLine::CommentedOut => (CLUSTER_NAME_SETTING, commented_out.as_str()),
    };
    let convert_line = |line: &[u8]| match line.strip_prefix(from.as_bytes()) {
        Some(rest) => [to.as_bytes(), rest].concat(),
        None => line.to_vec(),
    };
    file.split_inclusive(|byte| *byte == b'\n').flat_map(convert_line).collect()
}

/// Removes the settings that Palisade manages from `postgresql.auto.conf`.
///
/// `pg_rewind` and `pg_basebackup` copy this file from the other host, and it must not override Palisade's
/// settings even for a moment. PostgreSQL writes the file itself, with one setting per line.
pub(super) fn remove_copied_settings(server: &LocalServer) -> Result<(), String> {
    let path = server.data_folder.join(AUTO_CONF_FILE);
    let old = file::read_if_exists(&path)?.unwrap_or_default();
    // The lines are kept as bytes, because a value may be in the encoding of its database.
    let lines = old.split_inclusive(|byte| *byte == b'\n');
    let kept: Vec<u8> = lines
        .filter(|line| !is_removed_setting(String::from_utf8_lossy(line).trim_end()))
        .flatten()
        .copied()
        .collect();
    if kept == old {
        return Ok(());
    }
    file::replace(&path, &kept, FileAccess::Mode(0o600), Durability::PowerFailure).map_err(with_path(&path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_13_only_an_effective_line_with_a_forbidden_value_is_commented_out() {
        let names = "synchronous_standby_names";
        for (lines, expected) in [
            (vec![(names, "", "early"), (names, "FIRST 1 (b)", "own")], None),
            (vec![(names, "FIRST 1 (b)", "own"), (names, "", "late")], Some("late")),
            (vec![("synchronous_commit", "OFF", "early")], Some("early")),
            (
                vec![("synchronous_commit", "off", "early"), ("synchronous_commit", "remote_apply", "late")],
                None,
            ),
            (vec![("wal_log_hints", "on", "own"), ("wal_log_hints", "on", "late")], None),
            (vec![("recovery_target_timeline", "latest", "early"), ("work_mem", "1MB", "late")], None),
            (vec![("recovery_target_time", "2026-01-31", "early")], Some("early")),
        ] {
            let line = |(name, value, file): &(&str, &str, &str)| ConfigLine {
                name: (*name).to_owned(),
                value: (*value).to_owned(),
                file: (*file).to_owned(),
                number: 1,
                error: None,
            };
            let all: Vec<ConfigLine> = lines.iter().map(line).collect();
            assert_eq!(
                find_overriding_line(&all, "own").map(|line| line.file.as_str()),
                expected,
                "{lines:?}"
            );
        }
    }
}
