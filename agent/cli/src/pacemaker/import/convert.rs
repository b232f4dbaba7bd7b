//! Makes a configuration of a CIB, and says what it leaves out. Pure.

use palisade_proto::MAX_HOSTS;
use roxmltree::{Document, Node, ParsingOptions};

use super::cib::{self, Cib};
use super::config_file::ImportedConfig;
use super::element::{CibElement, ReadTracker};
use super::messages::{ImportMessages, Severity};
use super::toml_format::sanitize_name;
use super::values::{is_false, is_true};
use super::{devices, unconverted, valid_config, workloads};

/// The most elements of a CIB: some hundred times those of a large cluster, in 100 MB of memory.
const ELEMENTS_MAX: u32 = 1_000_000;

const NO_FENCING: &str = "Pacemaker ran without fencing ({}). Palisade starts the workloads of a lost host elsewhere only after a fence device has confirmed that the host is off";
const ASLEEP: &str = "Pacemaker is in maintenance mode, or stops all resources ({}). Palisade starts all workloads of the new file";
const NO_QUORUM: &str = "{} was left out. A host without a quorum keeps its workloads running until it is fenced, unless the cluster has a [watchdog] or a device that isolates hosts. To have it stop them, write on_quorum_loss = \"stop\" into [cluster]";
const WITNESS: &str = "a cluster of two hosts needs a witness on a third machine. `man 5 palisade.toml` explains [witness], and `palisade keygen witness` makes its key";
const NO_MEMBER: &str = "node<|s> {} <was|were> left out, because <it is not a member|they are not members> of the cluster. Palisade has no remote nodes, so every host runs the Palisade agent";
const TWICE: &str = "another entry of node<|s> {} <was|were> left out, because one host has one name";
const STANDBY: &str = "host<|s> {} <is|are> in standby in Pacemaker. After the start of the new cluster, run `palisade host drain` for <it|each>";
const MAINTENANCE: &str = "host<|s> {} <is|are> in maintenance in Pacemaker. After the start of the new cluster, run `palisade maintenance on` for <it|each>";
const NO_DEVICE: &str = "host<|s> {} <has|have> no fence device, so no other host can switch <it|them> off. `palisade describe` on <this host|each of these hosts> prints a [[device]] for its BMC";
const NOT_YET: &str = "workload<|s> {} <starts|start> without waiting for the workloads in brackets, which are commented out. Once these are in use, write their names into `start_after`";
const ONLY_AT_START: &str = "workload<|s> {} <waits|wait> for the workloads in brackets only when <it starts|they start>. If those stop later, <it keeps|they keep> running";
const EXAMPLE: &str = "the values marked EXAMPLE in the new file are not real. `palisade init NAME HOST... --from-pacemaker` finds the real ones, and takes the passwords and certificates along";

/// The messages about steps that `palisade init` takes, or names by itself.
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
    /// Notes for the administrator, a line each, the weightiest first.
    pub(crate) messages: Vec<String>,
}

/// Makes a configuration of a CIB, or of its `configuration` alone.
pub(crate) fn import_cib(xml: &str) -> Result<Imported, String> {
    let document = parse(xml)?;
    let account = ReadTracker::default();
    let (_, text, messages) = convert_document(&document, &account)?;
    Ok(Imported { text, messages: messages.lines() })
}

pub(super) fn parse(xml: &str) -> Result<Document<'_>, String> {
    let options = ParsingOptions { nodes_limit: ELEMENTS_MAX, ..ParsingOptions::default() };
    Document::parse_with_options(xml, options).map_err(|error| format!("the input is not valid XML: {error}"))
}

/// The new file in its parts and as text, and what is to be said of it.
pub(super) fn convert_document<'a>(
    document: &'a Document<'a>,
    account: &'a ReadTracker,
) -> Result<(ImportedConfig<'a>, String, ImportMessages), String> {
    let mut messages = ImportMessages::default();
    let cib = cib::read(CibElement::new(configuration(document)?, account), &mut messages)?;
    let hosts = hosts(&cib, &mut messages)?;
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
    tell(&cib, &draft, &mut messages);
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
        let other: String = root.tag_name().name().chars().take(40).collect();
        return Err(format!(
            "the input is not a CIB of Pacemaker, because it begins with <{other}> instead of <cib>"
        ));
    };
    let configuration = cib.children().find(|inner| inner.has_tag_name("configuration"));
    configuration.ok_or_else(|| "this CIB has no <configuration>".to_owned())
}

/// The names of the members.
fn hosts<'a>(cib: &Cib<'a>, messages: &mut ImportMessages) -> Result<Vec<&'a str>, String> {
    let mut hosts: Vec<&str> = Vec::new();
    for node in &cib.nodes {
        node.element.mark_used();
        if !node.is_member {
            messages.add(Severity::PlacementDiffers, NO_MEMBER, node.name);
            node.element.mark_reported();
        } else if hosts.iter().any(|host| host.eq_ignore_ascii_case(node.name)) {
            // A host that was installed anew leaves its former entry behind.
            messages.add_with_detail(Severity::UnneededSetting, TWICE, node.name, node.element.id());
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

/// The notes about the whole cluster, and about the relations of what was written.
fn tell(cib: &Cib<'_>, draft: &ImportedConfig<'_>, messages: &mut ImportMessages) {
    let is_set = |policy: Option<&str>| policy.is_some();
    for (weight, name, calls, text) in [
        (Severity::FencingMissing, "stonith-enabled", is_false as fn(Option<&str>) -> bool, NO_FENCING),
        (Severity::FencingMissing, "fencing-enabled", is_false, NO_FENCING),
        (Severity::ServiceNotImported, "maintenance-mode", is_true, ASLEEP),
        (Severity::ServiceNotImported, "stop-all-resources", is_true, ASLEEP),
        (Severity::PlacementDiffers, "no-quorum-policy", is_set, NO_QUORUM),
        (Severity::ManualStep, "have-watchdog", is_true, devices::WATCHDOG_USED_MESSAGE),
    ] {
        if cib.properties.mark_used_if(name, calls) {
            messages.add(weight, text, name);
        }
    }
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
    for workload in &draft.workloads {
        for first in workload.start_after.iter().filter_map(|first| draft.workloads.get(*first)) {
            let waits = first.disabled_reasons.is_empty() || !workload.disabled_reasons.is_empty();
            let text = if waits { ONLY_AT_START } else { NOT_YET };
            messages.add_with_detail(Severity::PlacementDiffers, text, &workload.name, &first.name);
        }
    }
    messages.add(Severity::ManualStep, EXAMPLE, "");
}
