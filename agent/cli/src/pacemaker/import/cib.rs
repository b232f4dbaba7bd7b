//! Parses Pacemaker's XML configuration (the CIB) into nodes, resources and constraints, with references and
//! inheritance resolved.
//!
//! Names and defaults follow "Pacemaker Explained" and the schemas in `xml/` of Pacemaker's sources. Reading
//! an element or a setting marks it as used, so that the import can later report everything that it has
//! ignored.

use std::cell::Cell;
use std::collections::HashMap;
use std::rc::Rc;

use super::constraints::Constraints;
use super::element::CibElement;
use super::messages::ImportMessages;
use super::settings::CibSettings;
use super::values::{is_false, is_true, parse_duration_ms};

/// The maximum number of primitives, including those in groups and clones. That is 16 parts for each of 256
/// workloads.
const PRIMITIVES_MAX: usize = 4096;

/// A configuration, with the references between its elements resolved.
#[derive(Debug)]
pub(super) struct Cib<'a> {
    pub(super) configuration: CibElement<'a>,
    pub(super) properties: CibSettings<'a>,
    pub(super) nodes: Vec<CibNode<'a>>,
    pub(super) resources: Vec<Resource<'a>>,
    pub(super) constraints: Constraints<'a>,
    pub(super) fencing_levels: Vec<CibElement<'a>>,
    pub(super) defaults: Defaults<'a>,
}

/// The default settings for all resources (`rsc_defaults`) and all operations (`op_defaults`).
#[derive(Clone, Debug, Default)]
pub(super) struct Defaults<'a> {
    pub(super) meta: Rc<CibSettings<'a>>,
    pub(super) operations: Rc<CibSettings<'a>>,
}

#[derive(Debug)]
pub(super) struct CibNode<'a> {
    pub(super) element: CibElement<'a>,
    pub(super) name: &'a str,
    /// False for remote nodes and other nodes that are not full cluster members.
    pub(super) is_member: bool,
    pub(super) attributes: CibSettings<'a>,
    pub(super) utilization: CibSettings<'a>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResourceKind {
    Primitive,
    Group,
    Clone,
    Promotable,
    Bundle,
}

#[derive(Debug)]
pub(super) struct Resource<'a> {
    pub(super) element: CibElement<'a>,
    pub(super) id: &'a str,
    pub(super) kind: ResourceKind,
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
    pub(super) options: CibSettings<'a>,
    pub(super) meta: CibSettings<'a>,
    pub(super) utilization: CibSettings<'a>,
    pub(super) operations: Vec<Operation<'a>>,
    operation_defaults: Rc<CibSettings<'a>>,
    /// Set once a message says that the whole primitive was left out. Its individual settings are then not
    /// reported.
    pub(super) is_reported_as_omitted: Cell<bool>,
}

/// An `<op>` element: the settings for one action of a resource, such as `start` or `monitor`.
#[derive(Debug)]
pub(super) struct Operation<'a> {
    pub(super) name: &'a str,
    interval_ms: u64,
    pub(super) settings: CibSettings<'a>,
    pub(super) options: CibSettings<'a>,
}

impl Resource<'_> {
    /// Whether this is a single-primary DRBD resource, which Palisade supports natively.
    pub(super) fn is_drbd(&self) -> bool {
        let [primitive] = self.primitives.as_slice() else { return false };
        let has_one_primary = ["promoted-max", "master-max"]
            .iter()
            .all(|name| primitive.meta.peek(name).is_none_or(|maximum| maximum == "1"));
        self.kind == ResourceKind::Promotable && primitive.is_drbd() && has_one_primary
    }
}

