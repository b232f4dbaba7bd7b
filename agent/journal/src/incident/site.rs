//! The incident of a site: what happened to its hosts at about the same time, told as one.

use super::extent::{self, AFTERMATH_MS, Incident};
use super::facts::Facts;
use super::words::headline;
use super::{Account, Moment, Names, account, cause, nothing, told};

/// The last time that something happened to hosts of this site. `None`: the configuration has no site with this name.
pub fn of_site(moments: &[Moment], site: &str, names: &Names) -> Option<Account> {
    let hosts: Vec<&String> =
        names.hosts.iter().filter(|host| names.sites.get(*host).is_some_and(|at| at == site)).collect();
    let last =
        |host: &&String| extent::find(moments, host, names).into_iter().rfind(|incident| incident.grave);
    let mut incidents: Vec<Incident> = hosts.iter().filter_map(last).collect();
    let began_ms = |incident: &Incident| moments.get(incident.began).map_or(0, |moment| moment.ms);
    let newest = incidents.iter().map(began_ms).max().unwrap_or_default();
    incidents.retain(|incident| began_ms(incident) >= newest - AFTERMATH_MS);
    let site_name = Some(site.to_owned());
    let Some(first) = incidents.first() else {
        return Some(Account { site: site_name, host: (*hosts.first()?).clone(), ..nothing(moments, site) });
    };
    let mut together = first.clone();
    together.moments = incidents.iter().flat_map(|incident| incident.moments.iter().copied()).collect();
    together.moments.sort_unstable();
    together.moments.dedup();
    let of_hosts =
        incidents.iter().map(|incident| cause::of_host_alone(&Facts::of(moments, incident, names)));
    let (causes, lines): (Vec<_>, Vec<_>) = of_hosts.unzip();
    let cause = *causes.first()?;
    let tell = |facts: &Facts<'_>| (cause, headline::site(site, facts.lost_site().as_ref(), &lines));
    let (mut not_done, mut is_open) = (Vec::new(), false);
    for of_host in incidents.iter().map(|incident| account(moments, incident, names)) {
        is_open |= of_host.is_open;
        not_done.extend(
            of_host.not_done.into_iter().filter(|undone| !not_done.contains(undone)).collect::<Vec<_>>(),
        );
    }
    Some(Account { site: site_name, life: None, not_done, is_open, ..told(moments, &together, names, tell) })
}
