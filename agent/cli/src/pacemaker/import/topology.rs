//! Parses Pacemaker's fencing topology, which says which devices fence each host and in which order they are
//! tried.

use super::cib::Cib;
use super::element::CibElement;
use super::messages::{ImportMessages, Severity};
use super::values::{NamePattern, parse_list};

const LEFT_OUT: &str = "fencing level<|s> {} <was|were> left out, because <it names|they name> no host of the new cluster, or no level from 1 to 9. Set `level` in the [[device]] tables of <this level|these levels> by hand";

/// Returns the hosts among `candidates` that a `<fencing-level>` applies to.
fn target_hosts<'a>(level: CibElement<'_>, cib: &Cib<'_>, candidates: &[&'a str]) -> Vec<&'a str> {
    let pattern = level.attribute("target-pattern").and_then(NamePattern::new);
    let attribute = level.attribute("target-attribute").zip(level.attribute("target-value"));
    let has_attribute = |host: &str| {
        let Some((name, value)) = attribute else { return false };
        cib.nodes.iter().any(|node| node.name == host && node.attributes.peek(name) == Some(value))
    };
    let is_target = |host: &&str| match level.attribute("target") {
        Some(target) => target == *host,
        None => pattern.as_ref().is_some_and(|pattern| pattern.matches(host)) || has_attribute(host),
    };
    candidates.iter().copied().filter(is_target).collect()
}

/// The fencing levels of all hosts.
#[derive(Debug, Default)]
pub(super) struct FencingTopology<'a> {
    levels: Vec<Level<'a>>,
}

#[derive(Debug)]
struct Level<'a> {
    id: &'a str,
    host: &'a str,
    index: u8,
    devices: Vec<String>,
}

impl<'a> FencingTopology<'a> {
    /// Reads the fencing levels of `hosts`. A level selects its hosts by name, by a name pattern, or by a
    /// node attribute. If any level selects a host by name, the other two kinds do not apply to that host.
    pub(super) fn read(cib: &Cib<'a>, hosts: &[&'a str], messages: &mut ImportMessages) -> Self {
        let mut topology = Self::default();
        let (by_name, others): (Vec<CibElement<'_>>, Vec<CibElement<'_>>) =
            cib.fencing_levels.iter().copied().partition(|level| level.attribute("target").is_some());
        for levels in [by_name, others] {
            let candidates: Vec<&str> =
                hosts.iter().copied().filter(|host| !topology.has_levels(host)).collect();
            for level in levels {
                level.mark_used();
                let index = level.attribute("index").and_then(|index| index.parse().ok());
                let devices = parse_list(level.attribute("devices").unwrap_or_default());
                let targets = target_hosts(level, cib, &candidates);
                match index {
                    Some(index @ 1..=9) if !targets.is_empty() => {
                        let for_host = |host| Level { id: level.id(), host, index, devices: devices.clone() };
                        topology.levels.extend(targets.into_iter().map(for_host));
                    }
                    _ => messages.add(Severity::FencingMissing, LEFT_OUT, level.id()),
                }
            }
        }
        topology
    }

    pub(super) fn has_levels(&self, host: &str) -> bool {
        self.levels.iter().any(|level| level.host == host)
    }

    /// Returns the index and id of the lowest level of `host` that uses `device`.
    pub(super) fn level(&self, host: &str, device: &str) -> Option<(u8, &'a str)> {
        let uses_device =
            |level: &&Level<'_>| level.host == host && level.devices.iter().any(|other| other == device);
        self.levels.iter().filter(uses_device).map(|level| (level.index, level.id)).min()
    }
}
