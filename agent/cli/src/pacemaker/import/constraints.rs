//! The constraints of Pacemaker, each as relations between two resources, or between resources and a node. Pure.
//!
//! Sets, tags and templates mean what `lib/pacemaker/pcmk_sched_*.c` in Pacemaker's sources makes of them.

use std::collections::BTreeMap;

use super::cib::{CibNode, CibReader, Resource};
use super::element::CibElement;
use super::messages::{ImportMessages, Severity};
use super::rules;
use super::values::{NamePattern, is_false, is_true, parse_score};

/// The most pairs of resources that all constraints may name together.
const PAIRS_MAX: usize = 50_000;

#[derive(Debug, Default)]
pub(super) struct Constraints<'a> {
    pub(super) locations: Vec<LocationConstraint<'a>>,
    pub(super) orderings: Vec<Order<'a>>,
    pub(super) colocations: Vec<ColocationConstraint<'a>>,
    /// The resources that run only while the site holds a ticket.
    pub(super) tickets: Vec<(CibElement<'a>, Vec<&'a str>)>,
}

#[derive(Debug)]
pub(super) struct LocationConstraint<'a> {
    pub(super) constraint: CibElement<'a>,
    pub(super) resources: Vec<&'a str>,
    pub(super) nodes: Vec<&'a str>,
    pub(super) score: i64,
    /// The resources may run on no other nodes than on all that such constraints name.
    pub(super) is_exclusive: bool,
}

/// The first has to run before the second can start.
#[derive(Clone, Copy, Debug)]
pub(super) struct Order<'a> {
    pub(super) constraint: CibElement<'a>,
    pub(super) first: &'a str,
    pub(super) then: &'a str,
}

/// Pacemaker places the resource where the other one runs, or elsewhere if the score is negative.
#[derive(Clone, Copy, Debug)]
pub(super) struct ColocationConstraint<'a> {
    pub(super) constraint: CibElement<'a>,
    pub(super) resource: &'a str,
    pub(super) with_resource: &'a str,
    pub(super) score: i64,
    /// The other one has to be in this role: promoted, for example.
    pub(super) with_role: Option<&'a str>,
}

/// Resources that a constraint names together.
#[derive(Debug)]
struct Set<'a> {
    /// The `resource_set`, or the constraint if it names the resource itself.
    element: CibElement<'a>,
    members: Vec<&'a str>,
    is_sequential: bool,
}

/// Why a constraint is left out: the text of its message.
type Refusal = &'static str;

const RULE: Refusal = "constraint<|s> {} <was|were> left out, because <its rule depends|their rules depend> on the state of the cluster or on the time, and Palisade does not have rules. Choose the `hosts` of <its|their> workloads by hand. To keep workloads off a host that has lost its network, use a [[probe]] with on_failure = \"drain\"";
const PATTERN: Refusal = "constraint<|s> {} <was|were> left out, because <its pattern is|their patterns are> not valid. Correct `hosts` of the matching workloads by hand";
const NO_NODE: Refusal = "constraint<|s> {} <was|were> left out, because <it does|they do> not name a node";
const MOVED: Refusal = "constraint<|s> {} <is|are> from a manual move or ban in Pacemaker, and <has|have> changed `hosts` of <its|their> workloads. Check `hosts` in the new file";
const OPTIONAL: Refusal = "constraint<|s> {} <was|were> left out, because <it only applies|they only apply> to resources that start at the same time. Palisade starts workloads in any order, unless one has `start_after`";
const OTHER_ACTIONS: Refusal = "constraint<|s> {} <was|were> left out, because <it orders|they order> actions other than starts, and `start_after` only orders starts";
const ONE_OF_SEVERAL: Refusal = "constraint<|s> {} <was|were> left out, because <it waits|they wait> for one of several resources, and `start_after` waits for all of them";
const NODE_ATTRIBUTE: Refusal = "constraint<|s> {} <was|were> left out, because <it compares|they compare> an attribute of the nodes. Correct `hosts` of <its|their> workloads by hand";
const TOO_MANY: Refusal =
    "constraint<|s> {} <was|were> left out, because <it names|they name> too many resources";
const UNKNOWN: Refusal =
    "constraint<|s> {} <was|were> left out, because Palisade does not know this type of constraint";

