//! The faults in the configuration files, and the settings that a restart would change. PostgreSQL reads the files.

use std::collections::BTreeMap;

use palisade_postgres::{PgCluster, STANDBY_MINIMUMS};

use super::LocalSession;

/// An error is cut off after so many characters, because it may quote a line of a file.
const ERROR_MAX: usize = 400;

/// The entries of the files that the running server cannot apply: they are wrong, or need a restart. As a side effect, this query sets
/// `pending_restart` in its own session, also for changes that no reload has read yet.
const REJECTED: &str = "select lower(name), setting, sourcefile, sourceline, error from pg_file_settings where error is not null";
/// `pending_restart` stays set after a line was added and removed again. It is not set for a value from the command line that no file names.
const CANDIDATES: &str = "select s.name, s.setting, s.source = 'command line' as is_from_command_line, \
     (select max(f.setting) from pg_file_settings f where lower(f.name) = lower(s.name)) as in_files \
     from pg_settings s where s.pending_restart or s.source = 'command line' order by s.name";

/// A row of [`CANDIDATES`].
#[derive(PartialEq, serde::Deserialize)]
struct Candidate {
    name: String,
    setting: Option<String>,
    is_from_command_line: bool,
    in_files: Option<String>,
}

/// What the files mean for the running server.
pub(super) struct ConfigAssessment {
    /// The answers from which the rest follows. While they stay the same, no program has to be started.
    basis: (Vec<Vec<String>>, Vec<Candidate>),
    /// The faults that would make a start fail.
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
    /// The values in use and wanted, if a standby needs at least the primary's value.
    fn limits(&self) -> Option<(u32, u32)> {
        self.in_use.parse().ok().zip(self.wanted.parse().ok()).filter(|_| is_minimum(&self.name))
    }

    /// Whether only a start as a primary can apply it.
    pub(super) fn is_lowered(&self) -> bool {
        self.limits().is_some_and(|(in_use, wanted)| wanted < in_use)
    }

    pub(super) fn describe(&self) -> String {
        let name = &self.name;
        self.limits()
            .map_or_else(|| name.clone(), |(in_use, wanted)| format!("{name} from {in_use} to {wanted}"))
    }
}

impl ConfigAssessment {
    /// What a restart would change. `minimums` reads the values below which a standby does not start, and has none on a primary.
    pub(super) fn pending_settings(
        &self,
        minimums: impl FnOnce() -> Option<BTreeMap<&'static str, u32>>,
    ) -> Vec<PendingSetting> {
        let minimums = self
            .differences
            .iter()
            .any(PendingSetting::is_lowered)
            .then(minimums)
            .flatten()
            .unwrap_or_default();
        let possible = |change: &PendingSetting| match change.limits().zip(minimums.get(change.name.as_str()))
        {
            Some(((_, wanted), least)) => {
                PendingSetting { wanted: wanted.max(*least).to_string(), ..change.clone() }
            }
            None => change.clone(),
        };
        self.differences.iter().map(possible).filter(|change| change.wanted != change.in_use).collect()
    }
}

/// Compares the files with the running server.
pub(super) fn assess_config(
    session: &mut LocalSession,
    cluster: &PgCluster,
    last: Option<ConfigAssessment>,
) -> Result<ConfigAssessment, String> {
    let basis = (session.query_rows(REJECTED)?, session.typed_rows::<Candidate>(CANDIDATES)?);
    // The cause of an error may lie outside the files, such as a missing time zone.
    if let Some(last) = last.filter(|last| last.basis == basis && last.errors.is_empty()) {
        return Ok(last);
    }
    let (rejected, candidates) = &basis;
    let fault = if rejected.is_empty() { None } else { cluster.read_setting("port").err().map(String::from) };
    let (mut errors, mut differences) = (Vec::from_iter(fault), Vec::new());
    for Candidate { name, setting, is_from_command_line, .. } in
        candidates.iter().filter(|_| errors.is_empty())
    {
        // Each start repeats the other values of the command line.
        if !is_from_command_line || is_minimum(name) {
            differences.push(PendingSetting {
                name: name.clone(),
                in_use: setting.clone().unwrap_or_default(),
                wanted: cluster.read_setting(name)?,
            });
        }
    }
    differences.retain(|change| change.wanted != change.in_use);
    if !errors.is_empty() {
        let needs_restart = |name: &String| candidates.iter().any(|one| one.name == *name);
        errors.extend(rejected.iter().filter_map(|row| {
            let [name, _, file, line, error] = row.as_slice() else { return None };
            (!file.is_empty() && !needs_restart(name))
                .then(|| shortened(&format!("{file}, line {line}: {error}")))
        }));
    }
    Ok(ConfigAssessment { basis, errors, differences })
}

/// The faults in `pg_hba.conf` and `pg_ident.conf`. With any of them, PostgreSQL keeps the previous rules of that file.
pub(super) fn auth_file_errors(session: &mut LocalSession) -> Vec<String> {
    let of = |(setting, view): (&str, &str)| {
        let query = format!(
            "select concat(coalesce(to_jsonb(rule) ->> 'file_name', current_setting('{setting}')), ', line ', line_number, ': ', error) \
             from {view} rule where error is not null"
        );
        // The query itself fails if the file cannot be opened.
        session.query_rows(&query).map_or_else(|why| vec![why], |rows| rows.concat())
    };
    let views = [("hba_file", "pg_hba_file_rules"), ("ident_file", "pg_ident_file_mappings")];
    views.into_iter().flat_map(of).map(|error| shortened(&error)).collect()
}

fn is_minimum(name: &str) -> bool {
    STANDBY_MINIMUMS.iter().any(|(setting, _)| *setting == name)
}

fn shortened(error: &str) -> String {
    error.chars().filter(|one| !one.is_control()).take(ERROR_MAX).collect()
}
