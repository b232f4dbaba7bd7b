//! Groups Pacemaker's resources into *units*, each of which becomes one workload. A unit is a primitive, a
//! group, or several of these that must run on the same host.
//!
//! If a unit would behave differently under Palisade, it is *disabled*: its table is written as a comment.
//! This is safer than starting it without some of its parts, or away from a resource that it depends on.
//!
//! The message constants are templates. [`ImportMessages::add`] explains their syntax.

use std::collections::{BTreeMap, BTreeSet};

use super::cib::{Cib, Primitive, Resource, ResourceKind};
use super::constraints::ColocationConstraint;
use super::element::CibElement;
use super::messages::{ImportMessages, Severity, format_single};
use super::toml_format::sanitize_name;
use super::values::SCORE_INFINITY;

/// The maximum number of units, which is four times the number of workloads that a cluster can have.
const UNITS_MAX: usize = 1024;
/// The maximum number of parts in one workload.
pub(super) const MAX_PARTS: usize = 16;

const CLONE: &str = "clone<|s> {} <was|were> left out. A clone runs on several hosts at once, but a Palisade workload runs on only one. Let systemd start <its service|their services> on every host";
const PROMOTABLE: &str = "promotable clone<|s> {} <was|were> left out, because only DRBD with one primary is imported. For PostgreSQL, run `palisade replica setup`. For other data, add a `copy` part";
const BUNDLE: &str = "bundle<|s> {} <was|were> left out. Create <its container|their containers> with `podman create` on every host, and write a workload with `podman`";
const REMOTE: &str = "resource<|s> {} <was|were> left out, because <it connects|they connect> to remote nodes. Palisade has no such nodes, so every host runs the Palisade agent";
const EMPTY: &str = "resource<|s> {} <was|were> left out, because <it has|they have> no parts";
const FENCE_GROUP: &str = "{} <was|were> left out, because every host with quorum can use all fence devices without a group or a clone";

const WITH_CLONE: &str = "workload<|s> {} <is|are> commented out, because <it|each> must run on the same host as a clone, which was left out. If the service of the clone runs on all hosts, uncomment the lines, and let a [[probe]] of the service with on_failure = \"drain\" move the workload. If it does not, add the service to `parts`";
const WITH_PROMOTED: &str = "workload<|s> {} <is|are> commented out, because <it|each> must run on the same host as a promotable clone, in a way that cannot be imported. Add a `drbd`, `postgres` or `copy` part before its other parts";
const WITH_OTHER: &str = "workload<|s> {} <is|are> commented out, because <it|each> must run on the same host as a resource that was left out. Add that resource to `parts`";
const APART_FROM_OTHER: &str = "workload<|s> {} <is|are> commented out, because <it|each> must not share a host with a resource that was left out. List only hosts without that resource in `hosts`, then uncomment the lines";
const TICKET: &str = "workload<|s> {} <is|are> commented out, because <it|each> may only run while the site holds a ticket, and Palisade has no tickets. Create a separate cluster for each site, and add the workload to one of them";
const NO_ORDER: &str = "workload<|s> {} <is|are> commented out, because <it|each> must share a host with others, and the constraints do not say in which order they start. List them in the `parts` of one workload, in start order";
const MERGED: &str = "workload<|s> {} <has|have> several resources as parts, because these must run on the same host and start one after the other";
const OPTIONAL_COLOCATION: &str = "constraint<|s> {} <was|were> left out, because <it only prefers|they only prefer> that two resources share a host. If they must share it, list them in the `parts` of one workload";
const OPTIONAL_ADDRESS_COLOCATION: &str = "workload<|s> {} <is|are> commented out, because <it is an address that prefers|they are addresses that prefer> the host of a service, and clients would not reach the service on another host. List the address and the service in the `parts` of one workload";
const NO_SCORE: &str =
    "constraint<|s> {} <was|were> left out, because the score 0 has no effect in Pacemaker either";
pub(super) const WITH_LEFT_OUT: &str =
    "constraint<|s> {} <was|were> left out together with a resource that <it names|they name>";

/// For each setting of a workload, the ids of the constraints that it was derived from.
pub(super) type SourceConstraints = BTreeMap<&'static str, BTreeSet<String>>;

/// Resources that always share a host.
#[derive(Debug)]
pub(super) struct Unit<'a> {
    pub(super) name: &'a str,
    is_group: bool,
    pub(super) primitives: Vec<&'a Primitive<'a>>,
    pub(super) source_constraints: SourceConstraints,
    /// Why the unit is disabled. Empty if it is enabled.
    pub(super) disabled_reasons: Vec<String>,
}

