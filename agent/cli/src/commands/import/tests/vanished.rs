//! Checks that the import drops nothing silently.
//!
//! Every resource, constraint and setting of a Pacemaker configuration (a CIB) must appear in the generated
//! `cluster.toml` or in a message. This module parses the CIB independently, so that it cannot share a bug
//! with the import.

use std::collections::{BTreeMap, BTreeSet};

use palisade_config::Cluster;
use roxmltree::{Document, Node};

/// Pacemaker settings that the generated file expresses under another name.
const RENAMED_SETTINGS: [&str; 17] = [
    "allow-migrate",
    "priority",
    "hypervisor",
    "promotable",
    "master",
    "pcmk_host_list",
    "pcmk_host_map",
    "pcmk_host_check",
    "pcmk_host_argument",
    "hostname",
    "ssl",
    "privlvl",
    "cipher",
    "hexadecimal_kg",
    "password",
    "passwd",
    "ipport",
];

/// The generated file and the messages, indexed for searching.
struct ImportOutput<'a> {
    text: &'a str,
    /// The words of `text`.
    words: BTreeSet<&'a str>,
    /// Each message with its words.
    messages: Vec<(&'a str, BTreeSet<&'a str>)>,
    cluster: Cluster,
    /// Maps the id of each resource to the line in `text` that the resource was converted to, and to the name
    /// of the workload that contains that line. The name is `None` if the workload is commented out.
    parts: BTreeMap<&'a str, (&'a str, Option<&'a str>)>,
}

fn split_words(text: &str) -> BTreeSet<&str> {
    text.split(|character: char| !character.is_alphanumeric() && !"_-.:#".contains(character))
        .flat_map(|word| [word, word.trim_matches(['.', ':'])])
        .collect()
}

impl<'a> ImportOutput<'a> {
    fn new(text: &'a str, messages: &'a [String]) -> Self {
        let cluster = Cluster::parse(text, "x").unwrap_or_else(|error| panic!("{error}\n{text}"));
        assert!(cluster.hazards.is_empty(), "{:?}\n{text}", cluster.hazards);

        let mut parts = BTreeMap::new();
        let mut workload = None;
        for line in text.lines() {
            let trimmed = line.trim_start();
            if let Some(name) = trimmed.strip_prefix("name = \"") {
                workload = name.strip_suffix('"');
            } else if trimmed.starts_with('#') && !trimmed.starts_with("# ") {
                workload = None;
            }
            let is_part = line.trim_start_matches('#').starts_with("  ");
            // The comment at the end of a part begins with the id of its resource.
            if is_part && let Some((_, comment)) = line.rsplit_once("# ") {
                let comment = line
                    .split_once(": write this part by hand")
                    .map_or(comment, |(start, _)| start.rsplit_once("# ").unwrap().1);
                parts.insert(comment.split(": ").next().unwrap(), (line, workload));
            }
        }
        let messages = messages.iter().map(|message| (message.as_str(), split_words(message))).collect();
        Self { text, words: split_words(text), messages, cluster, parts }
    }

    /// Whether one message has all of these words.
    fn has_message_with(&self, required_words: &[&str]) -> bool {
        self.messages.iter().any(|(_, words)| required_words.iter().all(|word| words.contains(word)))
    }

    /// Whether the id appears in the file or in a message.
    fn mentions(&self, id: &str) -> bool {
        self.words.contains(id) || self.has_message_with(&[id])
    }

    /// Returns the workload that contains a resource, unless that workload is commented out.
    fn workload(&self, id: &str) -> Option<&palisade_config::Workload> {
        let name = self.parts.get(id)?.1?;
        self.cluster.workloads.iter().find(|workload| workload.name == name)
    }
}

fn descendants_named<'a>(node: Node<'a, 'a>, tag: &'static str) -> impl Iterator<Item = Node<'a, 'a>> {
    node.descendants().filter(move |descendant| descendant.has_tag_name(tag))
}

fn id<'a>(node: Node<'a, 'a>) -> &'a str {
    node.attribute("id").unwrap_or_default()
}

