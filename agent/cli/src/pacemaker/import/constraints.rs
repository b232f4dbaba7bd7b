//! Parses Pacemaker's constraints into simple relations: between two resources (order, colocation), or
//! between resources and nodes (location).
//!
//! Resource sets, tags and templates are expanded as in `lib/pacemaker/pcmk_sched_*.c` of Pacemaker's
//! sources. A constraint that Palisade cannot express is skipped with a message.

use std::collections::BTreeMap;

use super::cib::{CibNode, CibReader, Resource};
use super::element::CibElement;
use super::messages::{ImportMessages, Severity};
use super::rules;
use super::values::{NamePattern, is_false, is_true, parse_score};

/// The maximum total number of resource pairs that the constraints may expand to.
const PAIRS_MAX: usize = 50_000;

#[derive(Debug, Default)]
pub(super) struct Constraints<'a> {
    pub(super) locations: Vec<LocationConstraint<'a>>,
    pub(super) orderings: Vec<OrderConstraint<'a>>,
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
    /// Set for `resource-discovery="exclusive"`. The resources may then run only on nodes that have such a
    /// constraint.
    pub(super) is_exclusive: bool,
}

/// The resource `first` must be running before `then` can start.
#[derive(Clone, Copy, Debug)]
pub(super) struct OrderConstraint<'a> {
    pub(super) constraint: CibElement<'a>,
    pub(super) first: &'a str,
    pub(super) then: &'a str,
}

/// `resource` is placed on the same node as `with_resource`, or on a different node if the score is negative.
#[derive(Clone, Copy, Debug)]
pub(super) struct ColocationConstraint<'a> {
    pub(super) constraint: CibElement<'a>,
    pub(super) resource: &'a str,
    pub(super) with_resource: &'a str,
    pub(super) score: i64,
    /// The role that `with_resource` must have, such as `Promoted`.
    pub(super) with_role: Option<&'a str>,
}

/// Resources that a constraint refers to as a group.
#[derive(Debug)]
struct ResourceSet<'a> {
    /// The `resource_set` element, or the constraint itself if it refers to the resource directly.
    element: CibElement<'a>,
    members: Vec<&'a str>,
    is_sequential: bool,
}

/// The template of the message that says why a constraint is skipped. See [`ImportMessages::add`].
type SkipReason = &'static str;

const HAS_RULE: SkipReason = "constraint<|s> {} <was|were> left out, because <its rule depends|their rules depend> on the cluster state or the time, and Palisade has no rules. Choose the `hosts` of <its|their> workloads by hand. To keep workloads off a host that has lost its network, use a [[probe]] with on_failure = \"drain\"";
const INVALID_PATTERN: SkipReason = "constraint<|s> {} <was|were> left out, because <its pattern is|their patterns are> not valid. Correct `hosts` of the matching workloads by hand";
const NO_NODE: SkipReason =
    "constraint<|s> {} <was|were> left out, because <it does|they do> not name a node";
const MANUAL_MOVE: SkipReason = "constraint<|s> {} <comes|come> from a manual move or ban in Pacemaker, and <has|have> changed `hosts` of <its|their> workloads. Check `hosts` in the new file";
const OPTIONAL_ORDER: SkipReason = "constraint<|s> {} <was|were> left out, because <it only applies|they only apply> to resources that start at the same time. Palisade starts workloads in any order, unless one has `start_after`";
const OTHER_ACTIONS: SkipReason = "constraint<|s> {} <was|were> left out, because <it orders|they order> actions other than starts, and `start_after` only orders starts";
const ONE_OF_SEVERAL: SkipReason = "constraint<|s> {} <was|were> left out, because <it waits|they wait> for one of several resources, and `start_after` waits for all of them";
const NODE_ATTRIBUTE: SkipReason = "constraint<|s> {} <was|were> left out, because <it compares|they compare> a node attribute. Correct `hosts` of <its|their> workloads by hand";
const TOO_MANY_RESOURCES: SkipReason =
    "constraint<|s> {} <was|were> left out, because <it names|they name> too many resources";
