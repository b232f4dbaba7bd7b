//! The fencing topology of Pacemaker: which devices switch a host, and in which order. Pure.

use super::cib::Cib;
use super::element::CibElement;
use super::messages::{ImportMessages, Severity};
use super::values::{NamePattern, parse_list};

const LEFT_OUT: &str = "fencing level<|s> {} <was|were> left out, because <it names|they name> no host of the new cluster, or no level from 1 to 9. Write `level` into the [[device]] tables of <this level|these levels> by hand";

/// The levels of the hosts.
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
    /// Levels name their hosts, or a pattern of the hosts' names, or an attribute of the hosts. The name comes before the others.
    pub(super) fn read(cib: &Cib<'a>, hosts: &[&'a str], messages: &mut ImportMessages) -> Self {
        let mut topology = Self::default();
        let (named, others): (Vec<CibElement<'_>>, Vec<CibElement<'_>>) =
            cib.fencing_levels.iter().copied().partition(|level| level.attribute("target").is_some());
        for levels in [named, others] {
            let known: Vec<&str> = topology.levels.iter().map(|level| level.host).collect();
            for level in levels {
                level.mark_used();
                let index = level.attribute("index").and_then(|index| index.parse().ok());
                let devices = parse_list(level.attribute("devices").unwrap_or_default());
                let pattern = level.attribute("target-pattern").and_then(NamePattern::new);
                let attribute = level.attribute("target-attribute").zip(level.attribute("target-value"));
                let has = |host: &str| {
                    let mut members = cib.nodes.iter().filter(|node| node.name == host);
                    let has = |(name, value)| members.any(|node| node.attributes.peek(name) == Some(value));
                    attribute.is_some_and(has)
                };
                let is_target = |host: &&&str| match level.attribute("target") {
                    Some(target) => target == **host,
                    None => {
                        !known.contains(*host)
                            && (pattern.as_ref().is_some_and(|pattern| pattern.matches(host)) || has(host))
                    }
                };
                let targets: Vec<&str> = hosts.iter().filter(is_target).copied().collect();
                match index {
                    Some(index @ 1..=9) if !targets.is_empty() => {
                        let level = |host| Level { id: level.id(), host, index, devices: devices.clone() };
                        topology.levels.extend(targets.into_iter().map(level));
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

    /// The first level of a host that uses the device, and its id.
    pub(super) fn level(&self, host: &str, device: &str) -> Option<(u8, &'a str)> {
        let uses =
            |level: &&Level<'_>| level.host == host && level.devices.iter().any(|other| other == device);
        self.levels.iter().filter(uses).map(|level| (level.index, level.id)).min()
    }
}
