//! Reads a CIB, the configuration of Pacemaker in XML. Pure.
//!
//! Names and defaults are those of "Pacemaker Explained" and of the schemas in `xml/` of Pacemaker's sources.

use std::cell::Cell;
use std::collections::HashMap;
use std::rc::Rc;

use super::constraints::Constraints;
use super::element::Element;
use super::messages::Messages;
use super::settings::Settings;
use super::values::{is_false, is_true, milliseconds};

/// The most resources that are read, with those inside of groups and clones: sixteen times the workloads of a cluster.
const PRIMITIVES_MAX: usize = 4096;

/// A configuration, with the references between its elements resolved.
#[derive(Debug)]
pub(super) struct Cib<'a> {
    pub(super) configuration: Element<'a>,
    pub(super) properties: Settings<'a>,
    pub(super) nodes: Vec<Member<'a>>,
    pub(super) resources: Vec<Resource<'a>>,
    pub(super) constraints: Constraints<'a>,
    pub(super) levels: Vec<Element<'a>>,
    pub(super) defaults: Defaults<'a>,
}

/// The settings of all resources, and of all actions.
#[derive(Clone, Debug, Default)]
pub(super) struct Defaults<'a> {
    pub(super) meta: Rc<Settings<'a>>,
    pub(super) operations: Rc<Settings<'a>>,
}

#[derive(Debug)]
pub(super) struct Member<'a> {
    pub(super) element: Element<'a>,
    pub(super) name: &'a str,
    /// Pacemaker also has nodes that are not members of the cluster.
    pub(super) is_member: bool,
    pub(super) attributes: Settings<'a>,
    pub(super) capacity: Settings<'a>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    Primitive,
    Group,
    Clone,
    Promotable,
    Bundle,
}

#[derive(Debug)]
pub(super) struct Resource<'a> {
    pub(super) element: Element<'a>,
    pub(super) id: &'a str,
    pub(super) shape: Shape,
    pub(super) primitives: Vec<Primitive<'a>>,
}

#[derive(Debug)]
pub(super) struct Primitive<'a> {
    pub(super) id: &'a str,
    /// `ocf`, `systemd`, `stonith` and so on.
    pub(super) class: &'a str,
    pub(super) provider: &'a str,
    pub(super) agent: &'a str,
    pub(super) template: Option<&'a str>,
    pub(super) description: Option<&'a str>,
    pub(super) options: Settings<'a>,
    pub(super) meta: Settings<'a>,
    pub(super) utilization: Settings<'a>,
    pub(super) operations: Vec<Operation<'a>>,
    operation_defaults: Rc<Settings<'a>>,
    /// A message names it, so that its settings need none.
    pub(super) is_left_out: Cell<bool>,
}

/// An action of a resource, and how Pacemaker carries it out.
#[derive(Debug)]
pub(super) struct Operation<'a> {
    pub(super) name: &'a str,
    interval_ms: u64,
    pub(super) settings: Settings<'a>,
    pub(super) options: Settings<'a>,
}

impl Resource<'_> {
    /// Whether it is DRBD with one primary, which Palisade promotes itself.
    pub(super) fn is_drbd(&self) -> bool {
        let [primitive] = self.primitives.as_slice() else { return false };
        let has_one_primary = ["promoted-max", "master-max"]
            .iter()
            .all(|name| primitive.meta.peek(name).is_none_or(|most| most == "1"));
        self.shape == Shape::Promotable && primitive.is_drbd() && has_one_primary
    }
}

