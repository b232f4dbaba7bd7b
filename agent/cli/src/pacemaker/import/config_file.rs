//! Renders the result of a Pacemaker import as the text of `cluster.toml`.
//!
//! A workload or device that could not be imported faithfully is *disabled*: its table is written as a
//! comment, with the reasons above it.

use std::fmt::Write as _;

use palisade_config::quote_toml;

use super::devices::{DeviceSetting, ImportedDevice, SecretsByPath};
use super::toml_format::{format_list, sanitize_comment, sanitize_name};
use super::workloads::ImportedWorkload;
use crate::generated_config::timing_table;
use crate::this_host::DEFAULT_AGENT_PORT;

/// The maximum length of a cluster name.
const CLUSTER_NAME_MAX: usize = 32;

/// The content of the new file.
pub(super) struct ImportedConfig<'a> {
    pub(super) name: &'a str,
    pub(super) hosts: Vec<&'a str>,
    pub(super) uses_watchdog: bool,
    pub(super) devices: Vec<ImportedDevice>,
    pub(super) secrets: SecretsByPath,
    pub(super) workloads: Vec<ImportedWorkload>,
}

/// Identifies a table of the new file. The numbers are indexes into `devices` and `workloads`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TableKind {
    General,
    Device(usize),
    Workload(usize),
}

impl ImportedConfig<'_> {
    /// Renders all tables, in file order.
    pub(super) fn tables(&self) -> Vec<(TableKind, String)> {
        let mut tables = vec![(TableKind::General, self.format_general_tables())];
        for (id, host) in self.hosts.iter().enumerate() {
            tables.push((TableKind::General, format_host(id, &sanitize_name(host))));
            let devices = self
                .devices
                .iter()
                .enumerate()
                .filter(|(_, device)| device.target_host == sanitize_name(host));
            tables.extend(devices.map(|(index, device)| (TableKind::Device(index), format_device(device))));
        }
        let workloads =
            (0..self.workloads.len()).map(|index| (TableKind::Workload(index), self.format_workload(index)));
        tables.extend(workloads);
        tables
    }

    fn format_general_tables(&self) -> String {
        let name = self.name.to_ascii_lowercase();
        let name =
            name.chars().map(|character| if character.is_ascii_alphanumeric() { character } else { '-' });
        let name: String = name.take(CLUSTER_NAME_MAX).collect();
        let mut text = format!(
            "# Converted from a Pacemaker configuration by `palisade import pacemaker`. All settings: man 5 palisade.toml\n\
             # Replace each value that is marked EXAMPLE. `palisade describe` prints the right values on each host.\n\n\
             [cluster]\nname = {}\nkeys = [ {{ id = 1, file = \"/etc/palisade/cluster.key\" }} ]   # `palisade keygen` creates this file\n\n\
             # Fences are only recorded, and no host is powered off, until you run `palisade enforce`.\n\
             [fencing]\nmode = \"shadow\"\n",
            quote_toml(if name.is_empty() { "imported" } else { &name })
        );
        text.push_str(&timing_table(false));
        if self.uses_watchdog {
            text.push_str("\n# `palisade watchdog setup` tests the watchdogs, and adds their table.\n");
        }
        text
    }

    pub(super) fn format_workload(&self, index: usize) -> String {
        let Some(workload) = self.workloads.get(index) else { return String::new() };
        let ImportedWorkload {
            name,
            parts,
            hosts,
            anti_affinity,
            priority,
            source_constraints,
            disabled_reasons,
            ..
        } = workload;
        // A trailing comment with the ids of the Pacemaker constraints that a setting comes from.
        let source_comment = |setting: &str| {
            let ids: Vec<&str> =
                source_constraints.get(setting).into_iter().flatten().map(String::as_str).collect();
            if ids.is_empty() { String::new() } else { format!("   # {}", sanitize_comment(&ids.join(", "))) }
        };
        let id = index + 1;
        let name = quote_toml(name);
        let hosts = format_list(hosts);
        let mut table =
            format!("[[workload]]\nid = {id}\nname = {name}\nhosts = {hosts}{}\n", source_comment("hosts"));

        // An enabled workload cannot depend on a disabled one, so such dependencies go into a comment.
        let dependencies = workload.start_after.iter().filter_map(|index| self.workloads.get(*index));
        let (active_dependencies, disabled_dependencies): (Vec<&ImportedWorkload>, Vec<&ImportedWorkload>) =
            dependencies.partition(|dependency| {
                dependency.disabled_reasons.is_empty() || !disabled_reasons.is_empty()
            });
        for (prefix, dependencies) in
            [("", active_dependencies), ("# also, once they are in use: ", disabled_dependencies)]
        {
            if !dependencies.is_empty() {
                let names: Vec<String> =
                    dependencies.iter().map(|dependency| dependency.name.clone()).collect();
                let _ = writeln!(
                    table,
                    "{prefix}start_after = {}{}",
                    format_list(&names),
                    source_comment("start_after")
                );
            }
        }
        if let Some(group) = anti_affinity {
            let _ =
                writeln!(table, "anti_affinity = {}{}", quote_toml(group), source_comment("anti_affinity"));
        }
        if *priority != 0 {
            let _ = writeln!(table, "priority = {priority}");
        }
        let _ = writeln!(table, "parts = [{}", source_comment("parts"));
        for part in parts {
            let comment = sanitize_comment(&part.comment);
            let _ = match &part.table {
                Some(part) => writeln!(table, "  {part},   # {comment}"),
                None => writeln!(table, "  # {comment}"),
            };
        }
        table.push_str("]\n");
        format!("\n{}", comment_out_if_disabled(&table, disabled_reasons))
    }
}

fn format_host(id: usize, name: &str) -> String {
    format!(
        "\n[[host]]\nid = {id}\nname = {}\nmachine = \"00000000-0000-4000-8000-{:012x}\"   # EXAMPLE\n\
         links = [\"192.0.2.{}:{DEFAULT_AGENT_PORT}\"]   # EXAMPLE\n",
        quote_toml(name),
        id + 1,
        id + 1
    )
}

pub(super) fn format_device(device: &ImportedDevice) -> String {
    let ImportedDevice {
        name,
        resource_id,
        level_id,
        target_host: fences,
        level,
        kind,
        settings,
        disabled_reasons,
        ..
    } = device;
    let resource_id =
        if resource_id == name { String::new() } else { format!("   # {}", sanitize_comment(resource_id)) };
    let level_id =
        if level_id.is_empty() { String::new() } else { format!("   # {}", sanitize_comment(level_id)) };
    let name = quote_toml(name);
    let fences = quote_toml(fences);
    let mut table =
        format!("[[device]]\nname = {name}{resource_id}\nkind = \"{kind}\"\nfences = {fences}{level_id}\n");
    if *level != 1 {
        let _ = writeln!(table, "level = {level}");
    }
    for DeviceSetting { name, value, remark } in settings {
        let remark = if remark.is_empty() { String::new() } else { format!("   # {remark}") };
        let _ = writeln!(table, "{name} = {value}{remark}");
    }
    format!("\n{}", comment_out_if_disabled(&table, disabled_reasons))
}

/// If there are `disabled_reasons`, comments out every line of `table` and puts the reasons above it.
fn comment_out_if_disabled(table: &str, disabled_reasons: &[String]) -> String {
    if disabled_reasons.is_empty() {
        return table.to_owned();
    }
    let reasons = disabled_reasons.iter().map(|reason| format!("# {}.\n", sanitize_comment(reason)));
    let lines = table.lines().map(|line| format!("#{line}\n"));
    reasons.chain(lines).collect()
}
