//! The incident of a site: what happened to its hosts at about the same time, told as one.

use super::facts::IncidentFacts;
use super::grouping::{self, AFTERMATH_MS, Incident};
use super::wording::headline;
use super::{
    ClusterNames, IncidentReport, TimedRecord, build_report, build_report_with, cause, empty_report,
};

/// The last time that something happened to hosts of this site. `None`: the configuration has no site with this name.
pub fn report_for_site(moments: &[TimedRecord], site: &str, names: &ClusterNames) -> Option<IncidentReport> {
    let hosts: Vec<&String> = names
        .hosts
        .iter()
        .filter(|host| names.site_by_host.get(*host).is_some_and(|at| at == site))
        .collect();
    let last = |host: &&String| {
        grouping::find_incidents(moments, host, names).into_iter().rfind(|incident| incident.is_serious)
    };
    let mut incidents: Vec<Incident> = hosts.iter().filter_map(last).collect();
    let began_ms = |incident: &Incident| moments.get(incident.start_index).map_or(0, |moment| moment.time_ms);
    let newest = incidents.iter().map(began_ms).max().unwrap_or_default();
    incidents.retain(|incident| began_ms(incident) >= newest - AFTERMATH_MS);
    let site_name = Some(site.to_owned());
    let Some(first) = incidents.first() else {
        return Some(IncidentReport {
            site: site_name,
            host: (*hosts.first()?).clone(),
            ..empty_report(moments, site)
        });
    };
    let mut together = first.clone();
    together.record_indices =
        incidents.iter().flat_map(|incident| incident.record_indices.iter().copied()).collect();
    together.record_indices.sort_unstable();
    together.record_indices.dedup();
    let of_hosts = incidents
        .iter()
        .map(|incident| cause::explain_without_site(&IncidentFacts::new(moments, incident, names)));
    let (causes, lines): (Vec<_>, Vec<_>) = of_hosts.unzip();
    let cause = *causes.first()?;
    let tell = |facts: &IncidentFacts<'_>| {
        (cause, headline::site_summary(site, facts.lost_site_alarm().as_ref(), &lines))
    };
    let (mut not_done, mut is_open) = (Vec::new(), false);
    for of_host in incidents.iter().map(|incident| build_report(moments, incident, names)) {
        is_open |= of_host.needs_other_journal;
        not_done.extend(
            of_host
                .actions_not_taken
                .into_iter()
                .filter(|undone| !not_done.contains(undone))
                .collect::<Vec<_>>(),
        );
    }
    Some(IncidentReport {
        site: site_name,
        incarnation: None,
        actions_not_taken: not_done,
        needs_other_journal: is_open,
        ..build_report_with(moments, &together, names, tell)
    })
}
