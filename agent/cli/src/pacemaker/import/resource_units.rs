//! Which resources of Pacemaker become one workload, because they share a host. Pure.
//!
//! A workload that would not run here as it does there is held back: it is written as a comment. It never starts incomplete, and never on
//! another host than the things that it needs.

use std::collections::{BTreeMap, BTreeSet};

use super::cib::{Cib, Primitive, Resource, ResourceKind};
use super::constraints::ColocationConstraint;
use super::element::CibElement;
use super::messages::{ImportMessages, Severity, format_single};
use super::toml_format::sanitize_name;
use super::values::SCORE_INFINITY;

/// The most workloads that are looked at: four times those of a cluster.
const UNITS_MAX: usize = 1024;
/// The most parts of one workload.
pub(super) const MAX_PARTS: usize = 16;

const CLONE: &str = "clone<|s> {} <was|were> left out. A clone runs on several hosts at once, and a workload of Palisade on one. Let systemd start <its service|their services> on every host";
const PROMOTABLE: &str = "promotable clone<|s> {} <was|were> left out, because only DRBD with one primary is imported. For PostgreSQL, run `palisade replica setup`. For other data, write a part `copy`";
const BUNDLE: &str = "bundle<|s> {} <was|were> left out. Create <its container|their containers> with `podman create` on every host, and write a workload with `podman`";
const REMOTE: &str = "resource<|s> {} <was|were> left out, because <it connects|they connect> to remote nodes. Palisade has no such nodes, so every host runs the Palisade agent";
const EMPTY: &str = "resource<|s> {} <was|were> left out, because <it has|they have> no parts";
const FENCE_GROUP: &str = "{} <was|were> left out, because every host with a quorum can use all fence devices without a group or a clone";

const WITH_CLONE: &str = "workload<|s> {} <is|are> commented out, because <it|each> must run on the same host as a clone, which was left out. If the service of the clone runs on all hosts, remove the # before the lines, and let a [[probe]] of the service with on_failure = \"drain\" move the workload. If it does not, write the service into `parts` too";
const WITH_PROMOTED: &str = "workload<|s> {} <is|are> commented out, because <it|each> must run on the same host as a promotable clone, in a way that cannot be imported. Write a part `drbd`, `postgres` or `copy` before its other parts";
const WITH_OTHER: &str = "workload<|s> {} <is|are> commented out, because <it|each> must run on the same host as a resource that was left out. Write that resource into `parts` too";
const APART_FROM_OTHER: &str = "workload<|s> {} <is|are> commented out, because <it|each> must not share a host with a resource that was left out. Write only hosts without that resource into `hosts`, then remove the # before the lines";
const TICKET: &str = "workload<|s> {} <is|are> commented out, because <it|each> may only run while the site holds a ticket, and Palisade does not have tickets. Make a separate cluster for each site, and write the workload into one of them";
const NO_ORDER: &str = "workload<|s> {} <is|are> commented out, because <it|each> must share a host with others, and the constraints do not say in which order they start. Write them into `parts` of one workload, in the order of their start";
const JOINED: &str = "workload<|s> {} <has|have> several resources as parts, because these must run on the same host and start one after the other";
const PREFERS: &str = "constraint<|s> {} <was|were> left out, because <it only prefers|they only prefer> that two resources share a host. If they must share it, write them into `parts` of one workload";
const ADDRESS_PREFERS: &str = "workload<|s> {} <is|are> commented out, because <it is an address that prefers|they are addresses that prefer> the host of a service, and clients would not reach the service on another host. Write the address and the service into `parts` of one workload";
const NO_SCORE: &str =
    "constraint<|s> {} <was|were> left out, because the score 0 has no effect in Pacemaker either";
pub(super) const WITH_LEFT_OUT: &str =
    "constraint<|s> {} <was|were> left out together with a resource that <it names|they name>";

/// The ids of constraints, by the name of the setting in the new file.
pub(super) type SourceConstraints = BTreeMap<&'static str, BTreeSet<String>>;

/// Resources that always share a host.
#[derive(Debug)]
pub(super) struct Unit<'a> {
    pub(super) name: &'a str,
    is_group: bool,
    pub(super) primitives: Vec<&'a Primitive<'a>>,
    /// The constraints that its settings come from.
    pub(super) source_constraints: SourceConstraints,
    /// Why it is written as a comment.
    pub(super) disabled_reasons: Vec<String>,
}

/// Where a resource that constraints name has gone.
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
    places: BTreeMap<&'a str, ResourceMapping>,
    pub(super) messages: &'m mut ImportMessages,
}

