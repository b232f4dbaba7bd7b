//! Holds back what `palisade check config` would reject, so that the rest of the new file can be used. Pure.

use palisade_config::{Cluster, ConfigError};

use super::config_file::{ImportedConfig, TableKind};
use super::messages::{ImportMessages, Severity, format_single};

const WORKLOAD: &str =
    "<a workload is|workloads are> commented out, because `palisade check config` would reject <it|them>: {}";
const DEVICE: &str = "<a fence device is|fence devices are> commented out, because `palisade check config` would reject <it|them>: {}";
const REMAINS: &str =
    "the new file still has <an error|errors>. Correct <it|them>, then run `palisade check config`: {}";

/// The ids of workloads are one byte, and the new file counts from 1.
const WORKLOADS_MAX: usize = 255;

/// The text of the new file.
pub(super) fn render_valid_config(draft: &mut ImportedConfig<'_>, messages: &mut ImportMessages) -> String {
    for index in WORKLOADS_MAX..draft.workloads.len() {
        let why = "a cluster has at most 255 workloads. To correct this, make a second cluster, or join several workloads with `parts`";
        draft.hold(TableKind::Workload(index), why, messages);
    }
    loop {
        let tables = draft.tables();
        let text: String = tables.iter().map(|(_, text)| text.as_str()).collect();
        let errors: Vec<ConfigError> = match Cluster::parse(&text, "the new file") {
            Ok(cluster) => cluster.hazards.iter().map(|hazard| hazard.error().clone()).collect(),
            Err(error) => vec![error],
        };
        let mut is_better = false;
        for error in &errors {
            let line = error.line_column().map_or(0, |(line, _)| line);
            is_better |= draft.hold(table_at(&tables, line), &reason(error, draft, &tables), messages);
        }
        if !is_better {
            for error in &errors {
                let line = error.line_column().map_or(0, |(line, _)| line);
                messages.add_with_detail(
                    Severity::ServiceNotImported,
                    REMAINS,
                    &format!("line {line}"),
                    &reason(error, draft, &tables),
                );
            }
            return text;
        }
    }
}

impl ImportedConfig<'_> {
    /// Whether the table was in use until now.
    fn hold(&mut self, table: TableKind, why: &str, messages: &mut ImportMessages) -> bool {
        let (weight, text, name, held) = match table {
            TableKind::General => return false,
            TableKind::Device(index) => match self.devices.get_mut(index) {
                Some(device) => {
                    (Severity::FencingMissing, DEVICE, &device.name, &mut device.disabled_reasons)
                }
                None => return false,
            },
            TableKind::Workload(index) => match self.workloads.get_mut(index) {
                Some(workload) => {
                    (Severity::ServiceNotImported, WORKLOAD, &workload.name, &mut workload.disabled_reasons)
                }
                None => return false,
            },
        };
        if !held.is_empty() {
            return false;
        }
        messages.add_with_detail(weight, text, name, why);
        held.push(format_single(text, name, why));
        true
    }

    fn name(&self, table: TableKind) -> Option<String> {
        match table {
            TableKind::General => None,
            TableKind::Device(index) => Some(format!("fence device `{}`", self.devices.get(index)?.name)),
            TableKind::Workload(index) => Some(format!("workload `{}`", self.workloads.get(index)?.name)),
        }
    }
}

/// The table that a line of the text belongs to. Lines count from 1.
fn table_at(tables: &[(TableKind, String)], line: usize) -> TableKind {
    let mut before = 0;
    for (table, text) in tables {
        before += text.matches('\n').count();
        if line <= before {
            return *table;
        }
    }
    TableKind::General
}

/// The fault and the way out. Lines change when a table is held back, so the name of the table stands for them.
fn reason(error: &ConfigError, draft: &ImportedConfig<'_>, tables: &[(TableKind, String)]) -> String {
    let used_twice = error.first_use().and_then(|(what, line)| {
        Some(format!("{what} is already used in {}", draft.name(table_at(tables, line))?))
    });
    format!("{}. To correct this, {}", used_twice.as_deref().unwrap_or(error.message()), error.help())
}
