//! The settings of a workload that are about two sites.

use palisade_proto::Duration;
use toml::Spanned;

use super::{RawWorkload, Workload};
use crate::config_reader::ConfigReader;
use crate::error::ConfigError;
use crate::part::{Part, PartKind, RawPart};
use crate::site::Site;

impl Workload {
    pub(crate) fn retain_parts_at(&mut self, site: &str) {
        self.other_site_parts.extend(self.parts.extract_if(.., |part| !part.exists_at(site)));
    }
}

impl Part {
    fn exists_at(&self, site: &str) -> bool {
        self.site.as_ref().is_none_or(|own| own == site)
    }
}

impl ConfigReader<'_> {
    /// Adds `other_site` and `replication` to the workloads, and checks the sites of their parts.
    pub(crate) fn apply_site_settings(
        &self,
        raw: &[Spanned<RawWorkload>],
        parts: &[Vec<RawPart<'_>>],
        mut workloads: Vec<Workload>,
        sites: &[Site],
    ) -> Result<Vec<Workload>, ConfigError> {
        for (raw, parts) in raw.iter().map(Spanned::get_ref).zip(parts) {
            let Some(workload) = workloads.iter_mut().find(|workload| workload.id == raw.id()) else {
                continue;
            };
            self.parts_at_sites(parts, workload, sites)?;
            workload.replicates_async = self.is_async(raw, workload, sites)?;
            workload.stays_at_home_site = self.stays_at_home(raw, workload, sites)?;
        }
        Ok(workloads)
    }

    fn parts_at_sites(
        &self,
        raw: &[RawPart<'_>],
        workload: &Workload,
        sites: &[Site],
    ) -> Result<(), ConfigError> {
        let name = &workload.name;
        for (written, part) in raw.iter().zip(&workload.parts) {
            self.require_sites("site", written.site.as_ref(), sites)?;
            let Some(text) = &written.site else { continue };
            self.resolve_name(text, "site", sites, |site| &site.name)?;
            if part.kind.is_replicated() {
                let what = format!("the data of workload `{name}` must be replicated to each of its hosts");
                return Err(self.error(text.span(), what, "remove `site` from this part"));
            }
            let is_used = |site: &&Site| workload.hosts.iter().any(|host| site.contains(*host));
            let is_empty = |site: &&Site| !workload.parts.iter().any(|part| part.exists_at(&site.name));
            if let Some(Site { name: site, .. }) = sites.iter().filter(is_used).find(is_empty) {
                let what = format!("workload `{name}` may run at site `{site}`, but has no part there");
                let help = format!(
                    "add a part with site = \"{site}\", or remove the hosts of that site from `hosts`"
                );
                return Err(self.error(text.span(), what, help));
            }
        }
        Ok(())
    }

    fn is_async(&self, raw: &RawWorkload, workload: &Workload, sites: &[Site]) -> Result<bool, ConfigError> {
        let Some(text) = &raw.replication else { return Ok(false) };
        let is_async = self.read_choice(text, "`replication`", &[("sync", false), ("async", true)])?;
        self.require_sites("replication", Some(text), sites)?;
        if !workload.parts.iter().any(|part| matches!(part.kind, PartKind::Postgres(_))) {
            let what = format!("workload `{}` has `replication`, but no part `postgres`", workload.name);
            let help =
                "remove `replication`. A part `drbd` is always synchronous, and a part `copy` never is";
            return Err(self.error(text.span(), what, help));
        }
        Ok(is_async)
    }

    /// SAFE-13: a copy that writes do not wait for takes over only within `max_loss`.
    fn stays_at_home(
        &self,
        raw: &RawWorkload,
        workload: &Workload,
        sites: &[Site],
    ) -> Result<bool, ConfigError> {
        let may_lose_writes = workload.replicates_async && workload.max_data_loss == Duration(0);
        let Some(text) = &raw.other_site else { return Ok(may_lose_writes) };
        let stays = self.read_choice(text, "`other_site`", &[("auto", false), ("operator", true)])?;
        self.require_sites("other_site", Some(text), sites)?;
        if may_lose_writes && !stays {
            let what = format!(
                "workload `{}` cannot start at the other site by itself, because the replica there may lack the last writes",
                workload.name
            );
            return Err(self.error(text.span(), what, "set `max_loss`, or remove `other_site`"));
        }
        Ok(stays)
    }
}
