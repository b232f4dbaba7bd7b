//! Converts Pacemaker's resources into workloads, and its constraints into their settings.
//!
//! Location constraints become `hosts`, order constraints become `start_after`, and negative colocations
//! become `anti_affinity`. A *unit* is a set of resources that becomes one workload (see
//! `resource_units.rs`).
//!
//! The message constants are templates. [`ImportMessages::add`] explains their syntax.

use std::collections::{BTreeMap, BTreeSet};

use super::cib::{Cib, Primitive};
use super::constraints::LocationConstraint;
use super::messages::{ImportMessages, Severity};
use super::parts::{self, ImportedPart};
use super::resource_units::{MAX_PARTS, ResourceMapping, SourceConstraints, WorkloadUnits};
use super::toml_format::sanitize_name;
use super::values::{SCORE_INFINITY, is_false, is_true, parse_score};

const STOPPED: &str = "workload<|s> {} <is|are> commented out, because Pacemaker has stopped <it|them> (target-role=Stopped), and Palisade would start <it|them>. To start <it|them>, uncomment the lines";
const UNMANAGED: &str = "workload<|s> {} <is|are> commented out, because <it is|they are> unmanaged in Pacemaker (is-managed=false), and Palisade would start <it|them>. To start <it|them>, uncomment the lines";
const MAINTENANCE: &str = "workload<|s> {} <is|are> commented out, because <it is|they are> in maintenance in Pacemaker (maintenance=true), and Palisade would start <it|them>. To start <it|them>, uncomment the lines";
const TOO_MANY_PARTS: &str = "workload<|s> {} <is|are> commented out, because a workload has at most 16 parts. Split the parts among several workloads, or write one systemd unit for several parts";
const NO_HOST: &str = "workload<|s> {} <is|are> commented out, because the location constraints exclude all hosts. List <its hosts|the hosts of each> in `hosts`";
const OPTIONAL_SEPARATION: &str = "constraint<|s> {} <was|were> left out, because <it only says|they only say> that one resource avoids the host of another. If the two must never share a host, give both workloads the same `anti_affinity`";
const SECOND_ANTI_AFFINITY: &str = "constraint<|s> {} <was|were> left out, because a workload can have only one name in `anti_affinity`. Choose different `hosts` for the workloads that must not share a host";
const SEPARATES_OWN_PARTS: &str = "constraint<|s> {} <was|were> left out, because <it keeps|they keep> parts of one workload on different hosts";
const DOES_NOT_WAIT: &str = "workload<|s> {} <does|do> not wait for the resources in brackets, because these were left out. Let systemd start them before palisade.service";
const NO_MEMBER: &str = "constraint<|s> {} <was|were> left out, because <it names a node that is|they name nodes that are> not a host of the new cluster";
const FENCE_HOST: &str =
    "constraint<|s> {} <was|were> left out, because every host with quorum can use all fence devices";

#[derive(Debug, Default)]
pub(super) struct ImportedWorkload {
    pub(super) name: String,
    pub(super) parts: Vec<ImportedPart>,
    pub(super) hosts: Vec<String>,
    /// The indexes of the workloads that must be running before this one can start.
    pub(super) start_after: BTreeSet<usize>,
    pub(super) anti_affinity: Option<String>,
    pub(super) priority: i64,
    pub(super) source_constraints: SourceConstraints,
    /// Why the workload could not be imported faithfully. Unless this is empty, its table is commented out.
    pub(super) disabled_reasons: Vec<String>,
}

pub(super) fn convert_workloads<'a>(
    cib: &'a Cib<'a>,
    hosts: &[&str],
    messages: &mut ImportMessages,
) -> Result<Vec<ImportedWorkload>, String> {
    let mut units = WorkloadUnits::new(cib, messages)?;
    let mut anti_affinity_names = units.anti_affinity_names(cib);
    let mut preferences = units.preferences(cib, hosts);
    let mut orders = units.orders(cib);
    // In an opt-in cluster, a resource runs only on the nodes that a location constraint allows.
    let is_opt_in = is_false(cib.properties.get_and_mark_used("symmetric-cluster"));
    let mut workloads = Vec::new();
    for index in 0..units.units.len() {
        let allowed = preferences.remove(&index).unwrap_or_default().allowed(hosts, is_opt_in);
        let mut workload = units.workload(index, allowed);
        workload.anti_affinity = anti_affinity_names.remove(&index);
        workload.start_after = orders.remove(&index).unwrap_or_default();
        workloads.push(workload);
    }
    Ok(without_empty(workloads))
}

