//! Validates the setting `reads_from`, which makes a workload run on a host that has a standby of another
//! workload's PostgreSQL database.

use toml::Spanned;

use super::{RawWorkload, Workload};
use crate::config_reader::ConfigReader;
use crate::error::ConfigError;
use crate::part::PartKind;

impl ConfigReader<'_> {
    /// Checks that each `reads_from` refers to a PostgreSQL workload with a replica on every host of the
    /// reading workload.
    pub(super) fn check_reads_from(
        &self,
        raw: &[Spanned<RawWorkload>],
        workloads: &[Workload],
    ) -> Result<(), ConfigError> {
        for (raw, workload) in raw.iter().map(Spanned::get_ref).zip(workloads) {
            let source = workloads.iter().find(|source| Some(source.id) == workload.reads_from_database);
            let Some((text, source)) = raw.reads_from.as_ref().zip(source) else { continue };
            let name = &workload.name;
            let database = &source.name;
            if workload.is_replicated() {
                let message = format!(
                    "workload `{name}` has data of its own that is replicated, so it cannot have `reads_from`"
                );
                return Err(self.error(
                    text.span(),
                    message,
                    "write a second workload with `reads_from` and the readers' address",
                ));
            }
            if !source.parts.iter().any(|part| matches!(part.kind, PartKind::Postgres(_))) {
                let message =
                    format!("workload `{name}` reads from `{database}`, which has no `postgres` part");
                return Err(self.error(text.span(), message, "name the workload of a PostgreSQL database"));
            }
            let mut hosts = raw.hosts.get_ref().iter().zip(&workload.hosts);
            if let Some((host, _)) = hosts.find(|(_, id)| !source.hosts.contains(id)) {
                let message = format!(
                    "workload `{name}` reads from `{database}`, which has no replica on host `{}`",
                    host.get_ref()
                );
                return Err(self.error(
                    host.span(),
                    message,
                    format!("write only hosts that are in `hosts` of `{database}`"),
                ));
            }
        }
        Ok(())
    }
}
