//! Renders the table of sites in `palisade status`.

use palisade_client::status::{SiteStatus, Status};
use serde::Serialize;

use crate::command::format_table;

/// A site with its hosts, those of them that are connected, and its workloads.
#[derive(Serialize)]
pub(crate) struct SiteRow<'a> {
    #[serde(flatten)]
    site: &'a SiteStatus,
    hosts: Vec<&'a str>,
    members: Vec<&'a str>,
    workloads: Vec<&'a str>,
}

impl<'a> SiteRow<'a> {
    pub(crate) fn new(status: &'a Status, site: &'a SiteStatus) -> Self {
        let hosts = || status.hosts_at(&site.name).map(|host| &host.name);
        Self {
            site,
            hosts: hosts().map(String::as_str).collect(),
            members: hosts().filter(|host| status.view.contains(host)).map(String::as_str).collect(),
            workloads: status.workloads_at(&site.name).map(|workload| workload.name.as_str()).collect(),
        }
    }
}

/// Renders the sites as a table, or nothing if the cluster has none.
pub(crate) fn format_sites(status: &Status) -> String {
    if status.sites.is_empty() {
        return String::new();
    }
    let row = |site: &SiteStatus| {
        let SiteRow { hosts, members, .. } = SiteRow::new(status, site);
        let workloads: Vec<String> = status
            .workloads_at(&site.name)
            .map(|workload| workload.name_with_foreign_home(&site.name))
            .collect();
        vec![
            format!("{}{}", site.name, if site.preferred { " (preferred)" } else { "" }),
            site.state.name().to_owned(),
            hosts.join(", "),
            format!("{} of {}", members.len(), hosts.len()),
            if workloads.is_empty() { "nothing".to_owned() } else { workloads.join(", ") },
        ]
    };
    let header = ["SITE", "STATE", "HOSTS", "CONNECTED", "RUNS"].map(str::to_owned).to_vec();
    format!(
        "{}\n",
        format_table(&[header].into_iter().chain(status.sites.iter().map(row)).collect::<Vec<_>>())
    )
}
