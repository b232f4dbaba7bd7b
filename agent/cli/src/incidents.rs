//! Reads one or more audit logs, and finds the incident that concerns a given host, workload, site or record.
//! The audit log is called `journal` in the code.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use palisade_config::Workload;
use palisade_journal::JournalLine;
use palisade_journal::excerpt::{
    JournalSource as _, NEWEST_RECORD_COUNT, NEWEST_RECORD_COUNT_FOR_NAME, read_excerpt,
};
use palisade_journal::incident::selection::JournalExcerpt;
use palisade_journal::incident::{self, ClusterNames, IncidentReport, TimedRecord, WorkloadNeeds};
use palisade_os::config_file::accepted::load_usable;

use crate::command::CommandError;

/// What the operator is asking about.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum IncidentSubject<'a> {
    Everything,
    /// The name of a host, a workload or a site.
    Named(&'a str),
    /// A record number, and optionally the host whose audit log it refers to.
    Record(u64, Option<&'a str>),
}

impl<'a> IncidentSubject<'a> {
    /// Returns the name, or an empty string if the subject is not a name.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Named(name) => name,
            Self::Everything | Self::Record(..) => "",
        }
    }

    /// Parses `NAME`, `NUMBER` or `HOST:NUMBER`. A known host name takes precedence, even if it consists of
    /// digits.
    fn parse(argument: Option<&'a str>, hosts: &[String]) -> Self {
        let Some(argument) = argument else { return Self::Everything };
        if hosts.iter().any(|host| host == argument) {
            return Self::Named(argument);
        }
        if let Ok(number) = argument.parse() {
            return Self::Record(number, None);
        }
        if let Some((host, number)) = argument.rsplit_once(':')
            && let Ok(number) = number.parse()
        {
            return Self::Record(number, Some(host));
        }
        Self::Named(argument)
    }
}

/// The merged records of one or more audit logs, and the number of older records that were not read.
pub(crate) struct JournalRecords {
    pub(crate) records: Vec<TimedRecord>,
    pub(crate) skipped_older_count: u64,
}

/// Returns the incident that `argument` selects in one audit log, together with the records that were read.
pub(crate) fn read_incident(
    journal: &Path,
    config: &Path,
    argument: &str,
) -> Result<(IncidentReport, Vec<JournalLine>), CommandError> {
    let names = load_cluster_names(config);
    let (records, subject) = read_for_subject(&[journal.to_owned()], &names, Some(argument))?;
    let report = find(&records, &names, &subject)?;
    Ok((report, records.records.into_iter().map(|record| record.line).collect()))
}

/// Returns the hosts that are configured or appear in `records`.
fn known_hosts(records: &JournalRecords, names: &ClusterNames) -> Vec<String> {
    let mut hosts = names.hosts.clone();
    hosts.extend(incident::mentioned_hosts(&records.records));
    hosts.sort();
    hosts.dedup();
    hosts
}

/// Builds the report of the incident that `subject` selects among `records`.
pub(crate) fn find(
    records: &JournalRecords,
    names: &ClusterNames,
    subject: &IncidentSubject<'_>,
) -> Result<IncidentReport, CommandError> {
    let known = known_hosts(records, names);
    match subject {
        IncidentSubject::Named(host) if known.iter().any(|known| known == host) => {
            Ok(incident::report_for_host(&records.records, host, names))
        }
        IncidentSubject::Named(name) => incident::report_for_workload(&records.records, name, names)
            .or_else(|| incident::report_for_site(&records.records, name, names))
            .ok_or_else(|| {
                let mut workloads = incident::mentioned_workloads(&records.records);
                workloads.extend(names.workloads.keys().cloned());
                CommandError::failed(unknown_name(name, &known, &workloads))
            }),
        IncidentSubject::Record(number, journal_host) => {
            incident::report_for_record(&records.records, *number, *journal_host, names)
                .ok_or_else(|| CommandError::failed(unknown_record(*number)))
        }
        IncidentSubject::Everything => {
            Err(CommandError::usage("give the name of a host or the number of an audit record"))
        }
    }
}

