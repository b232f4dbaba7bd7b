//! The text of `cluster.toml` that a CIB comes to. Pure.

use std::fmt::Write as _;

use palisade_config::quote_toml;

use super::devices::{ImportedDevice, SecretsByPath};
use super::toml_format::{format_list, sanitize_comment, sanitize_name};
use super::workloads::ImportedWorkload;
use crate::generated_config::timing_table;
use crate::this_host::DEFAULT_AGENT_PORT;

/// The longest name of a cluster.
const CLUSTER_NAME_MAX: usize = 32;

/// What the new file consists of.
pub(super) struct ImportedConfig<'a> {
    pub(super) name: &'a str,
    pub(super) hosts: Vec<&'a str>,
    pub(super) uses_watchdog: bool,
    pub(super) devices: Vec<ImportedDevice>,
    pub(super) secrets: SecretsByPath,
    pub(super) workloads: Vec<ImportedWorkload>,
}

/// The table to which lines of the new file belong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TableKind {
    General,
    Device(usize),
    Workload(usize),
}

impl ImportedConfig<'_> {
    /// The tables in their order.
    pub(super) fn tables(&self) -> Vec<(TableKind, String)> {
        let mut tables = vec![(TableKind::General, self.general())];
        for (id, host) in self.hosts.iter().enumerate() {
            tables.push((TableKind::General, written_host(id, &sanitize_name(host))));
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

    fn general(&self) -> String {
        let name = self.name.to_ascii_lowercase();
        let name = name.chars().map(|letter| if letter.is_ascii_alphanumeric() { letter } else { '-' });
        let name: String = name.take(CLUSTER_NAME_MAX).collect();
        let mut text = format!(
            "# Made from a configuration of Pacemaker by `palisade import pacemaker`. All settings: man 5 palisade.toml\n\
             # Replace each value that is marked EXAMPLE. `palisade describe` prints the right values on each host.\n\n\
             [cluster]\nname = {}\nkeys = [ {{ id = 1, file = \"/etc/palisade/cluster.key\" }} ]   # `palisade keygen` makes this file\n\n\
             # Fences are only recorded, and no host is switched off, until you run `palisade enforce`.\n\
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
            source_constraints: sources,
            disabled_reasons: held,
            ..
        } = workload;
        // Tells which constraints a setting comes from.
        let source = |setting: &str| {
            let ids: Vec<&str> = sources.get(setting).into_iter().flatten().map(String::as_str).collect();
            if ids.is_empty() { String::new() } else { format!("   # {}", sanitize_comment(&ids.join(", "))) }
        };
        let (id, name, hosts) = (index + 1, quote_toml(name), format_list(hosts));
        let mut table =
            format!("[[workload]]\nid = {id}\nname = {name}\nhosts = {hosts}{}\n", source("hosts"));
        let first = workload.start_after.iter().filter_map(|first| self.workloads.get(*first));
        // A workload in use cannot wait for one that is only a comment.
        let (first, later): (Vec<&ImportedWorkload>, Vec<&ImportedWorkload>) =
            first.partition(|first| first.disabled_reasons.is_empty() || !held.is_empty());
        for (start, first) in [("", first), ("# also, once they are in use: ", later)] {
            if !first.is_empty() {
                let first: Vec<String> = first.iter().map(|first| first.name.clone()).collect();
                let _ =
                    writeln!(table, "{start}start_after = {}{}", format_list(&first), source("start_after"));
            }
        }
        if let Some(group) = anti_affinity {
            let _ = writeln!(table, "anti_affinity = {}{}", quote_toml(group), source("anti_affinity"));
        }
        if *priority != 0 {
            let _ = writeln!(table, "priority = {priority}");
        }
        let _ = writeln!(table, "parts = [{}", source("parts"));
        for part in parts {
            let comment = sanitize_comment(&part.comment);
            let _ = match &part.table {
                Some(part) => writeln!(table, "  {part},   # {comment}"),
                None => writeln!(table, "  # {comment}"),
            };
        }
        table.push_str("]\n");
        format!("\n{}", commented(&table, held))
    }
}

fn written_host(id: usize, name: &str) -> String {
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
        source_ids: [source, constraint],
        target_host: fences,
        level,
        kind,
        settings,
        disabled_reasons: held,
        ..
    } = device;
    let source = if source == name { String::new() } else { format!("   # {}", sanitize_comment(source)) };
    let constraint =
        if constraint.is_empty() { String::new() } else { format!("   # {}", sanitize_comment(constraint)) };
    let (name, fences) = (quote_toml(name), quote_toml(fences));
    let mut table =
        format!("[[device]]\nname = {name}{source}\nkind = \"{kind}\"\nfences = {fences}{constraint}\n");
    if *level != 1 {
        let _ = writeln!(table, "level = {level}");
    }
    for (name, value, remark) in settings {
        let remark = if remark.is_empty() { String::new() } else { format!("   # {remark}") };
        let _ = writeln!(table, "{name} = {value}{remark}");
    }
    format!("\n{}", commented(&table, held))
}

/// A table that is held back has a # before each line, so that the file reads as if it were not there, and the reasons above it.
fn commented(table: &str, held: &[String]) -> String {
    if held.is_empty() {
        return table.to_owned();
    }
    let reasons = held.iter().map(|why| format!("# {}.\n", sanitize_comment(why)));
    let lines = table.lines().map(|line| format!("#{line}\n"));
    reasons.chain(lines).collect()
}
