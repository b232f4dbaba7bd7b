//! Compares a CIB with what the import made of it: every resource, constraint and setting must be in the new file, or in a message.
//!
//! Reads the CIB by itself, so that it does not share a fault with the import.

use std::collections::{BTreeMap, BTreeSet};

use palisade_config::Cluster;
use roxmltree::{Document, Node};

/// Settings that are obeyed by a table of the new file, under another name.
const TRANSLATED: [&str; 17] = [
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

struct Output<'a> {
    text: &'a str,
    words: BTreeSet<&'a str>,
    messages: Vec<(&'a str, BTreeSet<&'a str>)>,
    cluster: Cluster,
    /// The line of each part, by the id of its resource; and its workload, if that is in use.
    parts: BTreeMap<&'a str, (&'a str, Option<&'a str>)>,
}

fn words(text: &str) -> BTreeSet<&str> {
    text.split(|letter: char| !letter.is_alphanumeric() && !"_-.:#".contains(letter))
        .flat_map(|word| [word, word.trim_matches(['.', ':'])])
        .collect()
}

impl<'a> Output<'a> {
    fn new(text: &'a str, messages: &'a [String]) -> Self {
        let cluster = Cluster::parse(text, "x").unwrap_or_else(|error| panic!("{error}\n{text}"));
        assert!(cluster.hazards.is_empty(), "{:?}\n{text}", cluster.hazards);
        let (mut parts, mut workload) = (BTreeMap::new(), None);
        for line in text.lines() {
            let used = line.trim_start();
            if let Some(name) = used.strip_prefix("name = \"") {
                workload = name.strip_suffix('"');
            } else if used.starts_with('#') && !used.starts_with("# ") {
                workload = None;
            }
            let is_part = line.trim_start_matches('#').starts_with("  ");
            if let Some((_, comment)) = line.rsplit_once("# ").filter(|_| is_part) {
                let comment = line
                    .split_once(": write this part by hand")
                    .map_or(comment, |(start, _)| start.rsplit_once("# ").unwrap().1);
                parts.insert(comment.split(": ").next().unwrap(), (line, workload));
            }
        }
        let messages = messages.iter().map(|message| (message.as_str(), words(message))).collect();
        Self { text, words: words(text), messages, cluster, parts }
    }

    /// Whether one message has all of these words.
    fn told(&self, all: &[&str]) -> bool {
        self.messages.iter().any(|(_, words)| all.iter().all(|word| words.contains(word)))
    }

    fn known(&self, id: &str) -> bool {
        self.words.contains(id) || self.told(&[id])
    }

    /// The workload in use that contains a resource.
    fn workload(&self, id: &str) -> Option<&palisade_config::Workload> {
        let name = self.parts.get(id)?.1?;
        self.cluster.workloads.iter().find(|workload| workload.name == name)
    }
}

fn inner<'a>(node: Node<'a, 'a>, tag: &'static str) -> impl Iterator<Item = Node<'a, 'a>> {
    node.descendants().filter(move |inner| inner.has_tag_name(tag))
}

fn id<'a>(node: Node<'a, 'a>) -> &'a str {
    node.attribute("id").unwrap_or_default()
}

/// What is neither in the new file nor in a message.
pub(super) fn vanished(xml: &str, text: &str, messages: &[String]) -> BTreeSet<String> {
    let document = Document::parse(xml).unwrap();
    let root = document.root_element();
    let output = Output::new(text, messages);
    let mut vanished = BTreeSet::new();
    let mut check = |is_there: bool, what: &str, owner: &str| {
        if !is_there {
            vanished.insert(format!("{what} of {owner}"));
        }
    };
    let Some(configuration) = inner(root, "configuration").next() else { return vanished };
    let section = |name: &'static str| {
        let section = configuration.children().find(|section| section.has_tag_name(name));
        section.into_iter().flat_map(|section| section.children()).filter(Node::is_element)
    };
    for pair in section("crm_config").flat_map(|set| inner(set, "nvpair")) {
        let name = pair.attribute("name").unwrap_or_default();
        check(
            ["cluster-name", "symmetric-cluster"].contains(&name) || output.told(&[name]),
            name,
            "the cluster",
        );
    }
    for node in section("nodes") {
        let name = node.attribute("uname").unwrap_or_default();
        check(output.known(name), "node", name);
        for pair in inner(node, "nvpair").filter(|_| node.attribute("type") != Some("remote")) {
            let setting = pair.attribute("name").unwrap_or_default();
            check(output.told(&[setting, name]), setting, name);
        }
    }
    for resource in section("resources") {
        let used =
            inner(root, "primitive").any(|inner| inner.attribute("template") == resource.attribute("id"));
        check(used || output.known(id(resource)), resource.tag_name().name(), id(resource));
        for primitive in inner(resource, "primitive") {
            check(output.known(id(primitive)), "primitive", id(primitive));
            for (name, owner) in lost_settings(configuration, resource, primitive, &output) {
                check(false, name, owner);
            }
        }
    }
    for constraint in section("constraints") {
        check(output.known(id(constraint)), constraint.tag_name().name(), id(constraint));
        // An exclusive discovery is in `hosts`.
        let attributes = constraint.attributes().filter(|attribute| match attribute.name() {
            "influence" => true,
            "resource-discovery" => attribute.value() != "exclusive",
            _ => false,
        });
        for attribute in attributes {
            let mut told = output.messages.iter().filter(|(_, words)| words.contains(id(constraint)));
            check(told.any(|(told, _)| told.contains("left out")), attribute.name(), id(constraint));
        }
        check(has_effect(constraint, &output), "effect", id(constraint));
    }
    for level in section("fencing-topology") {
        let devices = level.attribute("devices").unwrap_or_default().split(',');
        for device in devices.filter(|_| !output.told(&[id(level)])) {
            check(output.known(device.trim()), device, id(level));
        }
    }
    for other in section("acls").chain(section("alerts")) {
        check(output.told(&[id(other)]), other.tag_name().name(), id(other));
    }
    for tag in section("tags") {
        let by_constraint = section("constraints").flat_map(|constraint| constraint.descendants());
        let mut names = by_constraint.flat_map(|element| element.attributes());
        check(names.any(|named| named.value() == id(tag)) || output.told(&[id(tag)]), "tag", id(tag));
    }
    vanished
}

