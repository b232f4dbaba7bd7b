//! Converts Pacemaker's XML configuration (the CIB) into the text of `cluster.toml`, and collects messages
//! about everything that is different or left out.
//!
//! The message constants are templates. [`ImportMessages::add`] explains their syntax.

use palisade_proto::MAX_HOSTS;
use roxmltree::{Document, Node, ParsingOptions};

use super::cib::{self, Cib};
use super::config_file::ImportedConfig;
use super::element::{CibElement, ReadTracker};
use super::messages::{ImportMessages, Severity};
use super::toml_format::sanitize_name;
use super::values::{is_false, is_true};
use super::{devices, unconverted, valid_config, workloads};

/// The maximum number of XML nodes. That is several hundred times the size of a large CIB, and takes about
/// 100 MB of memory.
const ELEMENTS_MAX: u32 = 1_000_000;

const NO_FENCING: &str = "Pacemaker ran without fencing ({}). Palisade starts the workloads of a failed host elsewhere only after a fence device has confirmed that the host is off";
const RESOURCES_SUSPENDED: &str = "Pacemaker is in maintenance mode, or stops all resources ({}). Palisade starts all workloads of the new file";
const QUORUM_POLICY: &str = "{} was left out. A host without quorum keeps its workloads running until it is fenced, unless the cluster has a [watchdog] or a device that isolates hosts. To stop them instead, set on_quorum_loss = \"stop\" in [cluster]";
const WITNESS: &str = "a cluster of two hosts needs a witness on a third machine. See [witness] in `man 5 palisade.toml`, and run `palisade keygen witness` to create its key";
const NOT_A_MEMBER: &str = "node<|s> {} <was|were> left out, because <it is not a member|they are not members> of the cluster. Palisade has no remote nodes, so every host runs the Palisade agent";
const DUPLICATE_NODE: &str =
    "a duplicate entry for node<|s> {} <was|were> left out, because host names must be unique";
const STANDBY: &str = "host<|s> {} <is|are> in standby in Pacemaker. After the new cluster has started, run `palisade host drain` for <it|each>";
const MAINTENANCE: &str = "host<|s> {} <is|are> in maintenance in Pacemaker. After the new cluster has started, run `palisade maintenance on` for <it|each>";
const NO_DEVICE: &str = "host<|s> {} <has|have> no fence device, so no other host can power <it|them> off. Run `palisade describe` on <this host|each of these hosts> to print a [[device]] for its BMC";
const DEPENDENCY_DISABLED: &str = "workload<|s> {} <starts|start> without waiting for the workloads in brackets, which are commented out. Once these are in use, add their names to `start_after`";
const ONLY_AT_START: &str = "workload<|s> {} <waits|wait> for the workloads in brackets only when <it starts|they start>. If those stop later, <it keeps|they keep> running";
const EXAMPLE: &str = "the values marked EXAMPLE in the new file are placeholders. Run `palisade init NAME HOST... --from-pacemaker` to find the real values and copy the passwords and certificates";

/// The messages that `palisade init` omits, because it performs or reports these steps itself.
pub(super) const MESSAGES_HANDLED_BY_INIT: [&str; 6] = [
    EXAMPLE,
    WITNESS,
    NO_DEVICE,
    devices::SECRETS_MESSAGE,
    devices::NO_ADDRESS_MESSAGE,
    devices::CERTIFICATE_MESSAGE,
];

#[derive(Debug)]
pub(crate) struct Imported {
    pub(crate) text: String,
    /// One line for each note to the administrator, the most severe first.
    pub(crate) messages: Vec<String>,
}

/// Converts a whole CIB, or just its `<configuration>` element.
pub(crate) fn import_cib(xml: &str) -> Result<Imported, String> {
    let document = parse(xml)?;
    let tracker = ReadTracker::default();
    let (_, text, messages) = convert_document(&document, &tracker)?;
    Ok(Imported { text, messages: messages.lines() })
}

pub(super) fn parse(xml: &str) -> Result<Document<'_>, String> {
    let options = ParsingOptions { nodes_limit: ELEMENTS_MAX, ..ParsingOptions::default() };
    Document::parse_with_options(xml, options).map_err(|error| format!("the input is not valid XML: {error}"))
}

/// Returns the new configuration, its text, and the messages about it.
pub(super) fn convert_document<'a>(
    document: &'a Document<'a>,
    tracker: &'a ReadTracker,
) -> Result<(ImportedConfig<'a>, String, ImportMessages), String> {
    let mut messages = ImportMessages::default();
    let cib = cib::read(CibElement::new(configuration(document)?, tracker), &mut messages)?;
    let hosts = member_names(&cib, &mut messages)?;
    let workloads = workloads::convert_workloads(&cib, &hosts, &mut messages)?;
    let devices = devices::convert_devices(&cib, &hosts, &mut messages);
    let uses_watchdog = devices.uses_watchdog || cib.properties.mark_used_if("have-watchdog", is_true);
    let name = cib.properties.get_and_mark_used("cluster-name").unwrap_or_default();
    let mut draft = ImportedConfig {
        name,
        hosts,
        uses_watchdog,
        devices: devices.devices,
        secrets: devices.secrets,
        workloads,
    };
    let text = valid_config::render_valid_config(&mut draft, &mut messages);
    report_cluster_properties(&cib, &mut messages);
    report_hosts(&cib, &draft, &mut messages);
    report_dependencies(&draft, &mut messages);
    messages.add(Severity::ManualStep, EXAMPLE, "");
    unconverted::report(&cib, &mut messages);
    Ok((draft, text, messages))
}