/// The result of importing a resource. `Unit` holds the index of the unit that contains it. The other
/// variants are kinds of resource that do not become a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResourceMapping {
    Unit(usize),
    Clone,
    Promotable,
    Other,
    FenceDevice,
}

#[derive(Debug)]
pub(super) struct WorkloadUnits<'a, 'm> {
    pub(super) units: Vec<Unit<'a>>,
    mappings: BTreeMap<&'a str, ResourceMapping>,
    pub(super) messages: &'m mut ImportMessages,
}

impl<'a, 'm> WorkloadUnits<'a, 'm> {
    pub(super) fn new(cib: &'a Cib<'a>, messages: &'m mut ImportMessages) -> Result<Self, String> {
        let mut units = Self { units: Vec::new(), mappings: BTreeMap::new(), messages };
        for resource in &cib.resources {
            units.add(resource);
        }
        if units.units.len() > UNITS_MAX {
            return Err(format!(
                "the CIB has more than {UNITS_MAX} resources. A Palisade cluster runs at most 256 workloads"
            ));
        }
        units.merge_colocated(cib);
        // SAFE-1 (no workload may run twice): in Pacemaker, a ticket lets only one site run a resource.
        // Palisade has no tickets, so both sites could run these resources at the same time.
        for (constraint, resources) in &cib.constraints.tickets {
            for resource in resources {
                match units.unit_index(resource) {
                    Some(unit) => units.disable_unit(unit, TICKET, constraint.id()),
                    None => units.report_dropped_constraint(*constraint),
                }
            }
            constraint.mark_reported();
        }
        Ok(units)
    }

    fn add(&mut self, resource: &'a Resource<'a>) {
        let Resource { id, element, kind, primitives } = resource;
        let (fence_devices, others): (Vec<&Primitive<'_>>, Vec<&Primitive<'_>>) =
            primitives.iter().partition(|primitive| primitive.is_fence_device());
        self.mappings
            .extend(fence_devices.iter().map(|primitive| (primitive.id, ResourceMapping::FenceDevice)));
        if others.is_empty() && !fence_devices.is_empty() {
            self.mappings.insert(id, ResourceMapping::FenceDevice);
            if *kind != ResourceKind::Primitive {
                self.messages.add(Severity::UnneededSetting, FENCE_GROUP, id);
                element.mark_reported();
            }
            return;
        }
        let is_remote = |primitive: &&Primitive<'_>| primitive.agent_name() == "ocf:pacemaker:remote";
        let next_unit = ResourceMapping::Unit(self.units.len());
        let (mapping, skip_reason) = match kind {
            ResourceKind::Primitive if others.iter().any(is_remote) => (ResourceMapping::Other, Some(REMOTE)),
            ResourceKind::Group if others.is_empty() => (ResourceMapping::Other, Some(EMPTY)),
            ResourceKind::Primitive | ResourceKind::Group => (next_unit, None),
            ResourceKind::Promotable if resource.is_drbd() => (next_unit, None),
            ResourceKind::Clone => (ResourceMapping::Clone, Some(CLONE)),
            ResourceKind::Promotable => (ResourceMapping::Promotable, Some(PROMOTABLE)),
            ResourceKind::Bundle => (ResourceMapping::Other, Some(BUNDLE)),
        };
        self.mappings.insert(id, mapping);
        self.mappings.extend(others.iter().map(|primitive| (primitive.id, mapping)));
        let groups = element.descendants().filter(|inner| inner.tag() == "group");
        self.mappings.extend(groups.map(|group| (group.id(), mapping)));

        let Some(reason) = skip_reason else {
            element.mark_used();
            self.units.push(Unit {
                name: id,
                is_group: *kind == ResourceKind::Group,
                primitives: others,
                source_constraints: SourceConstraints::new(),
                disabled_reasons: Vec::new(),
            });
            return;
        };
        self.messages.add(Severity::ServiceNotImported, reason, id);
        for inner in
            element.descendants().map(CibElement::id).filter(|inner| self.mappings.contains_key(inner))
        {
            if inner != *id {
                self.messages.add_with_detail(Severity::ServiceNotImported, reason, id, inner);
            }
        }
        element.mark_reported();
        for primitive in primitives {
            primitive.is_reported_as_omitted.set(true);
        }
    }

    pub(super) fn mapping(&self, id: &str) -> Option<ResourceMapping> {
        self.mappings.get(id).copied()
    }

