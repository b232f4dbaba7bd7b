//! Holds back what `palisade check config` would reject, so that the rest of the new file can be used. Pure.

use palisade_core::config::{Cluster, ConfigError};

use super::file::{Draft, Table};
use super::messages::{Messages, Weight, sentence};

const WORKLOAD: &str =
    "<a workload is|workloads are> commented out, because `palisade check config` would reject <it|them>: {}";
const DEVICE: &str = "<a fence device is|fence devices are> commented out, because `palisade check config` would reject <it|them>: {}";
const REMAINS: &str =
    "the new file still has <an error|errors>. Correct <it|them>, then run `palisade check config`: {}";

/// The ids of workloads are one byte, and the new file counts from 1.
const WORKLOADS_MAX: usize = 255;

/// The text of the new file.
pub(super) fn text(draft: &mut Draft<'_>, messages: &mut Messages) -> String {
    for index in WORKLOADS_MAX..draft.workloads.len() {
        let why = "a cluster has at most 255 workloads. To correct this, make a second cluster, or join several workloads with `parts`";
        draft.hold(Table::Workload(index), why, messages);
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
                messages.detail(
                    Weight::Service,
                    REMAINS,
                    &format!("line {line}"),
                    &reason(error, draft, &tables),
                );
            }
            return text;
        }
    }
}

impl Draft<'_> {
    /// Whether the table was in use until now.
    fn hold(&mut self, table: Table, why: &str, messages: &mut Messages) -> bool {
        let (weight, text, name, held) = match table {
            Table::General => return false,
            Table::Device(index) => match self.devices.get_mut(index) {
                Some(device) => (Weight::Fencing, DEVICE, &device.name, &mut device.held),
                None => return false,
            },
            Table::Workload(index) => match self.workloads.get_mut(index) {
                Some(workload) => (Weight::Service, WORKLOAD, &workload.name, &mut workload.held),
                None => return false,
            },
        };
        if !held.is_empty() {
            return false;
        }
        messages.detail(weight, text, name, why);
        held.push(sentence(text, name, why));
        true
    }

    fn name(&self, table: Table) -> Option<String> {
        match table {
            Table::General => None,
            Table::Device(index) => Some(format!("fence device `{}`", self.devices.get(index)?.name)),
            Table::Workload(index) => Some(format!("workload `{}`", self.workloads.get(index)?.name)),
        }
    }
}

/// The table that a line of the text belongs to. Lines count from 1.
fn table_at(tables: &[(Table, String)], line: usize) -> Table {
    let mut before = 0;
    for (table, text) in tables {
        before += text.matches('\n').count();
        if line <= before {
            return *table;
        }
    }
    Table::General
}

/// The fault and the way out. Lines change when a table is held back, so the name of the table stands for them.
fn reason(error: &ConfigError, draft: &Draft<'_>, tables: &[(Table, String)]) -> String {
    let used_twice = error.first_use().and_then(|(what, line)| {
        Some(format!("{what} is already used in {}", draft.name(table_at(tables, line))?))
    });
    format!("{}. To correct this, {}", used_twice.as_deref().unwrap_or(error.message()), error.help())
}
