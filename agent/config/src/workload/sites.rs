//! The workload settings for a cluster that spans two sites: parts that exist at only one site, asynchronous
//! replication, and whether the workload may fail over to the other site automatically.

use palisade_proto::Duration;
use toml::Spanned;

use super::{RawWorkload, Workload};
use crate::config_reader::ConfigReader;
use crate::error::ConfigError;
use crate::part::{Part, PartKind, RawPart};
use crate::site::Site;

impl Workload {
    /// Moves the parts that do not exist at `site` to `other_site_parts`.
    pub(crate) fn retain_parts_at(&mut self, site: &str) {
        self.other_site_parts.extend(self.parts.extract_if(.., |part| !part.exists_at(site)));
    }
}

impl Part {
    fn exists_at(&self, site: &str) -> bool {
        self.site.as_ref().is_none_or(|part_site| part_site == site)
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
            self.check_part_sites(parts, workload, sites)?;
            workload.replicates_async = self.read_is_async(raw, workload, sites)?;
            workload.stays_at_home_site = self.read_stays_at_home_site(raw, workload, sites)?;
        }
        Ok(workloads)
    }

    /// Checks that no replicated part is limited to one site, and that the workload has a part at each site
    /// where it may run.
    fn check_part_sites(
        &self,
        raw: &[RawPart<'_>],
        workload: &Workload,
        sites: &[Site],
    ) -> Result<(), ConfigError> {
        let name = &workload.name;
        for (raw_part, part) in raw.iter().zip(&workload.parts) {
            self.require_sites("site", raw_part.site.as_ref(), sites)?;
            let Some(text) = &raw_part.site else { continue };
            self.resolve_name(text, "site", sites, |site| &site.name)?;
            if part.kind.is_replicated() {
                let message =
                    format!("the data of workload `{name}` must be replicated to each of its hosts");
                return Err(self.error(text.span(), message, "remove `site` from this part"));
            }
            let may_run_at = |site: &&Site| workload.hosts.iter().any(|host| site.contains(*host));
            let has_no_part_at = |site: &&Site| !workload.parts.iter().any(|part| part.exists_at(&site.name));
            if let Some(Site { name: site, .. }) = sites.iter().filter(may_run_at).find(has_no_part_at) {
                let message = format!("workload `{name}` may run at site `{site}`, but has no part there");
                let help = format!(
                    "add a part with site = \"{site}\", or remove the hosts of that site from `hosts`"
                );
                return Err(self.error(text.span(), message, help));
            }
        }
        Ok(())
    }

    /// Reads the setting `replication`, and returns whether it is `async`.
    fn read_is_async(
        &self,
        raw: &RawWorkload,
        workload: &Workload,
        sites: &[Site],
    ) -> Result<bool, ConfigError> {
        let Some(text) = &raw.replication else { return Ok(false) };
        let is_async = self.read_choice(text, "`replication`", &[("sync", false), ("async", true)])?;
        self.require_sites("replication", Some(text), sites)?;
        if !workload.parts.iter().any(|part| matches!(part.kind, PartKind::Postgres(_))) {
            let message = format!("workload `{}` has `replication`, but no `postgres` part", workload.name);
            let help =
                "remove `replication`. A `drbd` part is always synchronous, and a `copy` part never is";
            return Err(self.error(text.span(), message, help));
        }
        Ok(is_async)
    }

    /// Reads the setting `other_site`, and returns whether only an operator may start the workload at the
    /// other site.
    ///
    /// SAFE-13: an asynchronous replica may lack acknowledged writes, so it may only take over automatically
    /// if `max_loss` allows some loss.
    fn read_stays_at_home_site(
        &self,
        raw: &RawWorkload,
        workload: &Workload,
        sites: &[Site],
    ) -> Result<bool, ConfigError> {
        let may_exceed_max_loss = workload.replicates_async && workload.max_data_loss == Duration(0);
        let Some(text) = &raw.other_site else { return Ok(may_exceed_max_loss) };
        let stays = self.read_choice(text, "`other_site`", &[("auto", false), ("operator", true)])?;
        self.require_sites("other_site", Some(text), sites)?;
        if may_exceed_max_loss && !stays {
            let message = format!(
                "workload `{}` cannot start at the other site by itself, because the replica there may lack the last writes",
                workload.name
            );
            return Err(self.error(text.span(), message, "set `max_loss`, or remove `other_site`"));
        }
        Ok(stays)
    }
}
