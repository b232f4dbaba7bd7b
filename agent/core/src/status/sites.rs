//! The status of a cluster whose hosts are spread over two sites, such as two data centres.

use serde::{Deserialize, Serialize};

use super::{ActiveAlarm, AddressStatus, HostStatus, Status, WorkloadStatus};
use crate::record::AlarmCode;

/// The state of one site, as seen by the reporting host. [`Status::hosts_at`] returns the site's hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteStatus {
    /// The site's name in the configuration.
    pub name: String,
    /// Whether the configuration names this site as the `preferred_site`.
    pub preferred: bool,
    /// Whether this site would keep running if the link between the sites failed now. Absent if one of the
    /// sites has no members, or if the status comes from an earlier release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "goes_on")]
    pub survives_partition: Option<bool>,
    /// Whether the site is available for workloads.
    pub state: SiteState,
}

/// The state of a site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SiteState {
    /// The site has at least one member, and can run workloads.
    Up,
    /// The site has at least one member, but an operator has drained all of its hosts.
    #[serde(rename = "away")]
    Drained,
    /// The site has no members, because its hosts are joining, have left or are in maintenance.
    #[serde(rename = "out")]
    NoMembers,
    /// No heartbeats arrive from any host at the site.
    Unreachable,
}

impl SiteState {
    /// Returns the name of the state in JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Drained => "away",
            Self::NoMembers => "out",
            Self::Unreachable => "unreachable",
        }
    }
}

impl Status {
    /// Returns the site of the named host.
    #[must_use]
    pub fn site_of(&self, host: &str) -> Option<&str> {
        self.host_named(host)?.site.as_deref()
    }

    /// Returns the alarm about an unreachable site together with that site's name, if there is such an alarm.
    #[must_use]
    pub fn lost_site(&self) -> Option<(ActiveAlarm<'_>, &str)> {
        let alarm = self.alarm(AlarmCode::SiteLost)?;
        Some((alarm, alarm.subject.site.as_deref()?))
    }

    /// Whether a workload uses `address` when it runs on `host`. An address may be specific to one site.
    #[must_use]
    pub fn is_address_used_on(&self, address: &AddressStatus, host: &str) -> bool {
        address.site.is_none() || address.site.as_deref() == self.site_of(host)
    }

    /// Returns the hosts at `site`.
    pub fn hosts_at<'a>(&'a self, site: &'a str) -> impl Iterator<Item = &'a HostStatus> {
        self.hosts.iter().filter(move |host| host.site.as_deref() == Some(site))
    }

    /// Returns the workloads that are running at `site`.
    pub fn workloads_at<'a>(&'a self, site: &'a str) -> impl Iterator<Item = &'a WorkloadStatus> {
        self.workloads
            .iter()
            .filter(move |workload| workload.running_host().and_then(|host| self.site_of(host)) == Some(site))
    }
}

impl WorkloadStatus {
    /// Returns the workload's name, followed by its home (preferred) site if that differs from `site`.
    #[must_use]
    pub fn name_with_foreign_home(&self, site: &str) -> String {
        match self.home_site.as_deref().filter(|home| *home != site) {
            Some(home) => format!("{} (home: {home})", self.name),
            None => self.name.clone(),
        }
    }
}