/// Describes each element of the CIB that appears neither in the generated `text` nor in a message.
pub(super) fn find_vanished_elements(xml: &str, text: &str, messages: &[String]) -> BTreeSet<String> {
    let document = Document::parse(xml).unwrap();
    let root = document.root_element();
    let output = ImportOutput::new(text, messages);
    let mut vanished = BTreeSet::new();
    let mut check = |is_present: bool, element: &str, owner: &str| {
        if !is_present {
            vanished.insert(format!("{element} of {owner}"));
        }
    };
    let Some(configuration) = descendants_named(root, "configuration").next() else { return vanished };
    let section = |name: &'static str| {
        let section = configuration.children().find(|section| section.has_tag_name(name));
        section.into_iter().flat_map(|section| section.children()).filter(Node::is_element)
    };

    for pair in section("crm_config").flat_map(|set| descendants_named(set, "nvpair")) {
        let name = pair.attribute("name").unwrap_or_default();
        check(
            ["cluster-name", "symmetric-cluster"].contains(&name) || output.has_message_with(&[name]),
            name,
            "the cluster",
        );
    }

    for node in section("nodes") {
        let name = node.attribute("uname").unwrap_or_default();
        check(output.mentions(name), "node", name);
        if node.attribute("type") == Some("remote") {
            continue;
        }
        for pair in descendants_named(node, "nvpair") {
            let setting = pair.attribute("name").unwrap_or_default();
            check(output.has_message_with(&[setting, name]), setting, name);
        }
    }

    for resource in section("resources") {
        let is_used_template = descendants_named(root, "primitive")
            .any(|primitive| primitive.attribute("template") == resource.attribute("id"));
        check(is_used_template || output.mentions(id(resource)), resource.tag_name().name(), id(resource));
        for primitive in descendants_named(resource, "primitive") {
            check(output.mentions(id(primitive)), "primitive", id(primitive));
            for (name, owner) in find_vanished_settings(configuration, resource, primitive, &output) {
                check(false, name, owner);
            }
        }
    }

    for constraint in section("constraints") {
        check(output.mentions(id(constraint)), constraint.tag_name().name(), id(constraint));
        // The import must report these attributes as left out. The exception is
        // `resource-discovery="exclusive"`, which the workload's `hosts` expresses.
        let attributes = constraint.attributes().filter(|attribute| match attribute.name() {
            "influence" => true,
            "resource-discovery" => attribute.value() != "exclusive",
            _ => false,
        });
        for attribute in attributes {
            let mut messages = output.messages.iter().filter(|(_, words)| words.contains(id(constraint)));
            check(
                messages.any(|(message, _)| message.contains("left out")),
                attribute.name(),
                id(constraint),
            );
        }
        check(is_constraint_obeyed(constraint, &output), "effect", id(constraint));
    }

    for level in section("fencing-topology") {
        if output.has_message_with(&[id(level)]) {
            continue;
        }
        for device in level.attribute("devices").unwrap_or_default().split(',') {
            check(output.mentions(device.trim()), device, id(level));
        }
    }

    for element in section("acls").chain(section("alerts")) {
        check(output.has_message_with(&[id(element)]), element.tag_name().name(), id(element));
    }

    for tag in section("tags") {
        let constraint_elements = section("constraints").flat_map(|constraint| constraint.descendants());
        let mut attributes = constraint_elements.flat_map(|element| element.attributes());
        check(
            attributes.any(|attribute| attribute.value() == id(tag)) || output.has_message_with(&[id(tag)]),
            "tag",
            id(tag),
        );
    }
    vanished
}

