//! Finds errors in the configuration files, and settings whose new values need a restart. The files are
//! parsed by PostgreSQL itself.
//!
//! Some settings, such as `max_connections`, have a *standby minimum*: a standby does not start with a lower
//! value than its primary had.

use std::collections::BTreeMap;

use palisade_postgres::{PgCluster, STANDBY_MINIMUMS};

use super::LocalSession;

/// Errors are truncated to this length, because they may quote a line of a file.
const ERROR_CHARS_MAX: usize = 400;

/// Lists the entries that the running server cannot apply, because they are invalid or need a restart. As a
/// side effect, this query sets `pending_restart` in its own session, even for changes that no reload has
/// read yet.
const REJECTED_ENTRIES_QUERY: &str = "select lower(name), setting, sourcefile, sourceline, error from pg_file_settings where error is not null";
/// Lists the settings that a restart may change. `pending_restart` alone is not reliable: it stays set after
/// a line was added and removed again, and it is not set for a command-line value that no file mentions.
const CANDIDATES_QUERY: &str = "select s.name, s.setting, s.source = 'command line' as is_from_command_line, \
     (select max(f.setting) from pg_file_settings f where lower(f.name) = lower(s.name)) as in_files \
     from pg_settings s where s.pending_restart or s.source = 'command line' order by s.name";

/// A row of [`CANDIDATES_QUERY`].
#[derive(PartialEq, serde::Deserialize)]
struct Candidate {
    name: String,
    setting: Option<String>,
    is_from_command_line: bool,
    /// The value in the configuration files. It is only compared with earlier results, to detect edits.
    in_files: Option<String>,
}

/// The result of comparing the configuration files with the running server.
pub(super) struct ConfigAssessment {
    /// The query results from which the other fields were derived. While they stay the same, the assessment
    /// is reused, which avoids running `postgres -C`.
    query_results: (Vec<Vec<String>>, Vec<Candidate>),
    /// The errors that would make a start fail.
    pub(super) errors: Vec<String>,
    differences: Vec<PendingSetting>,
}

/// A setting whose value in the files is not the one in use.
#[derive(Clone)]
pub(super) struct PendingSetting {
    pub(super) name: String,
    in_use: String,
    wanted: String,
}

impl PendingSetting {
    /// Returns the value in use and the configured value, if this setting has a standby minimum.
    fn current_and_new_value(&self) -> Option<(u32, u32)> {
        if !has_standby_minimum(&self.name) {
            return None;
        }
        self.in_use.parse().ok().zip(self.wanted.parse().ok())
    }

    /// Whether the change lowers a setting with a standby minimum, which takes effect only when the server
    /// next starts as a primary.
    pub(super) fn is_lowered(&self) -> bool {
        self.current_and_new_value().is_some_and(|(in_use, wanted)| wanted < in_use)
    }

    pub(super) fn describe(&self) -> String {
        let name = &self.name;
        self.current_and_new_value()
            .map_or_else(|| name.clone(), |(in_use, wanted)| format!("{name} from {in_use} to {wanted}"))
    }
}

impl ConfigAssessment {
    /// Returns the settings that a restart would change. `read_minimums` returns the standby minimums, or
    /// `None` on a primary.
    pub(super) fn pending_settings(
        &self,
        read_minimums: impl FnOnce() -> Option<BTreeMap<&'static str, u32>>,
    ) -> Vec<PendingSetting> {
        let has_lowered_setting = self.differences.iter().any(PendingSetting::is_lowered);
        let minimums =
            if has_lowered_setting { read_minimums().unwrap_or_default() } else { BTreeMap::new() };
        let clamp_to_minimum = |change: &PendingSetting| match change
            .current_and_new_value()
            .zip(minimums.get(change.name.as_str()))
        {
            Some(((_, wanted), minimum)) => {
                PendingSetting { wanted: wanted.max(*minimum).to_string(), ..change.clone() }
            }
            None => change.clone(),
        };
        self.differences
            .iter()
            .map(clamp_to_minimum)
            .filter(|change| change.wanted != change.in_use)
            .collect()
    }
}

/// Compares the files with the running server.
pub(super) fn assess_config(
    session: &mut LocalSession,
    cluster: &PgCluster,
    previous: Option<ConfigAssessment>,
) -> Result<ConfigAssessment, String> {
    let query_results =
        (session.query_rows(REJECTED_ENTRIES_QUERY)?, session.typed_rows::<Candidate>(CANDIDATES_QUERY)?);
    // An assessment with errors is never reused, because their cause may be outside the files, such as a
    // missing time zone.
    if let Some(previous) =
        previous.filter(|previous| previous.query_results == query_results && previous.errors.is_empty())
    {
        return Ok(previous);
    }
    let (rejected, candidates) = &query_results;
    // Reading any setting makes PostgreSQL parse all files, so this fails if a start would.
    let start_error =
        if rejected.is_empty() { None } else { cluster.read_setting("port").err().map(String::from) };

    let mut errors = Vec::new();
    let mut differences = Vec::new();
    if let Some(start_error) = start_error {
        errors.push(start_error);
        for row in rejected {
            let [name, _, file, line, error] = row.as_slice() else { continue };
            let only_needs_restart = candidates.iter().any(|candidate| candidate.name == *name);
            if !file.is_empty() && !only_needs_restart {
                errors.push(truncate_error(&format!("{file}, line {line}: {error}")));
            }
        }
    } else {
        for Candidate { name, setting, is_from_command_line, .. } in candidates {
            // Apart from the standby minimums, every start passes the same values on the command line.
            if !is_from_command_line || has_standby_minimum(name) {
                differences.push(PendingSetting {
                    name: name.clone(),
                    in_use: setting.clone().unwrap_or_default(),
                    wanted: cluster.read_setting(name)?,
                });
            }
        }
        differences.retain(|change| change.wanted != change.in_use);
    }
    Ok(ConfigAssessment { query_results, errors, differences })
}

/// Returns the errors in `pg_hba.conf` and `pg_ident.conf`. PostgreSQL keeps the previous rules of a file
/// that has any.
pub(super) fn auth_file_errors(session: &mut LocalSession) -> Vec<String> {
    let errors_in = |(setting, view): (&str, &str)| {
        let query = format!(
            "select concat(coalesce(to_jsonb(rule) ->> 'file_name', current_setting('{setting}')), ', line ', line_number, ': ', error) \
             from {view} rule where error is not null"
        );
        // The query itself fails if the file cannot be opened.
        session.query_rows(&query).map_or_else(|error| vec![error], |rows| rows.concat())
    };
    let views = [("hba_file", "pg_hba_file_rules"), ("ident_file", "pg_ident_file_mappings")];
    views.into_iter().flat_map(errors_in).map(|error| truncate_error(&error)).collect()
}

fn has_standby_minimum(name: &str) -> bool {
    STANDBY_MINIMUMS.iter().any(|(setting, _)| *setting == name)
}

fn truncate_error(error: &str) -> String {
    error.chars().filter(|character| !character.is_control()).take(ERROR_CHARS_MAX).collect()
}