impl<'a, 'm> WorkloadUnits<'a, 'm> {
    pub(super) fn new(cib: &'a Cib<'a>, messages: &'m mut ImportMessages) -> Result<Self, String> {
        let mut units = Self { units: Vec::new(), places: BTreeMap::new(), messages };
        cib.resources.iter().for_each(|resource| units.add(resource));
        if units.units.len() > UNITS_MAX {
            return Err(format!(
                "the CIB has more than {UNITS_MAX} resources. A Palisade cluster runs at most 256 workloads"
            ));
        }
        units.join(cib);
        // Without the ticket, the other site may run them at the same time (SAFE-1).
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
        let Resource { id, element, kind: shape, primitives } = resource;
        let (fencing, others): (Vec<&Primitive<'_>>, Vec<&Primitive<'_>>) =
            primitives.iter().partition(|primitive| primitive.is_fence_device());
        self.places.extend(fencing.iter().map(|primitive| (primitive.id, ResourceMapping::FenceDevice)));
        if others.is_empty() && !fencing.is_empty() {
            self.places.insert(id, ResourceMapping::FenceDevice);
            if *shape != ResourceKind::Primitive {
                self.messages.add(Severity::UnneededSetting, FENCE_GROUP, id);
                element.mark_reported();
            }
            return;
        }
        let is_remote = |primitive: &&Primitive<'_>| primitive.agent_name() == "ocf:pacemaker:remote";
        let (place, why) = match shape {
            ResourceKind::Primitive if others.iter().any(is_remote) => (ResourceMapping::Other, REMOTE),
            ResourceKind::Group if others.is_empty() => (ResourceMapping::Other, EMPTY),
            ResourceKind::Primitive | ResourceKind::Group => (ResourceMapping::Unit(self.units.len()), ""),
            ResourceKind::Promotable if resource.is_drbd() => (ResourceMapping::Unit(self.units.len()), ""),
            ResourceKind::Clone => (ResourceMapping::Clone, CLONE),
            ResourceKind::Promotable => (ResourceMapping::Promotable, PROMOTABLE),
            ResourceKind::Bundle => (ResourceMapping::Other, BUNDLE),
        };
        self.places.insert(id, place);
        self.places.extend(others.iter().map(|primitive| (primitive.id, place)));
        let groups = element.descendants().filter(|inner| inner.tag() == "group");
        self.places.extend(groups.map(|group| (group.id(), place)));
        if why.is_empty() {
            let (is_group, held) = (*shape == ResourceKind::Group, Vec::new());
            element.mark_used();
            self.units.push(Unit {
                name: id,
                is_group,
                primitives: others,
                source_constraints: SourceConstraints::new(),
                disabled_reasons: held,
            });
            return;
        }
        self.messages.add(Severity::ServiceNotImported, why, id);
        for inner in element.descendants().map(CibElement::id).filter(|inner| self.places.contains_key(inner))
        {
            if inner != *id {
                self.messages.add_with_detail(Severity::ServiceNotImported, why, id, inner);
            }
        }
        element.mark_reported();
        primitives.iter().for_each(|primitive| primitive.is_reported_as_omitted.set(true));
    }

    pub(super) fn mapping(&self, id: &str) -> Option<ResourceMapping> {
        self.places.get(id).copied()
    }

    /// The unit of a resource, if it has one.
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

    /// Holds a unit back, for a reason that the new file tells too. The detail says which of its things is the cause.
    pub(super) fn disable_unit(&mut self, unit: usize, why: &'static str, detail: &str) {
        let Some(unit) = self.units.get_mut(unit) else { return };
        let name = sanitize_name(unit.name);
        let detail = if detail == unit.name { "" } else { detail };
        self.messages.add_with_detail(Severity::ServiceNotImported, why, &name, detail);
        let told = format_single(why, &name, detail);
        if !unit.disabled_reasons.contains(&told) {
            unit.disabled_reasons.push(told);
        }
    }

    /// A setting of the unit comes from a constraint.
    pub(super) fn add_source(&mut self, unit: usize, setting: &'static str, constraint: CibElement<'a>) {
        if let Some(unit) = self.units.get_mut(unit) {
            unit.source_constraints.entry(setting).or_default().insert(constraint.id().to_owned());
        }
    }

    /// A constraint has no effect, because a resource that it names is not in the new file.
    pub(super) fn report_dropped_constraint(&mut self, constraint: CibElement<'a>) {
        self.messages.add(Severity::UnsupportedSetting, WITH_LEFT_OUT, constraint.id());
        constraint.mark_reported();
    }

    /// Makes one unit of those that must share a host, if they start one after the other.
    fn join(&mut self, cib: &Cib<'a>) {
        // The units that each one must share its host with, by the least of them.
        let mut shared: Vec<usize> = (0..self.units.len()).collect();
        for colocation in &cib.constraints.colocations {
            let Some((one, other)) = self.together(colocation) else { continue };
            let of = |unit: usize| shared.get(unit).copied().unwrap_or(unit);
            let (least, most) = (of(one).min(of(other)), of(one).max(of(other)));
            shared.iter_mut().filter(|unit| **unit == most).for_each(|unit| *unit = least);
        }
        let orders = cib.constraints.orderings.iter();
        let orders: BTreeSet<(usize, usize)> = orders
            .filter_map(|order| Some((self.unit_index(order.first)?, self.unit_index(order.then)?)))
            .collect();
        for least in 0..shared.len() {
            let together: Vec<usize> =
                shared.iter().enumerate().filter(|(_, of)| **of == least).map(|(unit, _)| unit).collect();
            if together.len() < 2 {
                continue;
            }
            if let Some(chain) = chain(&together, &orders, |unit| self.is_drbd(unit)) {
                self.merge(&chain);
                continue;
            }
            for unit in &together {
                let others = together.iter().filter(|other| *other != unit);
                let others: Vec<&str> =
                    others.filter_map(|other| Some(self.units.get(*other)?.name)).collect();
                self.disable_unit(*unit, NO_ORDER, &format!("with {}", others.join(", ")));
            }
        }
    }