/// Returns the settings of a primitive (a single Pacemaker resource) that are neither in the generated file
/// nor in a message, each with the primitive's id. This includes the settings that the primitive inherits
/// from its template and its group.
fn find_vanished_settings<'a>(
    configuration: Node<'a, 'a>,
    resource: Node<'a, 'a>,
    primitive: Node<'a, 'a>,
    output: &ImportOutput<'_>,
) -> Vec<(&'a str, &'a str)> {
    let line = output.parts.get(id(primitive)).map(|(line, _)| *line);
    let template = descendants_named(configuration, "template")
        .find(|template| Some(id(*template)) == primitive.attribute("template"));
    let owners: Vec<Node<'_, '_>> = [primitive].into_iter().chain(template).chain([resource]).collect();
    let is_fence_device = owners.iter().any(|owner| owner.attribute("class") == Some("stonith"))
        && output.text.contains(&format!("name = \"{}", id(primitive)));
    // A primitive that was left out completely has a message of its own, so its settings are not checked.
    let Some(line) = line.or(is_fence_device.then_some(output.text)) else { return Vec::new() };
    let owner_ids: Vec<&str> = owners.iter().map(|owner| id(*owner)).collect();
    let is_reported =
        |setting: &str| owner_ids.iter().any(|owner| output.has_message_with(&[setting, owner]));
    let mut vanished = Vec::new();

    let resolve_reference = |set: Node<'a, 'a>| {
        let referenced =
            configuration.descendants().find(|other| Some(id(*other)) == set.attribute("id-ref"));
        referenced.unwrap_or(set)
    };
    let sets = owners
        .iter()
        .flat_map(|owner| owner.children())
        .filter(|set| set.tag_name().name().ends_with("attributes") || set.has_tag_name("utilization"));
    let mut values: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for pair in sets.flat_map(|set| descendants_named(resolve_reference(set), "nvpair")) {
        let [name, value] = ["name", "value"].map(|name| pair.attribute(name).unwrap_or_default());
        values.entry(name).or_default().push(value);
    }
    for (name, values) in values {
        // If a setting is given several times, only one value takes effect, so any of the values counts.
        let is_written =
            line.contains(name) || values.iter().any(|value| line.contains(value) || is_reported(value));
        if !(is_written || RENAMED_SETTINGS.contains(&name) || is_reported(name)) {
            vanished.push((name, id(primitive)));
        }
    }

    for owner in &owners {
        let operations = owner.children().filter(|list| list.has_tag_name("operations"));
        let actions = operations.flat_map(|list| descendants_named(list, "op"));
        // An action of the template has no effect if the primitive defines it too.
        let is_effective = |action: Node<'_, '_>| {
            let is_same = |name: &str, own: Node<'_, '_>| own.attribute(name) == action.attribute(name);
            let mut own = descendants_named(primitive, "op");
            *owner == primitive || !own.any(|own| is_same("name", own) && is_same("interval", own))
        };
        for action in actions.filter(|action| is_effective(*action)) {
            let name = action.attribute("name").unwrap_or_default();
            let settings = action.attributes().map(|attribute| (attribute.name(), attribute.value()));
            let nested_settings =
                descendants_named(action, "nvpair").filter_map(|pair| Some((pair.attribute("name")?, "")));
            for (setting, value) in settings.chain(nested_settings) {
                let needs_no_import =
                    ["id", "name"].contains(&setting) || (setting == "interval" && value.starts_with('0'));
                let is_written = setting == "timeout" && line.contains(&format!("{name}_timeout"));
                if !(needs_no_import
                    || is_written
                    || is_reported(setting)
                    || (is_fence_device && is_reported(name)))
                {
                    vanished.push((setting, id(primitive)));
                }
            }
        }
    }
    vanished
}

/// Whether the generated workloads obey a constraint between two resources, or between a resource and a node.
/// A constraint that a message mentions counts as obeyed.
fn is_constraint_obeyed(constraint: Node<'_, '_>, output: &ImportOutput<'_>) -> bool {
    let attribute = |name: &str| constraint.attribute(name).unwrap_or_default();
    let workload = |name: &str| output.workload(attribute(name));
    if output.has_message_with(&[id(constraint)]) {
        return true;
    }
    match (constraint.tag_name().name(), attribute("score")) {
        ("rsc_location", "-INFINITY") => {
            let host = output.cluster.host_named(attribute("node")).map(|host| host.id);
            workload("rsc").is_none_or(|workload| host.is_none_or(|host| !workload.hosts.contains(&host)))
        }
        ("rsc_colocation", "INFINITY") => workload("rsc").is_none_or(|dependent| {
            !constraint.has_attribute("with-rsc") || workload("with-rsc").is_some_and(|target| dependent.id == target.id)
                // The resource in `with-rsc` may be a group, whose id is not the id of any part.
                || !output.parts.contains_key(attribute("with-rsc"))
        }),
        ("rsc_colocation", "-INFINITY") => match (workload("rsc"), workload("with-rsc")) {
            (Some(dependent), Some(target)) => dependent.anti_affinity.is_some() && dependent.anti_affinity == target.anti_affinity,
            _ => true,
        },
        ("rsc_order", _) => match (workload("first"), workload("then")) {
            (Some(first), Some(then)) => first.id == then.id || then.start_after.contains(&first.id),
            _ => true,
        },
        _ => true,
    }
}