/// Removes the workloads whose parts were merged into another one, and renumbers `start_after`.
fn without_empty(workloads: Vec<ImportedWorkload>) -> Vec<ImportedWorkload> {
    let mut new_indexes = BTreeMap::new();
    for (index, _) in workloads.iter().enumerate().filter(|(_, workload)| !workload.parts.is_empty()) {
        new_indexes.insert(index, new_indexes.len());
    }
    let renumber = |mut workload: ImportedWorkload| {
        workload.start_after =
            workload.start_after.iter().filter_map(|first| new_indexes.get(first)).copied().collect();
        workload
    };
    workloads.into_iter().filter(|workload| !workload.parts.is_empty()).map(renumber).collect()
}

impl<'a> WorkloadUnits<'a, '_> {
    /// Assigns `anti_affinity` names to units. Units with the same name never share a host, so a unit gets an
    /// existing name only if Pacemaker keeps it apart from every unit that already has that name.
    fn anti_affinity_names(&mut self, cib: &Cib<'a>) -> BTreeMap<usize, String> {
        let pair = |one: usize, other: usize| (one.min(other), one.max(other));
        let mut separated_pairs = BTreeSet::new();
        let mut names = BTreeMap::<usize, String>::new();
        let mut separations = Vec::new();
        for colocation in &cib.constraints.colocations {
            let id = colocation.constraint.id();
            let score = colocation.score;
            let (Some(one), Some(other)) =
                (self.unit_index(colocation.resource), self.unit_index(colocation.with_resource))
            else {
                continue;
            };
            if score >= 0 {
                if score >= SCORE_INFINITY || (one == other && score > 0) {
                    self.add_source(one, "parts", colocation.constraint);
                }
            } else if score > -SCORE_INFINITY {
                self.messages.add(Severity::PlacementDiffers, OPTIONAL_SEPARATION, id);
            } else if one == other {
                self.messages.add(Severity::PlacementDiffers, SEPARATES_OWN_PARTS, id);
            } else {
                separated_pairs.insert(pair(one, other));
                separations.push((colocation.constraint, one, other));
            }
        }
        for (constraint, one, other) in separations {
            let can_share_name = |new: usize, name: &String| {
                let mut members = names.iter().filter(|(_, member_name)| *member_name == name);
                members.all(|(member, _)| separated_pairs.contains(&pair(new, *member)))
            };
            let name = match (names.get(&one), names.get(&other)) {
                (None, None) => self.units.get(other).map(|unit| sanitize_name(unit.name)),
                (Some(a), Some(b)) if a == b => Some(a.clone()),
                (Some(name), None) if can_share_name(other, name) => Some(name.clone()),
                (None, Some(name)) if can_share_name(one, name) => Some(name.clone()),
                _ => None,
            };
            match name {
                Some(name) => {
                    names.extend([(one, name.clone()), (other, name)]);
                    self.add_source(one, "anti_affinity", constraint);
                }
                None => self.messages.add(Severity::PlacementDiffers, SECOND_ANTI_AFFINITY, constraint.id()),
            }
        }
        names
    }

    /// Returns, for each unit, the units that must start before it.
    fn orders(&mut self, cib: &Cib<'a>) -> BTreeMap<usize, BTreeSet<usize>> {
        let mut orders: BTreeMap<usize, BTreeSet<usize>> = BTreeMap::new();
        for order in &cib.constraints.orderings {
            order.constraint.mark_used();
            match (self.unit_index(order.first), self.mapping(order.first), self.unit_index(order.then)) {
                (Some(first), _, Some(then)) if first == then => {
                    self.add_source(then, "parts", order.constraint)
                }
                (Some(first), _, Some(then)) => {
                    orders.entry(then).or_default().insert(first);
                    self.add_source(then, "start_after", order.constraint);
                }
                (
                    None,
                    Some(ResourceMapping::Clone | ResourceMapping::Promotable | ResourceMapping::Other),
                    Some(then),
                ) => {
                    let name = self.units.get(then).map(|unit| sanitize_name(unit.name)).unwrap_or_default();
                    self.messages.add_with_detail(
                        Severity::PlacementDiffers,
                        DOES_NOT_WAIT,
                        &name,
                        order.first,
                    );
                    self.report_dropped_constraint(order.constraint);
                }
                _ => self.report_dropped_constraint(order.constraint),
            }
        }
        orders
    }

    /// Sums up the location constraints of each unit.
    fn preferences(&mut self, cib: &'a Cib<'a>, hosts: &[&str]) -> BTreeMap<usize, HostPreferences<'a>> {
        let mut preferences: BTreeMap<usize, HostPreferences<'_>> = BTreeMap::new();
        for location in &cib.constraints.locations {
            location.constraint.mark_used();
            if !location.nodes.is_empty() && !location.nodes.iter().any(|node| hosts.contains(node)) {
                self.messages.add(Severity::UnsupportedSetting, NO_MEMBER, location.constraint.id());
                location.constraint.mark_reported();
                continue;
            }
            let mut affected_units = BTreeSet::new();
            for resource in &location.resources {
                match (self.unit_index(resource), self.mapping(resource)) {
                    (Some(unit), _) => {
                        affected_units.insert(unit);
                    }
                    (None, Some(ResourceMapping::FenceDevice)) => {
                        self.messages.add(Severity::UnneededSetting, FENCE_HOST, location.constraint.id());
                        location.constraint.mark_reported();
                    }
                    _ => self.report_dropped_constraint(location.constraint),
                }
            }
            for unit in affected_units {
                self.add_source(unit, "hosts", location.constraint);
                preferences.entry(unit).or_default().add(location);
            }
        }
        preferences
    }

    fn workload(&mut self, index: usize, hosts: Vec<String>) -> ImportedWorkload {
        let Some(unit) = self.units.get_mut(index) else { return ImportedWorkload::default() };
        let primitives = std::mem::take(&mut unit.primitives);
        let name = sanitize_name(unit.name);
        let priorities =
            primitives.iter().filter_map(|primitive| primitive.meta.get_and_mark_used("priority"));
        let priority = priorities.map(|text| parse_score(Some(text)).clamp(-1000, 1000)).max().unwrap_or(0);
        let mut workload = ImportedWorkload { name, hosts, priority, ..ImportedWorkload::default() };
        for primitive in primitives.iter().copied() {
            let part = parts::convert_primitive(primitive);
            for (severity, text, detail) in &part.remarks {
                self.messages.add_with_detail(*severity, text, primitive.id, detail);
            }
            for (reason, detail) in &part.blocking_faults {
                self.disable_unit(index, reason, &format_detail(primitive.id, detail));
            }
            for reason in inactive_reasons(primitive) {
                self.disable_unit(index, reason, primitive.id);
            }
            workload.parts.push(part);
        }
        if workload.parts.len() > MAX_PARTS {
            self.disable_unit(index, TOO_MANY_PARTS, "");
        }
        if workload.hosts.is_empty() && !workload.parts.is_empty() {
            self.disable_unit(index, NO_HOST, "");
        }
        if let Some(unit) = self.units.get_mut(index) {
            workload.disabled_reasons = std::mem::take(&mut unit.disabled_reasons);
            workload.source_constraints = std::mem::take(&mut unit.source_constraints);
        }
        workload
    }
}

