//! Makes a configuration of a CIB, and says what it leaves out. Pure.

use palisade_proto::MAX_HOSTS;
use roxmltree::{Document, Node, ParsingOptions};

use super::cib::{self, Cib};
use super::element::{Account, Element};
use super::file::Draft;
use super::messages::{Messages, Weight};
use super::values::{is_false, is_true};
use super::written::label;
use super::{accepted, devices, leftovers, workloads};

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
pub(super) const DONE_BY_INIT: [&str; 6] =
    [EXAMPLE, WITNESS, NO_DEVICE, devices::SECRET, devices::NO_ADDRESS, devices::CERTIFICATE];

#[derive(Debug)]
pub(crate) struct Imported {
    pub(crate) text: String,
    /// Notes for the administrator, a line each, the weightiest first.
    pub(crate) messages: Vec<String>,
}

/// Makes a configuration of a CIB, or of its `configuration` alone.
pub(crate) fn imported(xml: &str) -> Result<Imported, String> {
    let document = parse(xml)?;
    let account = Account::default();
    let (_, text, messages) = converted(&document, &account)?;
    Ok(Imported { text, messages: messages.lines() })
}

pub(super) fn parse(xml: &str) -> Result<Document<'_>, String> {
    let options = ParsingOptions { nodes_limit: ELEMENTS_MAX, ..ParsingOptions::default() };
    Document::parse_with_options(xml, options).map_err(|error| format!("the input is not valid XML: {error}"))
}

/// The new file in its parts and as text, and what is to be said of it.
pub(super) fn converted<'a>(
    document: &'a Document<'a>,
    account: &'a Account,
) -> Result<(Draft<'a>, String, Messages), String> {
    let mut messages = Messages::default();
    let cib = cib::read(Element::new(configuration(document)?, account), &mut messages)?;
    let hosts = hosts(&cib, &mut messages)?;
    let workloads = workloads::workloads(&cib, &hosts, &mut messages)?;
    let devices = devices::devices(&cib, &hosts, &mut messages);
    let uses_watchdog = devices.uses_watchdog || cib.properties.says("have-watchdog", is_true);
    let name = cib.properties.get("cluster-name").unwrap_or_default();
    let mut draft =
        Draft { name, hosts, uses_watchdog, devices: devices.devices, secrets: devices.secrets, workloads };
    let text = accepted::text(&mut draft, &mut messages);
    tell(&cib, &draft, &mut messages);
    leftovers::tell(&cib, &mut messages);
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
fn hosts<'a>(cib: &Cib<'a>, messages: &mut Messages) -> Result<Vec<&'a str>, String> {
    let mut hosts: Vec<&str> = Vec::new();
    for node in &cib.nodes {
        node.element.keep();
        if !node.is_member {
            messages.add(Weight::Placement, NO_MEMBER, node.name);
            node.element.settle();
        } else if hosts.iter().any(|host| host.eq_ignore_ascii_case(node.name)) {
            // A host that was installed anew leaves its former entry behind.
            messages.detail(Weight::Unneeded, TWICE, node.name, node.element.id());
            node.element.settle();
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
fn tell(cib: &Cib<'_>, draft: &Draft<'_>, messages: &mut Messages) {
    let is_set = |policy: Option<&str>| policy.is_some();
    for (weight, name, calls, text) in [
        (Weight::Fencing, "stonith-enabled", is_false as fn(Option<&str>) -> bool, NO_FENCING),
        (Weight::Fencing, "fencing-enabled", is_false, NO_FENCING),
        (Weight::Service, "maintenance-mode", is_true, ASLEEP),
        (Weight::Service, "stop-all-resources", is_true, ASLEEP),
        (Weight::Placement, "no-quorum-policy", is_set, NO_QUORUM),
        (Weight::Step, "have-watchdog", is_true, devices::WATCHDOG_USED),
    ] {
        if cib.properties.says(name, calls) {
            messages.add(weight, text, name);
        }
    }
    if draft.hosts.len() == 2 {
        messages.add(Weight::Step, WITNESS, "");
    }
    for node in cib.nodes.iter().filter(|node| node.is_member) {
        for (name, text) in [("standby", STANDBY), ("maintenance", MAINTENANCE)] {
            if node.attributes.says(name, is_true) {
                messages.add(Weight::Step, text, node.name);
            }
        }
    }
    for host in &draft.hosts {
        let mut devices = draft.devices.iter().filter(|device| device.held.is_empty());
        if !devices.any(|device| device.fences == label(host)) {
            messages.add(Weight::Fencing, NO_DEVICE, host);
        }
    }
    for workload in &draft.workloads {
        for first in workload.start_after.iter().filter_map(|first| draft.workloads.get(*first)) {
            let waits = first.held.is_empty() || !workload.held.is_empty();
            let text = if waits { ONLY_AT_START } else { NOT_YET };
            messages.detail(Weight::Placement, text, &workload.name, &first.name);
        }
    }
    messages.add(Weight::Step, EXAMPLE, "");
}
