//! Keeps the settings in effect on which the copies rely, whatever `ALTER SYSTEM` or another file says.
//!
//! PostgreSQL names the file and the line that win. Such a line becomes a comment, so that nothing is lost.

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

/// By this line, Debian's `postgresql.conf` reads the keeper's file.
const INCLUDE: &str = "include_dir = 'conf.d'";
const SWITCHED_OFF: &str = "# Switched off by Palisade: ";
/// Debian's line, which the command line overrides.
const NAME: &str = "cluster_name";
/// Each line that wins may hide another one.
const ROUNDS_MAX: usize = 16;
/// How often the files are read although the server has not reloaded them, so that a line is found before it takes effect.
const FILES_INTERVAL: Duration = Duration::from_secs(2);
/// How long an alarm says that a setting was put back.
pub(super) const ALARM_DURATION: Duration = Duration::from_secs(60);
/// A server that still has other settings than the keeper has written after so long may not have accepted its files.
const RELOAD_TIME: Duration = Duration::from_millis(500);
/// After so long, it has not.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(3);

/// A line of a configuration file, as `pg_file_settings` shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Line {
    name: String,
    value: String,
    file: String,
    number: usize,
    /// Why PostgreSQL rejects all of its files because of this line.
    error: Option<String>,
}

/// What the keeper has seen of one server's settings.
#[derive(Default)]
pub(super) struct SettingsGuard {
    /// When the files were read, with the times of the server's last reload and of the last `ALTER SYSTEM`.
    read: Option<(Instant, String, Option<SystemTime>)>,
    differs_since: Option<Instant>,
    put_back: Option<(Instant, String)>,
    fault: Option<String>,
    /// Why the server must not restart with its files.
    pub(super) path_problem: Option<String>,
}