const UNKNOWN_TYPE: SkipReason =
    "constraint<|s> {} <was|were> left out, because Palisade does not know this type of constraint";

impl<'a> Constraints<'a> {
    pub(super) fn read(
        reader: &CibReader<'a>,
        resources: &[Resource<'a>],
        nodes: &[CibNode<'a>],
        messages: &mut ImportMessages,
    ) -> Result<Self, String> {
        let mut constraints = Self::default();
        let resolver = ResourceResolver::new(reader, resources, nodes);
        for constraint in reader.section("constraints") {
            let result = match constraint.tag() {
                "rsc_location" => constraints.location(constraint, &resolver, messages),
                _ if constraint.descendants().any(|inner| inner.tag() == "rule") => Err(HAS_RULE),
                "rsc_order" => constraints.order(constraint, &resolver),
                "rsc_colocation" => constraints.colocation(constraint, &resolver),
                "rsc_ticket" => {
                    let sets = resolver
                        .sets(constraint)
                        .into_iter()
                        .chain(resolver.set_from_attribute(constraint, "rsc"));
                    constraints.tickets.extend(sets.map(|set| (constraint, set.members)));
                    Ok(())
                }
                _ => Err(UNKNOWN_TYPE),
            };
            if let Err(reason) = result {
                messages.add(Severity::PlacementDiffers, reason, constraint.id());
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
        resolver: &ResourceResolver<'_, 'a>,
        messages: &mut ImportMessages,
    ) -> Result<(), SkipReason> {
        let mut node_scores = Vec::new();
        for rule in constraint.children("rule").map(|rule| resolver.reader.resolve(rule)) {
            let score_text = rule.attribute("score").ok_or(HAS_RULE)?;
            node_scores
                .push((rules::matching_nodes(rule, resolver.nodes).ok_or(HAS_RULE)?, Some(score_text)));
        }
        if node_scores.is_empty() {
            // Very old configurations have their rules in a <lifetime>.
            if constraint.descendants().any(|inner| inner.tag() == "rule") {
                return Err(HAS_RULE);
            }
            node_scores
                .push((vec![constraint.attribute("node").ok_or(NO_NODE)?], constraint.attribute("score")));
        }
        constraint.children("rule").for_each(CibElement::mark_reported);
        if ["cli-ban-", "cli-prefer-"].iter().any(|prefix| constraint.id().starts_with(prefix)) {
            messages.add(Severity::PlacementDiffers, MANUAL_MOVE, constraint.id());
        }
        let direct_resources = match constraint.attribute("rsc-pattern") {
            Some(pattern) => resolver.matching(&NamePattern::new(pattern).ok_or(INVALID_PATTERN)?),
            None => constraint.attribute("rsc").map(|id| resolver.expand(id)).unwrap_or_default(),
        };
        let sets = resolver.sets(constraint);
        let sets = sets.into_iter().map(|set| (set.element.attribute("score"), set.members));
        let is_exclusive = constraint.has_attribute_value("resource-discovery", "exclusive");
        for (set_score, resources) in [(None, direct_resources)].into_iter().chain(sets) {
            for (nodes, score_text) in &node_scores {
                self.locations.push(LocationConstraint {
                    constraint,
                    resources: resources.clone(),
                    nodes: nodes.clone(),
                    score: parse_score(set_score.or(*score_text)),
                    is_exclusive,
                });
            }
        }
        Ok(())
    }

    fn order(
        &mut self,
        constraint: CibElement<'a>,
        resolver: &ResourceResolver<'_, 'a>,
    ) -> Result<(), SkipReason> {
        let mut sets = resolver.sets(constraint);
        sets.extend(
            ["first", "then"].into_iter().filter_map(|name| resolver.set_from_attribute(constraint, name)),
        );
        let any_attribute = |attributes: &[&str], predicate: &dyn Fn(&str) -> bool| {
            let elements = [constraint].into_iter().chain(sets.iter().map(|set| set.element));
            let mut values =
                elements.flat_map(|element| attributes.iter().map(move |name| element.attribute(name)));
            values.any(|value| value.is_some_and(predicate))
        };
        // Older configurations have a score instead of a kind.
        if any_attribute(&["kind"], &|kind| kind != "Mandatory")
            || any_attribute(&["score"], &|score_text| parse_score(Some(score_text)) == 0)
        {
            return Err(OPTIONAL_ORDER);
        }
        // Promoting a DRBD resource counts as a start, because Palisade's `drbd` part starts by promoting.
        let is_start = |(set, action_attribute): (&ResourceSet<'_>, &str)| {
            let attribute = if set.element.tag() == "resource_set" { "action" } else { action_attribute };
            match set.element.attribute(attribute) {
                None | Some("start") => true,
                Some("promote") => set.members.iter().all(|id| resolver.drbd.contains(id)),
                Some(_) => false,
            }
        };
        if !sets.iter().zip(["first-action", "then-action"].into_iter().cycle()).all(is_start) {
            return Err(OTHER_ACTIONS);
        }
        if any_attribute(&["require-all"], &|all| is_false(Some(all))) {
            return Err(ONE_OF_SEVERAL);
        }
        // Read `symmetrical` only to mark it as used. A separate message already says that Palisade does not
        // order stops.
        any_attribute(&["symmetrical"], &|_| false);
        if sets.iter().zip(sets.iter().skip(1)).any(|(one, other)| has_too_many_pairs(one, other)) {
            return Err(TOO_MANY_RESOURCES);
        }
        self.add_orderings(constraint, &sets);
        Ok(())
    }

    /// Orders each set after the previous one, and the members of a sequential set after each other.
    fn add_orderings(&mut self, constraint: CibElement<'a>, sets: &[ResourceSet<'a>]) {
        let mut add = |first: &'a str, then: &'a str| {
            if self.orderings.len() <= PAIRS_MAX {
                self.orderings.push(OrderConstraint { constraint, first, then });
            }
        };
        let mut previous_ends: &[&'a str] = &[];
        for ResourceSet { members, is_sequential, .. } in sets {
            let (starts, ends) = match (is_sequential, members.as_slice()) {
                (true, [first, .., last]) => (std::slice::from_ref(first), std::slice::from_ref(last)),
                (_, all) => (all, all),
            };
            for first in previous_ends {
                for then in starts {
                    add(first, then);
                }
            }
            if *is_sequential {
                for (first, then) in members.iter().zip(members.iter().skip(1)) {
                    add(first, then);
                }
            }
            previous_ends = ends;
        }
    }

    fn colocation(
        &mut self,
        constraint: CibElement<'a>,
        resolver: &ResourceResolver<'_, 'a>,
    ) -> Result<(), SkipReason> {
        if constraint.attribute("node-attribute").is_some_and(|name| name != "#uname") {
            return Err(NODE_ATTRIBUTE);
        }
        let constraint_score = constraint.attribute("score");
        let mut sets = resolver.sets(constraint);
        sets.extend(
            ["rsc", "with-rsc"].into_iter().filter_map(|name| resolver.set_from_attribute(constraint, name)),
        );
        if sets
            .iter()
            .zip(sets.iter().skip(1).chain(&sets))
            .any(|(one, other)| has_too_many_pairs(one, other))
        {
            return Err(TOO_MANY_RESOURCES);
        }
        let role = constraint.attribute("with-rsc-role");
        let mut add = |resource: &'a str, with: &'a str, score_text: Option<&str>, set: &ResourceSet<'a>| {
            if self.colocations.len() <= PAIRS_MAX {
                let role = set.element.attribute("role").or(role);
                self.colocations.push(ColocationConstraint {
                    constraint,
                    resource,
                    with_resource: with,
                    score: parse_score(score_text),
                    with_role: role,
                });
            }
        };
        for set in sets.iter().filter(|set| set.is_sequential) {
            let score_text = set.element.attribute("score").or(constraint_score);
            for (index, resource) in set.members.iter().enumerate() {
                // With a negative score, a member is kept apart from all earlier members. Otherwise it is
                // colocated only with its predecessor.
                let first_partner = if parse_score(score_text) < 0 { 0 } else { index.saturating_sub(1) };
                for with in set.members.iter().take(index).skip(first_partner) {
                    add(resource, with, score_text, set);
                }
            }
        }
        // Colocate each set with the next one. If the earlier set is sequential, only its first member takes
        // part. If the later set is sequential, only its last member does.
        for (set, with) in sets.iter().zip(sets.iter().skip(1)) {
            let dependent_count = if set.is_sequential { 1 } else { set.members.len() };
            let first_target_index =
                if with.is_sequential { with.members.len().saturating_sub(1) } else { 0 };
            for resource in set.members.iter().take(dependent_count) {
                for other in with.members.iter().skip(first_target_index) {
                    add(resource, other, constraint_score, with);
                }
            }
        }
        Ok(())
    }
}

/// Resolves the ids and patterns in constraints to resources.
struct ResourceResolver<'r, 'a> {
    reader: &'r CibReader<'a>,
    /// Maps a resource's id to itself, and a template's id to the resources that use the template.
    resources: BTreeMap<&'a str, Vec<&'a str>>,
    /// The top-level resources.
    top_level: Vec<&'a str>,
    /// The top-level resources that are single-primary DRBD resources.
    drbd: Vec<&'a str>,
    nodes: &'r [CibNode<'a>],
}

impl<'r, 'a> ResourceResolver<'r, 'a> {
    fn new(reader: &'r CibReader<'a>, resources: &[Resource<'a>], nodes: &'r [CibNode<'a>]) -> Self {
        let mut resources_by_id: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for primitive in resources.iter().flat_map(|resource| &resource.primitives) {
            if let Some(template) = primitive.template {
                resources_by_id.entry(template).or_default().push(primitive.id);
            }
        }
        let primitives = resources.iter().flat_map(|resource| &resource.primitives).map(|inner| inner.id);
        let all = resources.iter().map(|resource| resource.id).chain(primitives);
        resources_by_id.extend(all.map(|id| (id, vec![id])));
        let top_level = resources.iter().map(|resource| resource.id).collect();
        let drbd =
            resources.iter().filter(|resource| resource.is_drbd()).map(|resource| resource.id).collect();
        Self { reader, resources: resources_by_id, top_level, drbd, nodes }
    }

    /// Returns the resources that match `pattern`. Like Pacemaker, this considers only top-level resources.
    fn matching(&self, pattern: &NamePattern) -> Vec<&'a str> {
        self.top_level.iter().copied().filter(|id| pattern.matches(id)).collect()
    }

    /// Returns the resources that `id` stands for. It may be the id of a resource, a template or a tag.
    fn expand(&self, id: &'a str) -> Vec<&'a str> {
        if let Some(known) = self.resources.get(id) {
            return known.clone();
        }
        let Some(tag) = self.reader.element("tag", id) else { return vec![id] };
        tag.mark_used();
        tag.children("obj_ref").map(CibElement::id).collect()
    }

    fn sets(&self, constraint: CibElement<'a>) -> Vec<ResourceSet<'a>> {
        let set = |element: CibElement<'a>| ResourceSet {
            element,
            members: element
                .children("resource_ref")
                .flat_map(|reference| self.expand(reference.id()))
                .collect(),
            is_sequential: element.attribute("sequential").is_none_or(|value| is_true(Some(value))),
        };
        constraint.children("resource_set").map(|element| set(self.reader.resolve(element))).collect()
    }

    /// Returns the resources in the constraint's attribute `name` as a set. The members of a tag or a
    /// template are unordered.
    fn set_from_attribute(&self, constraint: CibElement<'a>, name: &str) -> Option<ResourceSet<'a>> {
        let members = self.expand(constraint.attribute(name)?);
        Some(ResourceSet { element: constraint, is_sequential: members.len() < 2, members })
    }
}

/// Whether pairing every member of one set with every member of the other would exceed [`PAIRS_MAX`].
fn has_too_many_pairs(one: &ResourceSet<'_>, other: &ResourceSet<'_>) -> bool {
    one.members.len().saturating_mul(other.members.len()) > PAIRS_MAX
}
