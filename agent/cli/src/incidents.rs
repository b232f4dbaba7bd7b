//! Reads audit logs, and finds the incident that concerns a host, a workload, a site or a record.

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

/// The subject of the question.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum IncidentSubject<'a> {
    Everything,
    /// By its name, or a workload or a site.
    Named(&'a str),
    /// A record's number, and whose journal.
    Record(u64, Option<&'a str>),
}

impl<'a> IncidentSubject<'a> {
    /// The name of the host or workload.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Named(name) => name,
            Self::Everything | Self::Record(..) => "",
        }
    }

    /// `b`, `17`, `b:17`. A host may be named by digits alone.
    fn parse(word: Option<&'a str>, hosts: &[String]) -> Self {
        let Some(word) = word else { return Self::Everything };
        let known = |name: &str| hosts.iter().any(|host| host == name);
        let split = word.rsplit_once(':').and_then(|(host, n)| Some((host, n.parse().ok()?)));
        match (word.parse(), split) {
            (Ok(n), _) if !known(word) => Self::Record(n, None),
            (Err(_), Some((host, n))) if !known(word) => Self::Record(n, Some(host)),
            _ => Self::Named(word),
        }
    }
}

/// The records of every journal named, and how many older ones were not looked at.
pub(crate) struct JournalRecords {
    pub(crate) records: Vec<TimedRecord>,
    pub(crate) skipped_older_count: u64,
}

/// The incident that is asked about, of one journal, and that journal's records.
pub(crate) fn read_incident(
    journal: &Path,
    config: &Path,
    about: &str,
) -> Result<(IncidentReport, Vec<JournalLine>), CommandError> {
    let names = load_cluster_names(config);
    let (records, about) = read_for_subject(&[journal.to_owned()], &names, Some(about))?;
    let account = find(&records, &names, &about)?;
    Ok((account, records.records.into_iter().map(|moment| moment.line).collect()))
}

fn hosts(records: &JournalRecords, names: &ClusterNames) -> Vec<String> {
    let mut hosts = names.hosts.clone();
    hosts.extend(incident::mentioned_hosts(&records.records));
    hosts.sort();
    hosts.dedup();
    hosts
}

/// Explains the incident that `about` selects among `records`.
pub(crate) fn find(
    records: &JournalRecords,
    names: &ClusterNames,
    about: &IncidentSubject<'_>,
) -> Result<IncidentReport, CommandError> {
    let known = hosts(records, names);
    match about {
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
        IncidentSubject::Record(n, writer) => {
            incident::report_for_record(&records.records, *n, *writer, names)
                .ok_or_else(|| CommandError::failed(unknown_record(*n)))
        }
        IncidentSubject::Everything => {
            Err(CommandError::usage("give the name of a host or the number of an audit record"))
        }
    }
}

/// The records that tell of the subject `word`, or else of the newest incidents.
pub(crate) fn read_for_subject<'a>(
    journals: &[PathBuf],
    names: &ClusterNames,
    word: Option<&'a str>,
) -> Result<(JournalRecords, IncidentSubject<'a>), CommandError> {
    // A number may be the name of a host that only the records know.
    let is_name = matches!(
        IncidentSubject::parse(word, &names.hosts),
        IncidentSubject::Named(_) | IncidentSubject::Everything
    );
    let records = read(journals, |dir| {
        let newest = dir.read_page(
            None,
            if is_name && word.is_some() { NEWEST_RECORD_COUNT_FOR_NAME } else { NEWEST_RECORD_COUNT },
        )?;
        if is_name { read_excerpt(dir, newest, word, names) } else { Ok(newest) }
    })?;
    let about = IncidentSubject::parse(word, &hosts(&records, names));
    match about {
        IncidentSubject::Record(n, _) if !records.records.iter().any(|moment| moment.line.number == n) => {
            let before = n.saturating_add(NEWEST_RECORD_COUNT as u64 / 2 + 1);
            Ok((read(journals, |dir| dir.read_page(Some(before), NEWEST_RECORD_COUNT))?, about))
        }
        IncidentSubject::Named(name) if !is_name => {
            let read_one = |dir: &Path| {
                read_excerpt(dir, dir.read_page(None, NEWEST_RECORD_COUNT_FOR_NAME)?, Some(name), names)
            };
            Ok((read(journals, read_one)?, about))
        }
        IncidentSubject::Record(..) | IncidentSubject::Named(_) | IncidentSubject::Everything => {
            Ok((records, about))
        }
    }
}

/// Reads each audit log with `read_one`, and merges their records.
pub(crate) fn read(
    journals: &[PathBuf],
    read_one: impl Fn(&Path) -> io::Result<JournalExcerpt>,
) -> Result<JournalRecords, CommandError> {
    let (mut all, mut left_out) = (Vec::new(), 0);
    for dir in journals {
        let story = read_one(dir).map_err(|error| CommandError::failed(unreadable_journal(dir, &error)))?;
        left_out = story.omitted_count.saturating_add(left_out);
        all.push(story.entries);
    }
    Ok(JournalRecords { records: incident::merge_journals(all), skipped_older_count: left_out })
}

/// Which host each device fences and what each workload needs, if the configuration can be read. The journal can be explained without it.
pub(crate) fn load_cluster_names(config: &Path) -> ClusterNames {
    let Ok(usable) = load_usable(config) else { return ClusterNames::default() };
    let cluster = usable.config.cluster();
    let host = |device: &palisade_config::Device| {
        Some((device.name.clone(), cluster.host(device.target_host)?.name.clone()))
    };
    let workload = |workload: &Workload| {
        let hosts = workload.hosts.iter().filter_map(|id| Some(cluster.host(*id)?.name.clone()));
        let earlier = workload.start_after.iter().filter_map(|id| Some(cluster.workload(*id)?.name.clone()));
        let needs = WorkloadNeeds {
            hosts: hosts.collect(),
            storages: workload.required_storages.clone(),
            start_after: earlier.collect(),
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
        "there is no host and no workload `{name}`. Hosts: {hosts}. Workloads: {workloads}. To see a single record, give its number"
    )
}

fn unknown_record(n: u64) -> String {
    format!("there is no record with the number {n}. To list the incidents, run `palisade why`")
}

fn unreadable_journal(dir: &Path, error: &std::io::Error) -> String {
    let way_out = if error.kind() == std::io::ErrorKind::PermissionDenied {
        "only root may read the audit log: try sudo"
    } else {
        "the agent on this host writes its audit log into this directory. To read a copy of another host's audit log, use --journal DIR"
    };
    format!("{}: {error}; {way_out}", dir.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_asked_about_is_a_host_or_a_record() {
        let hosts = ["b".to_owned(), "7".to_owned()];
        for (word, about) in [
            (None, IncidentSubject::Everything),
            (Some("b"), IncidentSubject::Named("b")),
            (Some("7"), IncidentSubject::Named("7")),
            (Some("17"), IncidentSubject::Record(17, None)),
            (Some("b:17"), IncidentSubject::Record(17, Some("b"))),
            (Some("b:x"), IncidentSubject::Named("b:x")),
        ] {
            assert_eq!(IncidentSubject::parse(word, &hosts), about);
        }
    }
}