/// The result of a look.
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
    /// Reads what is in effect, and puts back what has to be.
    pub(super) fn enforce(
        &mut self,
        server: &LocalServer,
        session: &mut LocalSession,
    ) -> Result<SettingsStatus, String> {
        let [names, login, loaded] = session.prepared_row(
            "select current_setting('synchronous_standby_names'), current_setting('primary_conninfo'), pg_conf_load_time()::text",
        )?;
        // SAFE-13: the comparison is with what the keeper wants, because its file can be edited like any other.
        let is_wanted = |name, value| server.desired_value(name).is_none_or(|wanted| wanted == value);
        let is_in_effect =
            is_wanted("synchronous_standby_names", names) && is_wanted("primary_conninfo", login);
        let now = Instant::now();
        self.differs_since = (!is_in_effect).then(|| self.differs_since.unwrap_or(now));
        let is_overdue = self.differs_since.is_some_and(|since| now > since + RELOAD_TIME);
        let altered =
            fs::metadata(server.data_folder.join(AUTO_CONF_FILE)).and_then(|file| file.modified()).ok();
        let has_reloaded = self.read.as_ref().is_none_or(|(_, before, _)| *before != loaded);
        let is_due =
            self.read.as_ref().is_none_or(|(at, _, before)| now > *at + FILES_INTERVAL || *before != altered);
        let mut is_undermined = false;
        if has_reloaded || is_due || is_overdue {
            let is_first = self.read.replace((now, loaded, altered)).is_none();
            let restored = server.rewrite_changed_files();
            // SAFE-13: also without a reload that this session has seen. One may have come since, or reached other sessions first.
            is_undermined = self.mend(server, session, is_overdue, is_first)?;
            self.fault = restored.err().or(self.fault.take());
        }
        if let Some(edit) = server.take_external_edit() {
            let what = format!(
                "{} was changed or deleted. Palisade has written its own lines there again",
                edit.file.display()
            );
            eprintln!("{what}");
            self.put_back = Some((now, what));
            is_undermined |= edit.affects_sync_commit;
        }
        if is_overdue {
            server.reload()?;
        }
        if self.differs_since.is_some_and(|since| now > since + RELOAD_TIMEOUT) {
            self.fault.get_or_insert_with(|| {
                format!(
                    "PostgreSQL does not apply the settings in {}. Check that postgresql.conf has the line `{INCLUDE}`, and reload",
                    server.config_folder.join(SETTINGS_FILE).display()
                )
            });
            is_undermined = true;
        }
        Ok(match (is_undermined, is_in_effect) {
            (true, _) => SettingsStatus::SyncCommitBypassed,
            (false, true) => SettingsStatus::InEffect,
            (false, false) => SettingsStatus::Pending,
        })
    }

    /// Switches off the lines that win over Palisade's. True if one of them is about waiting for standbys. A line with an error is switched
    /// off only while it `blocks` a change on which clients may wait: until then, the administrator may still be at work.
    fn mend(
        &mut self,
        server: &LocalServer,
        session: &mut LocalSession,
        blocks: bool,
        is_first: bool,
    ) -> Result<bool, String> {
        let own_file = server.config_folder.join(SETTINGS_FILE).display().to_string();
        let mut is_about_waiting = false;
        self.fault = None;
        for _ in 0..ROUNDS_MAX {
            let lines = lines(session)?;
            if lines
                .iter()
                .any(|line| line.name == "archive_command" && line.file != own_file && !line.value.is_empty())
            {
                // The next look tries again, and a failure must not hide an edit of the other settings.
                server.stop_discarding_wal().unwrap_or_else(|why| eprintln!("{why}"));
            }
            let broken = lines.iter().find(|line| line.error.is_some());
            let is_unread = lines.iter().all(|line| line.file != own_file);
            if blocks && is_unread && broken.is_none() && include_own_file(server).is_ok() {
                let what =
                    format!("postgresql.conf has lost the line `{INCLUDE}`. Palisade has added it again");
                self.put_back = Some((Instant::now(), what));
                is_about_waiting = true;
                continue;
            }
            let Some(line) = broken.filter(|_| blocks).or_else(|| overriding(&lines, &own_file)) else {
                self.fault = broken.map(|line| {
                    format!(
                        "{}. Until you correct it, PostgreSQL neither reloads nor starts",
                        line.in_words()
                    )
                });
                let mut places =
                    PATH_SETTINGS.iter().filter_map(|name| lines.iter().rfind(|line| line.name == *name));
                self.path_problem = places.find_map(|line| {
                    path_problem(&server.cluster, &server.data_folder, &line.name, &line.value)
                });
                break;
            };
            is_about_waiting |= line.name.starts_with("synchronous_");
            if let Err(why) = switch_off(line) {
                self.fault = Some(format!(
                    "{}, and Palisade cannot change that: {why}. Remove the line, and reload",
                    line.in_words()
                ));
                break;
            }
            server.reload()?;
            self.differs_since = None;
            let what = format!("{}. Palisade has made this line a comment", line.in_words());
            eprintln!("{what}");
            // At a start, the settings of a recovery are left from one that is over.
            if !(is_first && COMMAND_LINE_SETTINGS.iter().any(|(name, _)| *name == line.name)) {
                self.put_back = Some((Instant::now(), what));
            }
        }
        Ok(is_about_waiting)
    }

    /// What an operator has to know.
    pub(super) fn problem(&self) -> Option<String> {
        let put_back = self.put_back.as_ref().filter(|(at, _)| at.elapsed() < ALARM_DURATION);
        self.fault.as_ref().or(self.path_problem.as_ref()).or(put_back.map(|(_, what)| what)).cloned()
    }
}

impl Line {
    /// Without the value, which may be a password.
    fn in_words(&self) -> String {
        let Self { name, file, number, .. } = self;
        match &self.error {
            Some(error) => format!("line {number} of {file} has an error: {error}"),
            None if name == "synchronous_commit" => format!(
                "line {number} of {file} lets all commits end without the standby (to allow that for an import, set `{name}` for its role or session)"
            ),
            None => format!("line {number} of {file} sets `{name}`, on which the replicas rely"),
        }
    }
}

/// The lines of all files, in the order in which PostgreSQL reads them.
fn lines(session: &mut LocalSession) -> Result<Vec<Line>, String> {
    // Other errors, such as a value that needs a restart, concern only their own line. If such a line was removed, its row has no name.
    let rows = session.prepared_rows(
        "select coalesce(lower(name), ''), coalesce(setting, ''), coalesce(sourcefile, ''), coalesce(sourceline, 0)::text, \
         coalesce(case when name is null and error not like '%without restarting%' or error like 'unrecognized%' then error end, '') \
         from pg_file_settings order by seqno",
    )?;
    let read = |row: Vec<String>| {
        let [name, value, file, number, error] = row.try_into().ok()?;
        Some(Line {
            name,
            value,
            file,
            number: number.parse().ok()?,
            error: Some(error).filter(|error| !error.is_empty()),
        })
    };
    Ok(rows.into_iter().filter_map(read).collect())
}

