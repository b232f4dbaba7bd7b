//! Combines the incidents that the hosts of one site had at about the same time into a single report.

use super::facts::IncidentFacts;
use super::grouping::{self, AFTERMATH_MS, Incident};
use super::wording::host::site_summary;
use super::{
    ClusterNames, IncidentReport, TimedRecord, build_report, build_report_with, cause, empty_report,
};

/// Reports the last serious incident at `site`. Returns `None` if the configuration has no such site.
pub fn report_for_site(records: &[TimedRecord], site: &str, names: &ClusterNames) -> Option<IncidentReport> {
    let is_at_site =
        |host: &&String| names.site_by_host.get(*host).is_some_and(|host_site| host_site == site);
    let hosts: Vec<&String> = names.hosts.iter().filter(is_at_site).collect();
    let incidents = last_simultaneous_incidents(records, &hosts, names);
    let Some(first_incident) = incidents.first() else {
        return Some(IncidentReport {
            site: Some(site.to_owned()),
            host: (*hosts.first()?).clone(),
            ..empty_report(records, site)
        });
    };

    let mut combined = first_incident.clone();
    combined.record_indices =
        incidents.iter().flat_map(|incident| incident.record_indices.iter().copied()).collect();
    combined.record_indices.sort_unstable();
    combined.record_indices.dedup();

    let (causes, summaries): (Vec<_>, Vec<_>) = incidents
        .iter()
        .map(|incident| cause::explain_without_site(&IncidentFacts::new(records, incident, names)))
        .unzip();
    let cause = *causes.first()?;
    let explain =
        |facts: &IncidentFacts<'_>| (cause, site_summary(site, facts.lost_site_alarm().as_ref(), &summaries));

    let mut actions_not_taken = Vec::new();
    let mut needs_other_journal = false;
    for incident in &incidents {
        let mut host_report = build_report(records, incident, names);
        needs_other_journal |= host_report.needs_other_journal;
        host_report.actions_not_taken.retain(|action| !actions_not_taken.contains(action));
        actions_not_taken.append(&mut host_report.actions_not_taken);
    }

    Some(IncidentReport {
        site: Some(site.to_owned()),
        incarnation: None,
        actions_not_taken,
        needs_other_journal,
        ..build_report_with(records, &combined, names, explain)
    })
}

/// Returns the last serious incident of each host, except for incidents that began long before the newest of
/// them.
fn last_simultaneous_incidents(
    records: &[TimedRecord],
    hosts: &[&String],
    names: &ClusterNames,
) -> Vec<Incident> {
    let mut incidents = Vec::new();
    for host in hosts {
        incidents.extend(
            grouping::find_incidents(records, host, names).into_iter().rfind(|incident| incident.is_serious),
        );
    }
    let start_ms = |incident: &Incident| records.get(incident.start_index).map_or(0, |record| record.time_ms);
    let newest_start_ms = incidents.iter().map(start_ms).max().unwrap_or_default();
    incidents.retain(|incident| start_ms(incident) >= newest_start_ms - AFTERMATH_MS);
    incidents
}