impl<'a> Constraints<'a> {
    pub(super) fn read(
        reader: &CibReader<'a>,
        resources: &[Resource<'a>],
        nodes: &[CibNode<'a>],
        messages: &mut ImportMessages,
    ) -> Result<Self, String> {
        let mut constraints = Self::default();
        let names = Names::new(reader, resources, nodes);
        for constraint in reader.section("constraints") {
            let refused = match constraint.tag() {
                "rsc_location" => constraints.location(constraint, &names, messages),
                _ if constraint.descendants().any(|inner| inner.tag() == "rule") => Err(RULE),
                "rsc_order" => constraints.order(constraint, &names),
                "rsc_colocation" => constraints.colocation(constraint, &names),
                "rsc_ticket" => {
                    let sets = names.sets(constraint).into_iter().chain(names.single(constraint, "rsc"));
                    constraints.tickets.extend(sets.map(|set| (constraint, set.members)));
                    Ok(())
                }
                _ => Err(UNKNOWN),
            };
            if let Err(why) = refused {
                messages.add(Severity::PlacementDiffers, why, constraint.id());
                constraint.mark_reported();
            }
            if constraints.orderings.len() + constraints.colocations.len() > PAIRS_MAX {
                return Err(format!(
                    "the constraints name more than {PAIRS_MAX} pairs of resources, which is the limit for an import"
                ));
            }
        }
        Ok(constraints)
    }

    fn location(
        &mut self,
        constraint: CibElement<'a>,
        names: &Names<'_, 'a>,
        messages: &mut ImportMessages,
    ) -> Result<(), Refusal> {
        let mut places = Vec::new();
        for rule in constraint.children("rule").map(|rule| names.reader.resolve(rule)) {
            let points = rule.attribute("score").ok_or(RULE)?;
            places.push((rules::matching_nodes(rule, names.nodes).ok_or(RULE)?, Some(points)));
        }
        if places.is_empty() {
            // Very old configurations have their rules in a <lifetime>.
            if constraint.descendants().any(|inner| inner.tag() == "rule") {
                return Err(RULE);
            }
            places.push((vec![constraint.attribute("node").ok_or(NO_NODE)?], constraint.attribute("score")));
        }
        constraint.children("rule").for_each(CibElement::mark_reported);
        if ["cli-ban-", "cli-prefer-"].iter().any(|start| constraint.id().starts_with(start)) {
            messages.add(Severity::PlacementDiffers, MOVED, constraint.id());
        }
        let own = match constraint.attribute("rsc-pattern") {
            Some(pattern) => names.matching(&NamePattern::new(pattern).ok_or(PATTERN)?),
            None => constraint.attribute("rsc").map(|id| names.meant(id)).unwrap_or_default(),
        };
        let sets = names.sets(constraint);
        let sets = sets.into_iter().map(|set| (set.element.attribute("score"), set.members));
        let is_exclusive = constraint.has_attribute_value("resource-discovery", "exclusive");
        for (own, resources) in [(None, own)].into_iter().chain(sets) {
            for (nodes, points) in &places {
                let (resources, nodes, score) =
                    (resources.clone(), nodes.clone(), parse_score(own.or(*points)));
                self.locations.push(LocationConstraint { constraint, resources, nodes, score, is_exclusive });
            }
        }
        Ok(())
    }

    fn order(&mut self, constraint: CibElement<'a>, names: &Names<'_, 'a>) -> Result<(), Refusal> {
        let mut sets = names.sets(constraint);
        sets.extend(["first", "then"].into_iter().filter_map(|name| names.single(constraint, name)));
        let says = |names: &[&str], unusual: &dyn Fn(&str) -> bool| {
            let elements = [constraint].into_iter().chain(sets.iter().map(|set| set.element));
            let mut values =
                elements.flat_map(|element| names.iter().map(move |name| element.attribute(name)));
            values.any(|value| value.is_some_and(unusual))
        };
        // Older configurations have a score instead of a kind.
        if says(&["kind"], &|kind| kind != "Mandatory")
            || says(&["score"], &|points| parse_score(Some(points)) == 0)
        {
            return Err(OPTIONAL);
        }
        // To start the part `drbd` is to promote it.
        let is_start = |(set, name): (&Set<'_>, &str)| match set
            .element
            .attribute(if set.element.tag() == "resource_set" { "action" } else { name })
        {
            None | Some("start") => true,
            Some("promote") => set.members.iter().all(|id| names.drbd.contains(id)),
            Some(_) => false,
        };
        if !sets.iter().zip(["first-action", "then-action"].into_iter().cycle()).all(is_start) {
            return Err(OTHER_ACTIONS);
        }
        if says(&["require-all"], &|all| is_false(Some(all))) {
            return Err(ONE_OF_SEVERAL);
        }
        // `start_after` says nothing of stops: a message tells so of each workload that has it.
        says(&["symmetrical"], &|_| false);
        let mut add = |first: &'a str, then: &'a str| {
            if self.orderings.len() <= PAIRS_MAX {
                self.orderings.push(Order { constraint, first, then });
            }
        };
        if sets.iter().zip(sets.iter().skip(1)).any(|(one, other)| are_too_many(one, other)) {
            return Err(TOO_MANY);
        }
        let mut before: &[&'a str] = &[];
        for Set { members, is_sequential, .. } in &sets {
            let (starts, ends) = match (is_sequential, members.as_slice()) {
                (true, [first, .., last]) => (std::slice::from_ref(first), std::slice::from_ref(last)),
                (_, all) => (all, all),
            };
            before.iter().for_each(|first| starts.iter().for_each(|then| add(first, then)));
            if *is_sequential {
                members.iter().zip(members.iter().skip(1)).for_each(|(first, then)| add(first, then));
            }
            before = ends;
        }
        Ok(())
    }

    fn colocation(&mut self, constraint: CibElement<'a>, names: &Names<'_, 'a>) -> Result<(), Refusal> {
        if constraint.attribute("node-attribute").is_some_and(|name| name != "#uname") {
            return Err(NODE_ATTRIBUTE);
        }
        let whole = constraint.attribute("score");
        let mut sets = names.sets(constraint);
        sets.extend(["rsc", "with-rsc"].into_iter().filter_map(|name| names.single(constraint, name)));
        if sets.iter().zip(sets.iter().skip(1).chain(&sets)).any(|(one, other)| are_too_many(one, other)) {
            return Err(TOO_MANY);
        }
        let role = constraint.attribute("with-rsc-role");
        let mut add = |resource: &'a str, with: &'a str, points: Option<&str>, set: &Set<'a>| {
            if self.colocations.len() <= PAIRS_MAX {
                let role = set.element.attribute("role").or(role);
                self.colocations.push(ColocationConstraint {
                    constraint,
                    resource,
                    with_resource: with,
                    score: parse_score(points),
                    with_role: role,
                });
            }
        };
        for set in sets.iter().filter(|set| set.is_sequential) {
            let points = set.element.attribute("score").or(whole);
            for (at, resource) in set.members.iter().enumerate() {
                // Each keeps away from all others, but goes where the one before it is.
                let nearest = if parse_score(points) < 0 { 0 } else { at.saturating_sub(1) };
                let others = set.members.iter().take(at).skip(nearest);
                others.for_each(|with| add(resource, with, points, set));
            }
        }
        for (set, with) in sets.iter().zip(sets.iter().skip(1)) {
            let first = if set.is_sequential { 1 } else { set.members.len() };
            let last = if with.is_sequential { with.members.len().saturating_sub(1) } else { 0 };
            for resource in set.members.iter().take(first) {
                with.members.iter().skip(last).for_each(|other| add(resource, other, whole, with));
            }
        }
        Ok(())
    }
}

/// What the names in constraints stand for.
struct Names<'r, 'a> {
    reader: &'r CibReader<'a>,
    /// Each resource stands for itself, and a template for those that are made from it.
    resources: BTreeMap<&'a str, Vec<&'a str>>,
    /// The resources that are not part of another one.
    outer: Vec<&'a str>,
    /// Those of them that become a part `drbd`.
    drbd: Vec<&'a str>,
    nodes: &'r [CibNode<'a>],
}

impl<'r, 'a> Names<'r, 'a> {
    fn new(reader: &'r CibReader<'a>, resources: &[Resource<'a>], nodes: &'r [CibNode<'a>]) -> Self {
        let mut names: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for primitive in resources.iter().flat_map(|resource| &resource.primitives) {
            let template = primitive.template.into_iter();
            template.for_each(|template| names.entry(template).or_default().push(primitive.id));
        }
        let primitives = resources.iter().flat_map(|resource| &resource.primitives).map(|inner| inner.id);
        let all = resources.iter().map(|resource| resource.id).chain(primitives);
        names.extend(all.map(|id| (id, vec![id])));
        let outer = resources.iter().map(|resource| resource.id).collect();
        let drbd =
            resources.iter().filter(|resource| resource.is_drbd()).map(|resource| resource.id).collect();
        Self { reader, resources: names, outer, drbd, nodes }
    }

    /// Pacemaker does not look for resources inside of others.
    fn matching(&self, pattern: &NamePattern) -> Vec<&'a str> {
        self.outer.iter().copied().filter(|id| pattern.matches(id)).collect()
    }

    /// The resource itself, or those of a template or a tag.
    fn meant(&self, id: &'a str) -> Vec<&'a str> {
        if let Some(known) = self.resources.get(id) {
            return known.clone();
        }
        let Some(tag) = self.reader.element("tag", id) else { return vec![id] };
        tag.mark_used();
        tag.children("obj_ref").map(CibElement::id).collect()
    }

    fn sets(&self, constraint: CibElement<'a>) -> Vec<Set<'a>> {
        let set = |element: CibElement<'a>| Set {
            element,
            members: element.children("resource_ref").flat_map(|named| self.meant(named.id())).collect(),
            is_sequential: element.attribute("sequential").is_none_or(|value| is_true(Some(value))),
        };
        constraint.children("resource_set").map(|element| set(self.reader.resolve(element))).collect()
    }

    /// The resource that an attribute of the constraint names. Those of a tag do not depend on each other.
    fn single(&self, constraint: CibElement<'a>, name: &str) -> Option<Set<'a>> {
        let members = self.meant(constraint.attribute(name)?);
        Some(Set { element: constraint, is_sequential: members.len() < 2, members })
    }
}

/// Whether all pairs of the members of both sets would take too long.
fn are_too_many(one: &Set<'_>, other: &Set<'_>) -> bool {
    one.members.len().saturating_mul(other.members.len()) > PAIRS_MAX
}
