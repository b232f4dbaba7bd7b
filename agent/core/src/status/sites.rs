//! The two sites of a cluster in the status.

use serde::{Deserialize, Serialize};

use super::{ActiveAlarm, AddressStatus, HostStatus, Status, WorkloadStatus};
use crate::record::AlarmCode;

/// One site as this host sees it. Each host and each workload names its own site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteStatus {
    /// Its name.
    pub name: String,
    /// Whether it is the `preferred_site`.
    pub preferred: bool,
    /// Whether it would go on if the link between the sites broke now. Absent unless both sites have members, and in an earlier release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "goes_on")]
    pub survives_partition: Option<bool>,
    /// Its state.
    pub state: SiteState,
}

/// The state of a site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SiteState {
    /// It has a member, and may run workloads.
    Up,
    /// It has a member, and an operator has drained all of its hosts.
    #[serde(rename = "away")]
    Drained,
    /// It has no member: its hosts are joining, have left, or are in maintenance.
    #[serde(rename = "out")]
    NoMembers,
    /// None of its hosts is heard.
    Unreachable,
}

impl SiteState {
    /// Its name in JSON.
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
    /// The site of the host with this name.
    #[must_use]
    pub fn site_of(&self, host: &str) -> Option<&str> {
        self.host_named(host)?.site.as_deref()
    }

    /// The site that is unreachable, with the alarm that says so.
    #[must_use]
    pub fn lost_site(&self) -> Option<(ActiveAlarm<'_>, &str)> {
        let alarm = self.alarm(AlarmCode::SiteLost)?;
        Some((alarm, alarm.subject.site.as_deref()?))
    }

    /// Whether a workload that runs on this host has the address.
    #[must_use]
    pub fn is_address_used_on(&self, address: &AddressStatus, host: &str) -> bool {
        address.site.is_none() || address.site.as_deref() == self.site_of(host)
    }

    /// The hosts of a site.
    pub fn hosts_at<'a>(&'a self, site: &'a str) -> impl Iterator<Item = &'a HostStatus> {
        self.hosts.iter().filter(move |host| host.site.as_deref() == Some(site))
    }

    /// The workloads that run at a site.
    pub fn workloads_at<'a>(&'a self, site: &'a str) -> impl Iterator<Item = &'a WorkloadStatus> {
        self.workloads
            .iter()
            .filter(move |workload| workload.running_host().and_then(|on| self.site_of(on)) == Some(site))
    }
}

impl WorkloadStatus {
    /// Its name, and its home if that is not this site.
    #[must_use]
    pub fn name_with_foreign_home(&self, site: &str) -> String {
        match self.home_site.as_deref().filter(|home| *home != site) {
            Some(home) => format!("{} (home: {home})", self.name),
            None => self.name.clone(),
        }
    }
}