fn configuration<'a>(document: &'a Document<'a>) -> Result<Node<'a, 'a>, String> {
    let root = document.root_element();
    if root.has_tag_name("configuration") {
        return Ok(root);
    }
    // Some tools wrap the CIB in an element of their own.
    let Some(cib) = root.descendants().find(|element| element.has_tag_name("cib")) else {
        let root_tag: String = root.tag_name().name().chars().take(40).collect();
        return Err(format!(
            "the input is not a Pacemaker CIB, because it begins with <{root_tag}> instead of <cib>"
        ));
    };
    let configuration = cib.children().find(|inner| inner.has_tag_name("configuration"));
    configuration.ok_or_else(|| "this CIB has no <configuration>".to_owned())
}

/// Returns the names of the cluster's members, without remote nodes and duplicates.
fn member_names<'a>(cib: &Cib<'a>, messages: &mut ImportMessages) -> Result<Vec<&'a str>, String> {
    let mut hosts: Vec<&str> = Vec::new();
    for node in &cib.nodes {
        node.element.mark_used();
        if !node.is_member {
            messages.add(Severity::PlacementDiffers, NOT_A_MEMBER, node.name);
            node.element.mark_reported();
        } else if hosts.iter().any(|host| host.eq_ignore_ascii_case(node.name)) {
            // Reinstalling a node leaves its old entry in the CIB.
            messages.add_with_detail(Severity::UnneededSetting, DUPLICATE_NODE, node.name, node.element.id());
            node.element.mark_reported();
        } else {
            hosts.push(node.name);
        }
    }
    if hosts.is_empty() {
        return Err("this CIB has no nodes. Save it on a running host of the Pacemaker cluster".to_owned());
    }
    if hosts.len() > MAX_HOSTS {
        return Err(format!(
            "this CIB has {} nodes, and a Palisade cluster has at most {MAX_HOSTS} hosts",
            hosts.len()
        ));
    }
    Ok(hosts)
}

/// Reports the cluster-wide Pacemaker options whose effect Palisade does not reproduce.
fn report_cluster_properties(cib: &Cib<'_>, messages: &mut ImportMessages) {
    let is_set = |policy: Option<&str>| policy.is_some();
    for (severity, name, applies, text) in [
        (Severity::FencingMissing, "stonith-enabled", is_false as fn(Option<&str>) -> bool, NO_FENCING),
        (Severity::FencingMissing, "fencing-enabled", is_false, NO_FENCING),
        (Severity::ServiceNotImported, "maintenance-mode", is_true, RESOURCES_SUSPENDED),
        (Severity::ServiceNotImported, "stop-all-resources", is_true, RESOURCES_SUSPENDED),
        (Severity::PlacementDiffers, "no-quorum-policy", is_set, QUORUM_POLICY),
        (Severity::ManualStep, "have-watchdog", is_true, devices::WATCHDOG_USED_MESSAGE),
    ] {
        if cib.properties.mark_used_if(name, applies) {
            messages.add(severity, text, name);
        }
    }
}

/// Reports a missing witness, hosts in standby or maintenance, and hosts without a fence device.
fn report_hosts(cib: &Cib<'_>, draft: &ImportedConfig<'_>, messages: &mut ImportMessages) {
    if draft.hosts.len() == 2 {
        messages.add(Severity::ManualStep, WITNESS, "");
    }
    for node in cib.nodes.iter().filter(|node| node.is_member) {
        for (name, text) in [("standby", STANDBY), ("maintenance", MAINTENANCE)] {
            if node.attributes.mark_used_if(name, is_true) {
                messages.add(Severity::ManualStep, text, node.name);
            }
        }
    }
    for host in &draft.hosts {
        let mut devices = draft.devices.iter().filter(|device| device.disabled_reasons.is_empty());
        if !devices.any(|device| device.target_host == sanitize_name(host)) {
            messages.add(Severity::FencingMissing, NO_DEVICE, host);
        }
    }
}

/// Reports how each `start_after` dependency differs from Pacemaker's order constraint.
fn report_dependencies(draft: &ImportedConfig<'_>, messages: &mut ImportMessages) {
    for workload in &draft.workloads {
        for dependency in
            workload.start_after.iter().filter_map(|dependency| draft.workloads.get(*dependency))
        {
            let is_effective =
                dependency.disabled_reasons.is_empty() || !workload.disabled_reasons.is_empty();
            let text = if is_effective { ONLY_AT_START } else { DEPENDENCY_DISABLED };
            messages.add_with_detail(Severity::PlacementDiffers, text, &workload.name, &dependency.name);
        }
    }
}
