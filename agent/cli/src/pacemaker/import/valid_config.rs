//! Makes the imported configuration valid by commenting out each table that `palisade check config` would
//! reject.
//!
//! The file is rendered and parsed repeatedly. Each round disables the tables in which the parser finds
//! errors, until none is left or no more can be disabled.

use palisade_config::{Cluster, ConfigError};

use super::config_file::{ImportedConfig, TableKind};
use super::messages::{ImportMessages, Severity, format_single};

const WORKLOAD: &str =
    "<a workload is|workloads are> commented out, because `palisade check config` would reject <it|them>: {}";
const DEVICE: &str = "<a fence device is|fence devices are> commented out, because `palisade check config` would reject <it|them>: {}";
const ERROR_REMAINS: &str =
    "the new file still has <an error|errors>. Correct <it|them>, then run `palisade check config`: {}";

/// A workload's id is one byte, and imported ids start at 1.
const WORKLOADS_MAX: usize = 255;

/// Returns the text of the new file.
pub(super) fn render_valid_config(draft: &mut ImportedConfig<'_>, messages: &mut ImportMessages) -> String {
    for index in WORKLOADS_MAX..draft.workloads.len() {
        let reason = "a cluster has at most 255 workloads. To correct this, create a second cluster, or combine several workloads with `parts`";
        draft.disable_table(TableKind::Workload(index), reason, messages);
    }
    loop {
        let tables = draft.tables();
        let text: String = tables.iter().map(|(_, text)| text.as_str()).collect();
        let errors: Vec<ConfigError> = match Cluster::parse(&text, "the new file") {
            Ok(cluster) => cluster.hazards.iter().map(|hazard| hazard.error().clone()).collect(),
            Err(error) => vec![error],
        };
        let mut has_disabled_any = false;
        for error in &errors {
            let line = error.line_column().map_or(0, |(line, _)| line);
            has_disabled_any |= draft.disable_table(
                table_at(&tables, line),
                &describe_error(error, draft, &tables),
                messages,
            );
        }
        if !has_disabled_any {
            for error in &errors {
                let line = error.line_column().map_or(0, |(line, _)| line);
                messages.add_with_detail(
                    Severity::ServiceNotImported,
                    ERROR_REMAINS,
                    &format!("line {line}"),
                    &describe_error(error, draft, &tables),
                );
            }
            return text;
        }
    }
}

impl ImportedConfig<'_> {
    /// Comments out a workload or device table, and reports why. Returns false if the table was already
    /// disabled or cannot be disabled.
    fn disable_table(&mut self, table: TableKind, reason: &str, messages: &mut ImportMessages) -> bool {
        let (severity, text, name, disabled_reasons) = match table {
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
        if !disabled_reasons.is_empty() {
            return false;
        }
        messages.add_with_detail(severity, text, name, reason);
        disabled_reasons.push(format_single(text, name, reason));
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

/// Returns the table that contains `line`, counted from 1.
fn table_at(tables: &[(TableKind, String)], line: usize) -> TableKind {
    let mut last_line = 0;
    for (table, text) in tables {
        last_line += text.matches('\n').count();
        if line <= last_line {
            return *table;
        }
    }
    TableKind::General
}

/// Describes an error and how to fix it. A reference to another line is replaced by the name of that line's
/// table, because line numbers change as tables are disabled.
fn describe_error(error: &ConfigError, draft: &ImportedConfig<'_>, tables: &[(TableKind, String)]) -> String {
    let duplicate_message = error.first_use().and_then(|(subject, line)| {
        Some(format!("{subject} is already used in {}", draft.name(table_at(tables, line))?))
    });
    format!("{}. To correct this, {}", duplicate_message.as_deref().unwrap_or(error.message()), error.help())
}