/// Parses `argument`, and reads the records that are relevant to it. Without an argument, reads the newest
/// records.
pub(crate) fn read_for_subject<'a>(
    journals: &[PathBuf],
    names: &ClusterNames,
    argument: Option<&'a str>,
) -> Result<(JournalRecords, IncidentSubject<'a>), CommandError> {
    // The argument is parsed twice. What looks like a record number may turn out to be the name of a host
    // that appears only in the records.
    let is_name_or_empty = matches!(
        IncidentSubject::parse(argument, &names.hosts),
        IncidentSubject::Named(_) | IncidentSubject::Everything
    );
    let records = read(journals, |dir| {
        let newest = dir.read_page(
            None,
            if is_name_or_empty && argument.is_some() {
                NEWEST_RECORD_COUNT_FOR_NAME
            } else {
                NEWEST_RECORD_COUNT
            },
        )?;
        if is_name_or_empty { read_excerpt(dir, newest, argument, names) } else { Ok(newest) }
    })?;
    let subject = IncidentSubject::parse(argument, &known_hosts(&records, names));
    match subject {
        IncidentSubject::Record(number, _)
            if !records.records.iter().any(|record| record.line.number == number) =>
        {
            let before = number.saturating_add(NEWEST_RECORD_COUNT as u64 / 2 + 1);
            Ok((read(journals, |dir| dir.read_page(Some(before), NEWEST_RECORD_COUNT))?, subject))
        }
        IncidentSubject::Named(name) if !is_name_or_empty => {
            let read_one = |dir: &Path| {
                read_excerpt(dir, dir.read_page(None, NEWEST_RECORD_COUNT_FOR_NAME)?, Some(name), names)
            };
            Ok((read(journals, read_one)?, subject))
        }
        IncidentSubject::Record(..) | IncidentSubject::Named(_) | IncidentSubject::Everything => {
            Ok((records, subject))
        }
    }
}

/// Reads each audit log with `read_one`, and merges their records.
pub(crate) fn read(
    journals: &[PathBuf],
    read_one: impl Fn(&Path) -> io::Result<JournalExcerpt>,
) -> Result<JournalRecords, CommandError> {
    let mut entries = Vec::new();
    let mut skipped_count = 0;
    for dir in journals {
        let excerpt = read_one(dir).map_err(|error| CommandError::failed(unreadable_journal(dir, &error)))?;
        skipped_count = excerpt.omitted_count.saturating_add(skipped_count);
        entries.push(excerpt.entries);
    }
    Ok(JournalRecords { records: incident::merge_journals(entries), skipped_older_count: skipped_count })
}

/// Extracts the names and relations that help to explain an incident. The result is empty if the
/// configuration cannot be loaded, because the audit log can be read without them.
pub(crate) fn load_cluster_names(config: &Path) -> ClusterNames {
    let Ok(usable) = load_usable(config) else { return ClusterNames::default() };
    let cluster = usable.config.cluster();
    let host = |device: &palisade_config::Device| {
        Some((device.name.clone(), cluster.host(device.target_host)?.name.clone()))
    };
    let workload = |workload: &Workload| {
        let hosts = workload.hosts.iter().filter_map(|id| Some(cluster.host(*id)?.name.clone()));
        let dependencies =
            workload.start_after.iter().filter_map(|id| Some(cluster.workload(*id)?.name.clone()));
        let needs = WorkloadNeeds {
            hosts: hosts.collect(),
            storages: workload.required_storages.clone(),
            start_after: dependencies.collect(),
        };
        (workload.name.clone(), needs)
    };
    ClusterNames {
        host_by_device: cluster.devices.iter().filter_map(host).collect(),
        hosts: cluster.hosts.iter().map(|host| host.name.clone()).collect(),
        site_by_host: cluster
            .hosts
            .iter()
            .filter_map(|host| Some((host.name.clone(), host.site.clone()?)))
            .collect(),
        workloads: cluster.workloads.iter().map(workload).collect(),
    }
}

fn unknown_name(name: &str, hosts: &[String], workloads: &BTreeSet<String>) -> String {
    let list = |names: Vec<&str>| if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    let hosts = list(hosts.iter().map(String::as_str).collect());
    let workloads = list(workloads.iter().map(String::as_str).collect());
    format!(
        "there is no host or workload named `{name}`. Hosts: {hosts}. Workloads: {workloads}. To see a single record, give its number"
    )
}

fn unknown_record(number: u64) -> String {
    format!("there is no record with the number {number}. To list the incidents, run `palisade why`")
}

fn unreadable_journal(dir: &Path, error: &std::io::Error) -> String {
    let hint = if error.kind() == std::io::ErrorKind::PermissionDenied {
        "only root may read the audit log: try sudo"
    } else {
        "the agent on this host writes its audit log into this directory. To read a copy of another host's audit log, use --journal DIR"
    };
    format!("{}: {error}; {hint}", dir.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subject_is_parsed_as_a_name_or_a_record_number() {
        let hosts = ["b".to_owned(), "7".to_owned()];
        for (argument, subject) in [
            (None, IncidentSubject::Everything),
            (Some("b"), IncidentSubject::Named("b")),
            (Some("7"), IncidentSubject::Named("7")),
            (Some("17"), IncidentSubject::Record(17, None)),
            (Some("b:17"), IncidentSubject::Record(17, Some("b"))),
            (Some("b:x"), IncidentSubject::Named("b:x")),
        ] {
            assert_eq!(IncidentSubject::parse(argument, &hosts), subject);
        }
    }
}