/// The settings of a primitive in the new file, with those of its template and its group, that are not obeyed or named.
fn lost_settings<'a>(
    configuration: Node<'a, 'a>,
    resource: Node<'a, 'a>,
    primitive: Node<'a, 'a>,
    output: &Output<'_>,
) -> Vec<(&'a str, &'a str)> {
    let line = output.parts.get(id(primitive)).map(|(line, _)| *line);
    // One that was left out as a whole has its message.
    let template = inner(configuration, "template")
        .find(|template| Some(id(*template)) == primitive.attribute("template"));
    let owners: Vec<Node<'_, '_>> = [primitive].into_iter().chain(template).chain([resource]).collect();
    let is_fence_device = owners.iter().any(|owner| owner.attribute("class") == Some("stonith"))
        && output.text.contains(&format!("name = \"{}", id(primitive)));
    let Some(line) = line.or(is_fence_device.then_some(output.text)) else { return Vec::new() };
    let names: Vec<&str> = owners.iter().map(|owner| id(*owner)).collect();
    let told = |setting: &str| names.iter().any(|owner| output.told(&[setting, owner]));
    let mut lost = Vec::new();
    let resolved = |set: Node<'a, 'a>| {
        let meant = configuration.descendants().find(|other| Some(id(*other)) == set.attribute("id-ref"));
        meant.unwrap_or(set)
    };
    let sets = owners
        .iter()
        .flat_map(|owner| owner.children())
        .filter(|set| set.tag_name().name().ends_with("attributes") || set.has_tag_name("utilization"));
    let mut values: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for pair in sets.flat_map(|set| inner(resolved(set), "nvpair")) {
        let [name, value] = ["name", "value"].map(|name| pair.attribute(name).unwrap_or_default());
        values.entry(name).or_default().push(value);
    }
    for (name, values) in values {
        // Only one of several values has an effect.
        let is_written =
            line.contains(name) || values.iter().any(|value| line.contains(value) || told(value));
        if !(is_written || TRANSLATED.contains(&name) || told(name)) {
            lost.push((name, id(primitive)));
        }
    }
    for owner in &owners {
        let operations = owner.children().filter(|list| list.has_tag_name("operations"));
        let actions = operations.flat_map(|list| inner(list, "op"));
        // An action of the template has no effect if the primitive defines it too.
        let is_own = |action: Node<'_, '_>| {
            let is_same = |name: &str, own: Node<'_, '_>| own.attribute(name) == action.attribute(name);
            let mut own = inner(primitive, "op");
            *owner == primitive || !own.any(|own| is_same("name", own) && is_same("interval", own))
        };
        for action in actions.filter(|action| is_own(*action)) {
            let name = action.attribute("name").unwrap_or_default();
            let settings = action.attributes().map(|attribute| (attribute.name(), attribute.value()));
            let inner = inner(action, "nvpair").filter_map(|pair| Some((pair.attribute("name")?, "")));
            for (setting, value) in settings.chain(inner) {
                let is_plain =
                    ["id", "name"].contains(&setting) || (setting == "interval" && value.starts_with('0'));
                let is_written = setting == "timeout" && line.contains(&format!("{name}_timeout"));
                if !(is_plain || is_written || told(setting) || (is_fence_device && told(name))) {
                    lost.push((setting, id(primitive)));
                }
            }
        }
    }
    lost
}

/// Whether the workloads in use obey a constraint that names two resources, or a resource and a node.
fn has_effect(constraint: Node<'_, '_>, output: &Output<'_>) -> bool {
    let text = |name: &str| constraint.attribute(name).unwrap_or_default();
    let workload = |name: &str| output.workload(text(name));
    if output.told(&[id(constraint)]) {
        return true;
    }
    match (constraint.tag_name().name(), text("score")) {
        ("rsc_location", "-INFINITY") => {
            let host = output.cluster.host_named(text("node")).map(|host| host.id);
            workload("rsc").is_none_or(|workload| host.is_none_or(|host| !workload.hosts.contains(&host)))
        }
        ("rsc_colocation", "INFINITY") => workload("rsc").is_none_or(|one| {
            !constraint.has_attribute("with-rsc") || workload("with-rsc").is_some_and(|other| one.id == other.id)
                // A group lends its name to its parts.
                || !output.parts.contains_key(text("with-rsc"))
        }),
        ("rsc_colocation", "-INFINITY") => match (workload("rsc"), workload("with-rsc")) {
            (Some(one), Some(other)) => one.anti_affinity.is_some() && one.anti_affinity == other.anti_affinity,
            _ => true,
        },
        ("rsc_order", _) => match (workload("first"), workload("then")) {
            (Some(first), Some(then)) => first.id == then.id || then.start_after.contains(&first.id),
            _ => true,
        },
        _ => true,
    }
}