impl Primitive<'_> {
    pub(super) fn is_drbd(&self) -> bool {
        self.agent_name() == "ocf:linbit:drbd" && self.options.peek("drbd_resource").is_some()
    }

    /// As `crm` and `pcs` write an agent.
    pub(super) fn agent_name(&self) -> String {
        let parts = [self.class, self.provider, self.agent].into_iter().filter(|part| !part.is_empty());
        parts.collect::<Vec<_>>().join(":")
    }

    pub(super) fn is_fence_device(&self) -> bool {
        self.class == "stonith"
    }

    /// How long an action may take, if anything says so.
    pub(super) fn time_out(&self, name: &str) -> Option<u64> {
        let applies = |operation: &&Operation<'_>| {
            operation.name == name
                && operation.interval_ms == 0
                && !is_false(operation.settings.peek("enabled"))
        };
        let own =
            self.operations.iter().find(applies).and_then(|operation| operation.settings.get("timeout"));
        own.or_else(|| self.operation_defaults.get("timeout")).and_then(milliseconds).filter(|ms| *ms > 0)
    }
}

/// Reads the `configuration` of a CIB.
pub(super) fn read<'a>(configuration: Element<'a>, messages: &mut Messages) -> Result<Cib<'a>, String> {
    configuration.keep();
    let elements =
        configuration.descendants().map(|element| ((element.tag(), element.id()), element)).collect();
    let mut reader = Reader { configuration, elements, defaults: Defaults::default() };
    reader.defaults = Defaults {
        meta: Rc::new(reader.of_section("rsc_defaults", "meta_attributes")),
        operations: Rc::new(reader.of_section("op_defaults", "meta_attributes")),
    };
    let (resources, nodes) = (reader.resources()?, reader.nodes());
    let cib = Cib {
        configuration,
        properties: reader.of_section("crm_config", "cluster_property_set"),
        constraints: Constraints::read(&reader, &resources, &nodes, messages)?,
        nodes,
        resources,
        levels: reader.section("fencing-topology").collect(),
        defaults: reader.defaults,
    };
    // An empty section says nothing, and each thing in the others counts by itself.
    configuration.inner().for_each(Element::keep);
    Ok(cib)
}

pub(super) struct Reader<'a> {
    configuration: Element<'a>,
    /// By tag and id, for references.
    elements: HashMap<(&'a str, &'a str), Element<'a>>,
    defaults: Defaults<'a>,
}

impl<'a> Reader<'a> {
    pub(super) fn section(&self, name: &'static str) -> impl Iterator<Item = Element<'a>> + use<'a> {
        self.configuration.child(name).into_iter().flat_map(Element::inner)
    }