    /// Returns the index of the unit that contains the resource `id`.
    pub(super) fn unit_index(&self, id: &str) -> Option<usize> {
        match self.mapping(id)? {
            ResourceMapping::Unit(unit) => Some(unit),
            ResourceMapping::Clone
            | ResourceMapping::Promotable
            | ResourceMapping::Other
            | ResourceMapping::FenceDevice => None,
        }
    }

    fn is_drbd(&self, unit: usize) -> bool {
        self.units.get(unit).is_some_and(|unit| unit.primitives.iter().any(|primitive| primitive.is_drbd()))
    }

    /// Disables a unit, and records `reason` both as a message and as a comment in the new file. `detail`
    /// identifies the part or constraint that is the cause.
    pub(super) fn disable_unit(&mut self, unit: usize, reason: &'static str, detail: &str) {
        let Some(unit) = self.units.get_mut(unit) else { return };
        let name = sanitize_name(unit.name);
        let detail = if detail == unit.name { "" } else { detail };
        self.messages.add_with_detail(Severity::ServiceNotImported, reason, &name, detail);
        let comment = format_single(reason, &name, detail);
        if !unit.disabled_reasons.contains(&comment) {
            unit.disabled_reasons.push(comment);
        }
    }

    /// Records that `setting` of the unit was derived from `constraint`.
    pub(super) fn add_source(&mut self, unit: usize, setting: &'static str, constraint: CibElement<'a>) {
        if let Some(unit) = self.units.get_mut(unit) {
            unit.source_constraints.entry(setting).or_default().insert(constraint.id().to_owned());
        }
    }

    /// Reports a constraint that is dropped because one of its resources was not imported.
    pub(super) fn report_dropped_constraint(&mut self, constraint: CibElement<'a>) {
        self.messages.add(Severity::UnsupportedSetting, WITH_LEFT_OUT, constraint.id());
        constraint.mark_reported();
    }

    /// Merges the units that must share a host. If their start order is ambiguous, they are disabled instead.
    fn merge_colocated(&mut self, cib: &Cib<'a>) {
        // Maps each unit to its colocation group, which is identified by the group's lowest unit index.
        let mut group_of: Vec<usize> = (0..self.units.len()).collect();
        for colocation in &cib.constraints.colocations {
            let Some((one, other)) = self.colocated_units(colocation) else { continue };
            let [first_group, second_group] =
                [one, other].map(|unit| group_of.get(unit).copied().unwrap_or(unit));
            for group in &mut group_of {
                if *group == first_group.max(second_group) {
                    *group = first_group.min(second_group);
                }
            }
        }

        let orderings = cib.constraints.orderings.iter();
        let orders: BTreeSet<(usize, usize)> = orderings
            .filter_map(|order| Some((self.unit_index(order.first)?, self.unit_index(order.then)?)))
            .collect();
        for group in 0..group_of.len() {
            let members: Vec<usize> =
                (0..group_of.len()).filter(|unit| group_of.get(*unit) == Some(&group)).collect();
            if members.len() < 2 {
                continue;
            }
            if let Some(ordered) = start_order(&members, &orders, |unit| self.is_drbd(unit)) {
                self.merge(&ordered);
                continue;
            }
            for unit in &members {
                let others = members.iter().filter(|other| *other != unit);
                let others: Vec<&str> =
                    others.filter_map(|other| Some(self.units.get(*other)?.name)).collect();
                self.disable_unit(*unit, NO_ORDER, &format!("with {}", others.join(", ")));
            }
        }
    }