impl Primitive<'_> {
    pub(super) fn is_drbd(&self) -> bool {
        self.agent_name() == "ocf:linbit:drbd" && self.options.peek("drbd_resource").is_some()
    }

    /// Returns the resource agent as `crm` and `pcs` write it, such as `ocf:heartbeat:IPaddr2`.
    pub(super) fn agent_name(&self) -> String {
        let parts = [self.class, self.provider, self.agent].into_iter().filter(|part| !part.is_empty());
        parts.collect::<Vec<_>>().join(":")
    }

    pub(super) fn is_fence_device(&self) -> bool {
        self.class == "stonith"
    }

    /// Returns the timeout of the action `name`, from its operation or else from the defaults.
    pub(super) fn timeout_ms(&self, name: &str) -> Option<u64> {
        let applies = |operation: &&Operation<'_>| {
            operation.name == name
                && operation.interval_ms == 0
                && !is_false(operation.settings.peek("enabled"))
        };
        let explicit = self
            .operations
            .iter()
            .find(applies)
            .and_then(|operation| operation.settings.get_and_mark_used("timeout"));
        explicit
            .or_else(|| self.operation_defaults.get_and_mark_used("timeout"))
            .and_then(parse_duration_ms)
            .filter(|ms| *ms > 0)
    }
}

/// Parses the `<configuration>` element of a CIB.
pub(super) fn read<'a>(
    configuration: CibElement<'a>,
    messages: &mut ImportMessages,
) -> Result<Cib<'a>, String> {
    configuration.mark_used();
    let elements =
        configuration.descendants().map(|element| ((element.tag(), element.id()), element)).collect();
    let mut reader = CibReader { configuration, elements, defaults: Defaults::default() };
    reader.defaults = Defaults {
        meta: Rc::new(reader.section_settings("rsc_defaults", "meta_attributes")),
        operations: Rc::new(reader.section_settings("op_defaults", "meta_attributes")),
    };
    let resources = reader.resources()?;
    let nodes = reader.nodes();
    let cib = Cib {
        configuration,
        properties: reader.section_settings("crm_config", "cluster_property_set"),
        constraints: Constraints::read(&reader, &resources, &nodes, messages)?,
        nodes,
        resources,
        fencing_levels: reader.section("fencing-topology").collect(),
        defaults: reader.defaults,
    };
    // The sections themselves are never reported as ignored. The elements in them are tracked individually.
    configuration.untracked_children().for_each(CibElement::mark_used);
    Ok(cib)
}

pub(super) struct CibReader<'a> {
    configuration: CibElement<'a>,
    /// All elements by tag and id, for resolving references.
    elements: HashMap<(&'a str, &'a str), CibElement<'a>>,
    defaults: Defaults<'a>,
}

impl<'a> CibReader<'a> {
    pub(super) fn section(&self, name: &'static str) -> impl Iterator<Item = CibElement<'a>> + use<'a> {
        self.configuration.child(name).into_iter().flat_map(CibElement::untracked_children)
    }