    /// The two units that a colocation joins. Holds back the one that depends on something that is not in the new file.
    fn together(&mut self, colocation: &ColocationConstraint<'a>) -> Option<(usize, usize)> {
        let ColocationConstraint { constraint, resource, with_resource: with, score, with_role: role } =
            *colocation;
        constraint.mark_used();
        let (Some(one), Some(place)) = (self.unit_index(resource), self.mapping(with)) else {
            self.report_dropped_constraint(constraint);
            return None;
        };
        let is_running = role.is_none_or(|role| ["Started", "Slave", "Unpromoted"].contains(&role));
        match place {
            ResourceMapping::Unit(other) if self.is_drbd(other) => {
                if score >= SCORE_INFINITY && matches!(role, Some("Promoted" | "Master")) {
                    return Some((one, other));
                }
                self.disable_unit(one, WITH_PROMOTED, constraint.id());
                None
            }
            // `WorkloadUnits::apart` writes these.
            ResourceMapping::Unit(_) if score < 0 => None,
            ResourceMapping::Unit(_) if score == 0 => {
                self.messages.add(Severity::UnneededSetting, NO_SCORE, constraint.id());
                None
            }
            ResourceMapping::Unit(_) if !is_running => {
                self.disable_unit(one, WITH_PROMOTED, constraint.id());
                None
            }
            ResourceMapping::Unit(other) if score >= SCORE_INFINITY => Some((one, other)),
            ResourceMapping::Unit(other) if one == other => None,
            ResourceMapping::Unit(_) => {
                let parts = self.units.get(one).map(|unit| &unit.primitives);
                if parts.is_some_and(|parts| parts.iter().all(|part| part.agent.starts_with("IP"))) {
                    self.disable_unit(one, ADDRESS_PREFERS, constraint.id());
                } else {
                    self.messages.add(Severity::PlacementDiffers, PREFERS, constraint.id());
                }
                None
            }
            ResourceMapping::FenceDevice => {
                self.report_dropped_constraint(constraint);
                None
            }
            ResourceMapping::Clone | ResourceMapping::Promotable | ResourceMapping::Other => {
                let why = match place {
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
                self.disable_unit(one, why, constraint.id());
                None
            }
        }
    }

    /// The last of the chain takes in the others; a group lends its name.
    fn merge(&mut self, chain: &[usize]) {
        let Some(last) = chain.last().copied() else { return };
        let (mut primitives, mut group, mut held, mut names) = (Vec::new(), None, Vec::new(), Vec::new());
        for unit in chain {
            let Some(unit) = self.units.get_mut(*unit) else { continue };
            names.push(unit.name);
            primitives.append(&mut unit.primitives);
            held.append(&mut unit.disabled_reasons);
            group = group.or(unit.is_group.then_some(unit.name));
        }
        for place in self.places.values_mut() {
            if matches!(place, ResourceMapping::Unit(unit) if chain.contains(unit)) {
                *place = ResourceMapping::Unit(last);
            }
        }
        if let Some(unit) = self.units.get_mut(last) {
            (unit.primitives, unit.disabled_reasons) = (primitives, held);
            unit.name = group.unwrap_or(unit.name);
            for name in names {
                self.messages.add_with_detail(
                    Severity::PlacementDiffers,
                    JOINED,
                    &sanitize_name(unit.name),
                    name,
                );
            }
        }
    }
}

/// The units in the order of their starts, if there is exactly one. Those on DRBD cannot run apart, so any order that Pacemaker allows will
/// do for them, with DRBD first.
fn chain(
    together: &[usize],
    orders: &BTreeSet<(usize, usize)>,
    is_drbd: impl Fn(usize) -> bool,
) -> Option<Vec<usize>> {
    let (mut left, mut chain) = (together.to_vec(), Vec::new());
    if left.len() > MAX_PARTS {
        return None;
    }
    left.sort_by_key(|unit| !is_drbd(*unit));
    let has_drbd = left.iter().any(|unit| is_drbd(*unit));
    while !left.is_empty() {
        let waits = |unit: usize| left.iter().any(|first| orders.contains(&(*first, unit)));
        let mut free = left.iter().copied().filter(|unit| !waits(*unit));
        let next = free.next()?;
        if free.next().is_some() && !has_drbd {
            return None;
        }
        drop(free);
        left.retain(|unit| *unit != next);
        chain.push(next);
    }
    Some(chain)
}