    /// Returns the two units that `colocation` forces onto one host. Otherwise reports the constraint if
    /// necessary, and disables the dependent unit if it cannot run safely without the constraint.
    fn colocated_units(&mut self, colocation: &ColocationConstraint<'a>) -> Option<(usize, usize)> {
        let ColocationConstraint { constraint, resource, with_resource: with, score, with_role: role } =
            *colocation;
        constraint.mark_used();
        let (Some(one), Some(mapping)) = (self.unit_index(resource), self.mapping(with)) else {
            self.report_dropped_constraint(constraint);
            return None;
        };
        let is_ordinary_role = role.is_none_or(|role| ["Started", "Slave", "Unpromoted"].contains(&role));
        match mapping {
            ResourceMapping::Unit(other) if self.is_drbd(other) => {
                if score >= SCORE_INFINITY && matches!(role, Some("Promoted" | "Master")) {
                    return Some((one, other));
                }
                self.disable_unit(one, WITH_PROMOTED, constraint.id());
                None
            }
            // `anti_affinity_names` in `workloads.rs` handles negative scores.
            ResourceMapping::Unit(_) if score < 0 => None,
            ResourceMapping::Unit(_) if score == 0 => {
                self.messages.add(Severity::UnneededSetting, NO_SCORE, constraint.id());
                None
            }
            ResourceMapping::Unit(_) if !is_ordinary_role => {
                self.disable_unit(one, WITH_PROMOTED, constraint.id());
                None
            }
            ResourceMapping::Unit(other) if score >= SCORE_INFINITY => Some((one, other)),
            ResourceMapping::Unit(other) if one == other => None,
            ResourceMapping::Unit(_) => {
                let parts = self.units.get(one).map(|unit| &unit.primitives);
                if parts.is_some_and(|parts| parts.iter().all(|part| part.agent.starts_with("IP"))) {
                    self.disable_unit(one, OPTIONAL_ADDRESS_COLOCATION, constraint.id());
                } else {
                    self.messages.add(Severity::PlacementDiffers, OPTIONAL_COLOCATION, constraint.id());
                }
                None
            }
            ResourceMapping::FenceDevice => {
                self.report_dropped_constraint(constraint);
                None
            }
            ResourceMapping::Clone | ResourceMapping::Promotable | ResourceMapping::Other => {
                let reason = match mapping {
                    _ if score <= -SCORE_INFINITY => APART_FROM_OTHER,
                    _ if score <= 0 => {
                        self.report_dropped_constraint(constraint);
                        return None;
                    }
                    ResourceMapping::Clone => WITH_CLONE,
                    ResourceMapping::Promotable => WITH_PROMOTED,
                    ResourceMapping::Other | ResourceMapping::Unit(_) | ResourceMapping::FenceDevice => {
                        WITH_OTHER
                    }
                };
                self.disable_unit(one, reason, constraint.id());
                None
            }
        }
    }

    /// Moves the primitives of all units in `ordered` into the last one. The first Pacemaker group among them
    /// gives the merged unit its name.
    fn merge(&mut self, ordered: &[usize]) {
        let Some(last) = ordered.last().copied() else { return };
        let mut primitives = Vec::new();
        let mut group_name = None;
        let mut disabled_reasons = Vec::new();
        let mut names = Vec::new();
        for unit in ordered {
            let Some(unit) = self.units.get_mut(*unit) else { continue };
            names.push(unit.name);
            primitives.append(&mut unit.primitives);
            disabled_reasons.append(&mut unit.disabled_reasons);
            if unit.is_group && group_name.is_none() {
                group_name = Some(unit.name);
            }
        }
        for mapping in self.mappings.values_mut() {
            if matches!(mapping, ResourceMapping::Unit(unit) if ordered.contains(unit)) {
                *mapping = ResourceMapping::Unit(last);
            }
        }
        if let Some(unit) = self.units.get_mut(last) {
            unit.primitives = primitives;
            unit.disabled_reasons = disabled_reasons;
            unit.name = group_name.unwrap_or(unit.name);
            for name in names {
                self.messages.add_with_detail(
                    Severity::PlacementDiffers,
                    MERGED,
                    &sanitize_name(unit.name),
                    name,
                );
            }
        }
    }
}

/// Sorts `members` topologically by `orders`, or returns `None` if the order is not unique.
///
/// If one member is a DRBD resource, the order need not be unique: DRBD comes first, and the rest in any
/// order that satisfies `orders`. The members all need the DRBD volume, so they cannot be split into separate
/// workloads.
fn start_order(
    members: &[usize],
    orders: &BTreeSet<(usize, usize)>,
    is_drbd: impl Fn(usize) -> bool,
) -> Option<Vec<usize>> {
    let mut remaining = members.to_vec();
    let mut ordered = Vec::new();
    if remaining.len() > MAX_PARTS {
        return None;
    }
    remaining.sort_by_key(|unit| !is_drbd(*unit));
    let has_drbd = remaining.iter().any(|unit| is_drbd(*unit));
    while !remaining.is_empty() {
        let has_predecessor = |unit: usize| remaining.iter().any(|first| orders.contains(&(*first, unit)));
        let mut ready = remaining.iter().copied().filter(|unit| !has_predecessor(*unit));
        let next = ready.next()?;
        if ready.next().is_some() && !has_drbd {
            return None;
        }
        drop(ready);
        remaining.retain(|unit| *unit != next);
        ordered.push(next);
    }
    Some(ordered)
}