    pub(super) fn element(&self, tag: &'a str, id: &'a str) -> Option<CibElement<'a>> {
        self.elements.get(&(tag, id)).copied()
    }

    /// Returns the element that `element` refers to with `id-ref`, or else `element` itself.
    pub(super) fn resolve(&self, element: CibElement<'a>) -> CibElement<'a> {
        let target = element.attribute("id-ref").and_then(|id| self.element(element.tag(), id));
        target.inspect(|target| target.mark_used()).unwrap_or(element)
    }

    /// Merges the name-value sets with the given `tag` from all `owners`. Earlier owners take precedence.
    fn settings(&self, owners: &[CibElement<'a>], tag: &'static str) -> CibSettings<'a> {
        let mut settings = CibSettings::default();
        for owner in owners {
            let sets = owner.children(tag).map(|set| self.resolve(set)).collect();
            settings.add_sets(sets, owner.id(), &|pair| self.resolve(pair));
        }
        settings
    }

    fn section_settings(&self, section: &'static str, tag: &'static str) -> CibSettings<'a> {
        self.settings(&self.configuration.child(section).into_iter().collect::<Vec<_>>(), tag)
    }

    fn nodes(&self) -> Vec<CibNode<'a>> {
        let node = |element: CibElement<'a>| CibNode {
            element,
            name: element.attribute("uname").filter(|name| !name.is_empty()).unwrap_or(element.id()),
            is_member: element.attribute("type").is_none_or(|kind| ["member", "normal"].contains(&kind)),
            attributes: self.settings(&[element], "instance_attributes"),
            utilization: self.settings(&[element], "utilization"),
        };
        self.section("nodes").filter(|element| element.tag() == "node").map(node).collect()
    }

    fn resources(&self) -> Result<Vec<Resource<'a>>, String> {
        let all_elements = self.section("resources").flat_map(CibElement::descendants);
        if all_elements.filter(|element| element.tag() == "primitive").count() > PRIMITIVES_MAX {
            return Err(format!(
                "the CIB has more than {PRIMITIVES_MAX} resources. A Palisade cluster runs at most 256 workloads"
            ));
        }
        Ok(self.section("resources").filter_map(|element| self.resource(element)).collect())
    }

    fn resource(&self, element: CibElement<'a>) -> Option<Resource<'a>> {
        let is_promotable = || {
            let meta = self.settings(&[element], "meta_attributes");
            is_true(meta.get_and_mark_used("promotable")) || is_true(meta.get_and_mark_used("master"))
        };
        let kind = match element.tag() {
            "primitive" => ResourceKind::Primitive,
            "group" => ResourceKind::Group,
            "clone" if is_promotable() => ResourceKind::Promotable,
            "clone" => ResourceKind::Clone,
            "master" => ResourceKind::Promotable,
            "bundle" => ResourceKind::Bundle,
            _ => return None,
        };
        let primitives = element.descendants().filter(|inner| inner.tag() == "primitive");
        let primitives = primitives.map(|primitive| self.primitive(primitive, element)).collect();
        Some(Resource { element, id: element.id(), kind, primitives })
    }

    /// Parses a primitive. A setting that it lacks is inherited from its template, then from the enclosing
    /// resource `outer`, then from the defaults.
    fn primitive(&self, primitive: CibElement<'a>, outer: CibElement<'a>) -> Primitive<'a> {
        let template = primitive.attribute("template");
        let inherited = template.and_then(|id| self.element("template", id));
        let mut owners: Vec<CibElement<'a>> = [primitive].into_iter().chain(inherited).collect();
        for owner in &owners {
            owner.mark_used();
        }
        let inherited_attribute = |name: &str| owners.iter().find_map(|owner| owner.attribute(name));
        let [class, provider, agent] =
            ["class", "provider", "type"].map(|name| inherited_attribute(name).unwrap_or_default());
        let description = inherited_attribute("description");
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
            is_reported_as_omitted: Cell::new(false),
        }
    }

    /// Collects the operations of a primitive and its template. The primitive's operation overrides a
    /// template's with the same name and interval.
    fn operations(&self, owners: &[CibElement<'a>]) -> Vec<Operation<'a>> {
        let mut operations: Vec<Operation<'a>> = Vec::new();
        for owner in owners {
            let declared = owner.children("operations").flat_map(|list| self.resolve(list).children("op"));
            let overriding_count = operations.len();
            for element in declared.map(|operation| self.resolve(operation)) {
                let operation = self.operation(element, owner.id());
                let is_same = |other: &Operation<'_>| {
                    (other.name, other.interval_ms) == (operation.name, operation.interval_ms)
                };
                if !operations.iter().take(overriding_count).any(is_same) {
                    operations.push(operation);
                }
            }
        }
        operations
    }

    fn operation(&self, element: CibElement<'a>, owner: &'a str) -> Operation<'a> {
        let mut settings = CibSettings::default();
        for (name, value) in element.attributes().filter(|(name, _)| !["name", "id-ref"].contains(name)) {
            settings.add(name, value, owner);
        }
        let resolve = |set: CibElement<'a>| self.resolve(set);
        settings.add_sets(element.children("meta_attributes").map(resolve).collect(), owner, &resolve);
        let mut options = CibSettings::default();
        options.add_sets(element.children("instance_attributes").map(resolve).collect(), owner, &resolve);
        let interval_ms = element.attribute("interval").and_then(parse_duration_ms).unwrap_or(0);
        if interval_ms == 0 {
            settings.get_and_mark_used("interval");
        }
        let name = element.attribute("name").unwrap_or_default();
        Operation { name, interval_ms, settings, options }
    }
}