    pub(super) fn element(&self, tag: &'a str, id: &'a str) -> Option<Element<'a>> {
        self.elements.get(&(tag, id)).copied()
    }

    /// The element itself, or the one that it stands for (`id-ref`).
    pub(super) fn resolved(&self, element: Element<'a>) -> Element<'a> {
        let meant = element.attribute("id-ref").and_then(|id| self.element(element.tag(), id));
        meant.inspect(|meant| meant.keep()).unwrap_or(element)
    }

    /// The settings in the sets `tag` of these elements, the first of which wins.
    fn settings(&self, owners: &[Element<'a>], tag: &'static str) -> Settings<'a> {
        let mut settings = Settings::default();
        for owner in owners {
            let sets = owner.children(tag).map(|set| self.resolved(set)).collect();
            settings.add_sets(sets, owner.id(), &|pair| self.resolved(pair));
        }
        settings
    }

    fn of_section(&self, section: &'static str, tag: &'static str) -> Settings<'a> {
        self.settings(&self.configuration.child(section).into_iter().collect::<Vec<_>>(), tag)
    }

    fn nodes(&self) -> Vec<Member<'a>> {
        let node = |element: Element<'a>| Member {
            element,
            name: element.attribute("uname").filter(|name| !name.is_empty()).unwrap_or(element.id()),
            is_member: element.attribute("type").is_none_or(|kind| ["member", "normal"].contains(&kind)),
            attributes: self.settings(&[element], "instance_attributes"),
            capacity: self.settings(&[element], "utilization"),
        };
        self.section("nodes").filter(|element| element.tag() == "node").map(node).collect()
    }

    fn resources(&self) -> Result<Vec<Resource<'a>>, String> {
        let inside = self.section("resources").flat_map(Element::descendants);
        if inside.filter(|element| element.tag() == "primitive").count() > PRIMITIVES_MAX {
            return Err(format!(
                "the CIB has more than {PRIMITIVES_MAX} resources. A Palisade cluster runs at most 256 workloads"
            ));
        }
        Ok(self.section("resources").filter_map(|element| self.resource(element)).collect())
    }

    fn resource(&self, element: Element<'a>) -> Option<Resource<'a>> {
        let is_promotable = || {
            let meta = self.settings(&[element], "meta_attributes");
            is_true(meta.get("promotable")) || is_true(meta.get("master"))
        };
        let shape = match element.tag() {
            "primitive" => Shape::Primitive,
            "group" => Shape::Group,
            "clone" if is_promotable() => Shape::Promotable,
            "clone" => Shape::Clone,
            "master" => Shape::Promotable,
            "bundle" => Shape::Bundle,
            _ => return None,
        };
        let primitives = element.descendants().filter(|inner| inner.tag() == "primitive");
        let primitives = primitives.map(|primitive| self.primitive(primitive, element)).collect();
        Some(Resource { element, id: element.id(), shape, primitives })
    }

    /// A primitive, with the settings that it inherits: from its template, then from its group, then from the defaults.
    fn primitive(&self, primitive: Element<'a>, outer: Element<'a>) -> Primitive<'a> {
        let template = primitive.attribute("template");
        let inherited = template.and_then(|id| self.element("template", id));
        let mut owners: Vec<Element<'a>> = [primitive].into_iter().chain(inherited).collect();
        owners.iter().for_each(|owner| owner.keep());
        let text = |name: &str| owners.iter().find_map(|owner| owner.attribute(name));
        let [class, provider, agent] =
            ["class", "provider", "type"].map(|name| text(name).unwrap_or_default());
        let description = text("description");
        let operations = self.operations(&owners);
        if outer.id() != primitive.id() {
            owners.push(outer);
        }
        let mut meta = self.settings(&owners, "meta_attributes");
        meta.defaults = Some(Rc::clone(&self.defaults.meta));
        Primitive {
            id: primitive.id(),
            class,
            provider,
            agent,
            template,
            description,
            options: self.settings(&owners, "instance_attributes"),
            meta,
            utilization: self.settings(&owners, "utilization"),
            operations,
            operation_defaults: Rc::clone(&self.defaults.operations),
            is_left_out: Cell::new(false),
        }
    }

    /// The actions, without those of the template that the primitive defines itself.
    fn operations(&self, owners: &[Element<'a>]) -> Vec<Operation<'a>> {
        let mut operations: Vec<Operation<'a>> = Vec::new();
        for owner in owners {
            let own = owner.children("operations").flat_map(|list| self.resolved(list).children("op"));
            let known = operations.len();
            for element in own.map(|operation| self.resolved(operation)) {
                let operation = self.operation(element, owner.id());
                let is_same = |other: &Operation<'_>| {
                    (other.name, other.interval_ms) == (operation.name, operation.interval_ms)
                };
                if !operations.iter().take(known).any(is_same) {
                    operations.push(operation);
                }
            }
        }
        operations
    }

    fn operation(&self, element: Element<'a>, owner: &'a str) -> Operation<'a> {
        let mut settings = Settings::default();
        for (name, value) in element.attributes().filter(|(name, _)| !["name", "id-ref"].contains(name)) {
            settings.add(name, value, owner);
        }
        let resolve = |set: Element<'a>| self.resolved(set);
        settings.add_sets(element.children("meta_attributes").map(resolve).collect(), owner, &resolve);
        let mut options = Settings::default();
        options.add_sets(element.children("instance_attributes").map(resolve).collect(), owner, &resolve);
        let interval_ms = element.attribute("interval").and_then(milliseconds).unwrap_or(0);
        if interval_ms == 0 {
            settings.get("interval");
        }
        let name = element.attribute("name").unwrap_or_default();
        Operation { name, interval_ms, settings, options }
    }
}