fn format_detail(id: &str, detail: &str) -> String {
    if detail.is_empty() { id.to_owned() } else { format!("{id}: {detail}") }
}

/// The combined location constraints of one unit.
#[derive(Debug, Default)]
struct HostPreferences<'a> {
    scores: BTreeMap<&'a str, i64>,
    /// If this is not empty, the unit may run only on these hosts.
    exclusive_hosts: BTreeSet<&'a str>,
}

impl<'a> HostPreferences<'a> {
    fn add(&mut self, location: &LocationConstraint<'a>) {
        for node in &location.nodes {
            let score = self.scores.entry(node).or_default();
            // As in Pacemaker, `-INFINITY` overrides any other score.
            *score = if *score <= -SCORE_INFINITY || location.score <= -SCORE_INFINITY {
                -SCORE_INFINITY
            } else {
                (*score + location.score).clamp(1 - SCORE_INFINITY, SCORE_INFINITY)
            };
            if location.is_exclusive {
                self.exclusive_hosts.insert(node);
            }
        }
    }

    /// Returns the hosts on which the unit may run, highest score first. Like Pacemaker, this excludes hosts
    /// with a negative total.
    fn allowed(&self, hosts: &[&str], is_opt_in: bool) -> Vec<String> {
        let default_score = if is_opt_in { None } else { Some(0) };
        let score = |host: &str| self.scores.get(host).copied().or(default_score);
        let can_run = |host: &&&str| self.exclusive_hosts.is_empty() || self.exclusive_hosts.contains(**host);
        let scores = hosts.iter().filter(can_run).filter_map(|host| Some((score(host)?, *host)));
        let mut allowed: Vec<(i64, &str)> = scores.filter(|(score, _)| *score >= 0).collect();
        allowed.sort_by_key(|(score, _)| std::cmp::Reverse(*score));
        allowed.into_iter().map(|(_, host)| sanitize_name(host)).collect()
    }
}

/// Returns a message template for each reason why Pacemaker would not start `primitive` now.
fn inactive_reasons(primitive: &Primitive<'_>) -> Vec<&'static str> {
    let is_stopped = |role: Option<&str>| role.is_some_and(|role| role.eq_ignore_ascii_case("stopped"));
    let mut reasons = Vec::new();
    if primitive.meta.mark_used_if("target-role", is_stopped) {
        reasons.push(STOPPED);
    }
    if primitive.meta.mark_used_if("is-managed", is_false) {
        reasons.push(UNMANAGED);
    }
    if primitive.meta.mark_used_if("maintenance", is_true) {
        reasons.push(MAINTENANCE);
    }
    reasons
}
