//! `reads_from`: a workload that runs beside a standby of a database.

use toml::Spanned;

use super::{RawWorkload, Workload};
use crate::config_reader::ConfigReader;
use crate::error::ConfigError;
use crate::part::PartKind;

impl ConfigReader<'_> {
    /// Each host of such a workload needs a copy of the database that it names.
    pub(super) fn check_reads_from(
        &self,
        raw: &[Spanned<RawWorkload>],
        workloads: &[Workload],
    ) -> Result<(), ConfigError> {
        for (raw, workload) in raw.iter().map(Spanned::get_ref).zip(workloads) {
            let source = workloads.iter().find(|source| Some(source.id) == workload.reads_from_database);
            let Some((text, source)) = raw.reads_from.as_ref().zip(source) else { continue };
            let (name, database) = (&workload.name, &source.name);
            if workload.is_replicated() {
                let what = format!(
                    "workload `{name}` has data of its own that is replicated, so it cannot have `reads_from`"
                );
                return Err(self.error(
                    text.span(),
                    what,
                    "write a second workload with `reads_from` and the readers' address",
                ));
            }
            if !source.parts.iter().any(|part| matches!(part.kind, PartKind::Postgres(_))) {
                let what = format!("workload `{name}` reads from `{database}`, which has no part `postgres`");
                return Err(self.error(text.span(), what, "name the workload of a PostgreSQL database"));
            }
            let mut hosts = raw.hosts.get_ref().iter().zip(&workload.hosts);
            if let Some((host, _)) = hosts.find(|(_, id)| !source.hosts.contains(id)) {
                let what = format!(
                    "workload `{name}` reads from `{database}`, of which host `{}` has no replica",
                    host.get_ref()
                );
                return Err(self.error(
                    host.span(),
                    what,
                    format!("write only hosts that are in `hosts` of `{database}`"),
                ));
            }
        }
        Ok(())
    }
}