/// A line that has the last word about a setting, and must not.
fn overriding<'a>(lines: &'a [Line], own_file: &str) -> Option<&'a Line> {
    let is_own = |line: &Line| line.file == own_file || line.file.ends_with(SLOT_SETTINGS_FILE);
    let names = RESERVED_SETTINGS
        .into_iter()
        .chain(["synchronous_commit"])
        .chain(STARTUP_SETTINGS.into_iter().chain(COMMAND_LINE_SETTINGS).map(|(name, _)| name));
    let mut last = names.filter_map(|name| lines.iter().rfind(|line| line.name == name));
    last.find(|line| !is_own(line) && is_forbidden_setting(&line.name, &line.value))
}

/// Whether [`remove_copied_settings`] removes this line.
pub(super) fn is_removed_setting(line: &str) -> bool {
    let name = line.split('=').next().unwrap_or_default().trim();
    RESERVED_SETTINGS.contains(&name) || name == "wal_log_hints"
}

/// A `postgresql.conf` from a template may lack the line. Fails if it has it.
fn include_own_file(server: &LocalServer) -> std::io::Result<()> {
    let path = server.config_folder.join("postgresql.conf");
    if fs::read(&path)?.split(|byte| *byte == b'\n').any(|line| line.starts_with(INCLUDE.as_bytes())) {
        return Err(std::io::ErrorKind::AlreadyExists.into());
    }
    let mut file = fs::File::options().append(true).open(path)?;
    file.write_all(format!("\n{INCLUDE}\n").as_bytes()).and_then(|()| file.sync_all())
}

fn switch_off(line: &Line) -> Result<(), String> {
    let path = Path::new(&line.file);
    let text = fs::read(path).map_err(with_path(path))?;
    let mut lines: Vec<&[u8]> = text.split_inclusive(|byte| *byte == b'\n').collect();
    // The file may have changed since PostgreSQL has read it.
    let is_it =
        |text: &&[u8]| String::from_utf8_lossy(text).trim_start().to_lowercase().starts_with(&line.name);
    let at_line = line.number.checked_sub(1).filter(|at| lines.get(*at).is_some_and(is_it));
    lines.insert(at_line.ok_or("the line is no longer there")?, SWITCHED_OFF.as_bytes());
    rewrite(path, &lines.concat())
}

fn rewrite(path: &Path, text: &[u8]) -> Result<(), String> {
    let (target, file) =
        (path.canonicalize().map_err(with_path(path))?, fs::metadata(path).map_err(with_path(path))?);
    file::replace(&target, text, FileAccess::Mode(file.mode() & 0o777), Durability::PowerFailure)
        .map_err(with_path(&target))
}

/// Switches Debian's `cluster_name` on or off. While it differs from that of the command line, each reload reports a pending restart.
pub(super) fn set_cluster_name_enabled(server: &LocalServer, is_on: bool) -> Result<(), String> {
    let path = server.cluster.config_file();
    let old = fs::read(&path).map_err(with_path(&path))?;
    let new = with_cluster_name(&old, is_on);
    if new == old { Ok(()) } else { rewrite(&path, &new) }
}

pub(super) fn with_cluster_name(file: &[u8], is_on: bool) -> Vec<u8> {
    let off = format!("{SWITCHED_OFF}{NAME}");
    let (from, to) = if is_on { (off.as_str(), NAME) } else { (NAME, off.as_str()) };
    let switch = |line: &[u8]| match line.strip_prefix(from.as_bytes()) {
        Some(rest) => [to.as_bytes(), rest].concat(),
        None => line.to_vec(),
    };
    file.split_inclusive(|byte| *byte == b'\n').flat_map(switch).collect()
}

/// `pg_rewind` and `pg_basebackup` bring the `postgresql.auto.conf` of the other host, which must not win over our settings even for a moment.
/// PostgreSQL writes this file itself, with one setting on each line.
pub(super) fn remove_copied_settings(server: &LocalServer) -> Result<(), String> {
    let path = server.data_folder.join(AUTO_CONF_FILE);
    let old = file::read_if_exists(&path)?.unwrap_or_default();
    // A value may have the encoding of its database.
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
    fn safe_13_only_a_line_that_wins_and_harms_is_switched_off() {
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
            let line = |(name, value, file): &(&str, &str, &str)| Line {
                name: (*name).to_owned(),
                value: (*value).to_owned(),
                file: (*file).to_owned(),
                number: 1,
                error: None,
            };
            let all: Vec<Line> = lines.iter().map(line).collect();
            assert_eq!(overriding(&all, "own").map(|line| line.file.as_str()), expected, "{lines:?}");
        }
    }
}
