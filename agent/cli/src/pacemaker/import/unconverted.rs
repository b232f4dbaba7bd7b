//! Names everything that the new file does not obey, and that no other message has named. Pure.
//!
//! A thing of a CIB that this module does not know gets a general message, so nothing vanishes without a word.

use super::cib::{Cib, Operation, Primitive};
use super::messages::{ImportMessages, Severity};
use super::settings::CibSettings;

/// What a setting belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Of {
    Agent,
    FenceAgent,
    Meta,
    Action,
    Monitor,
    Cluster,
}

const FAILURES: &str = "{} <was|were> left out. A workload of Palisade stays on its host until the host is lost or drained, or until it has failed three times within ten minutes";
const ON_FAIL: &str = "{} <was|were> left out. If a part fails or its check does, Palisade starts it again, and another host starts the workload after three failures within ten minutes";
const MONITOR: &str = "{} of the action `monitor` <was|were> left out. Palisade checks every ten seconds whether each part runs. To ask a service whether it answers, write a `check` into its part";
const ACTION: &str = "{} <was|were> left out, because only the time-outs of starts and stops can be set (`start_timeout`, `stop_timeout`)";
const UTILIZATION: &str = "{} <was|were> left out. Palisade only counts memory. Write `memory` into each [[host]] and into the workloads that need much";
const NODE: &str =
    "node attribute<|s> {} <was|were> left out. Palisade chooses a host by `hosts` of the workload";
const REMOTE: &str = "{} <was|were> left out. Palisade has no guest nodes, so services inside of a guest need a cluster of their own";
const ADDRESS: &str =
    "option<|s> {} <was|were> left out, because the Palisade agent adds and announces addresses itself";
const GUEST: &str =
    "option<|s> {} <was|were> left out, because the Palisade agent starts and migrates guests itself";
const OPTION: &str = "option<|s> {} <was|were> left out, because the part has no such <option|options>. Write <it|them> into the configuration of the service";
const FENCE_OPTION: &str = "option<|s> {} of fence devices <was|were> left out. `palisade check fences` shows whether the devices work without <it|them>. `deadline` and `retries` of a [[device]] limit its commands";
const FENCE_CHECK: &str =
    "{} of fence devices <was|were> left out, because Palisade checks all fence devices regularly";
const SAME: &str =
    "meta attribute<|s> {} <was|were> left out, because Palisade does the same without <it|them>";
const META: &str = "meta attribute<|s> {} <was|were> left out, because Palisade has no equivalent";
const PLACEMENT: &str = "cluster option<|s> {} <was|were> left out. Palisade starts a workload on the first of its `hosts` that can run it";
const CLUSTER: &str = "cluster option<|s> {} <was|were> left out, because Palisade does not need <it|them>";
const RULED: &str = "{} <was|were> left out, because <it only applies|they only apply> under a rule, and Palisade does not have rules";
const ALERTS: &str = "alert<|s> {} <was|were> left out. Palisade reports events by MQTT and Prometheus. See [telemetry] and [metrics] in `man 5 palisade.toml`";
const ACLS: &str = "access rule<|s> {} <was|were> left out. With Palisade, members of the group `palisade` may read the state of the cluster, and only root may change it";
const TAGS: &str = "tag<|s> {} <was|were> left out, because no constraint uses <it|them>";
const TEMPLATES: &str = "template<|s> {} <was|were> left out, because no resource uses <it|them>";
const DESCRIPTIONS: &str = "the description<|s> of {} <was|were> left out";
const DISCOVERY: &str = "`resource-discovery` of constraint<|s> {} <was|were> left out. Palisade looks on all hosts of a workload whether it already runs";
const CONSTRAINT: &str =
    "constraint<|s> {} <was|were> left out, because <it names|they name> no resource of the new file";
const UNKNOWN: &str = "{} <was|were> left out, because Palisade has no equivalent";

pub(super) fn report(cib: &Cib<'_>, messages: &mut ImportMessages) {
    let mut told = Reporter { messages };
    told.settings(Of::Cluster, &cib.properties);
    for resource in &cib.resources {
        resource
            .primitives
            .iter()
            .filter(|primitive| !primitive.is_reported_as_omitted.get())
            .for_each(|primitive| told.primitive(primitive));
    }
    told.settings(Of::Meta, &cib.defaults.meta);
    told.settings(Of::Action, &cib.defaults.operations);
    for node in cib.nodes.iter().filter(|node| node.is_member) {
        let ruled = node
            .attributes
            .rule_dependent
            .iter()
            .chain(&node.utilization.rule_dependent)
            .map(|(name, _)| *name);
        ruled.for_each(|name| told.add(Severity::UnsupportedSetting, RULED, name, node.name));
        node.attributes
            .unused()
            .for_each(|(name, _)| told.add(Severity::UnsupportedSetting, NODE, name, node.name));
        node.utilization
            .unused()
            .for_each(|(name, _)| told.add(Severity::UnsupportedSetting, UTILIZATION, name, node.name));
    }
    for unread in cib.configuration.unread_items() {
        told.unread(unread.name, unread.owner_id);
    }
}

struct Reporter<'m> {
    messages: &'m mut ImportMessages,
}

impl Reporter<'_> {
    fn primitive(&mut self, primitive: &Primitive<'_>) {
        let is_fence_device = primitive.is_fence_device();
        self.settings(if is_fence_device { Of::FenceAgent } else { Of::Agent }, &primitive.options);
        self.settings(Of::Meta, &primitive.meta);
        self.utilization(&primitive.utilization);
        for Operation { name, settings, options, .. } in &primitive.operations {
            let of = match *name {
                _ if is_fence_device => {
                    self.add(Severity::UnneededSetting, FENCE_CHECK, name, primitive.id);
                    continue;
                }
                "monitor" => Of::Monitor,
                _ => Of::Action,
            };
            self.settings(of, settings);
            self.settings(of, options);
        }
    }

    fn add(&mut self, weight: Severity, text: &'static str, name: &str, owner: &str) {
        self.messages.add_with_detail(weight, text, name, owner);
    }

    fn utilization(&mut self, settings: &CibSettings<'_>) {
        for (name, owner) in settings.unused().chain(settings.rule_dependent.iter().copied()) {
            self.add(Severity::UnsupportedSetting, UTILIZATION, name, owner);
        }
    }

    fn settings(&mut self, of: Of, settings: &CibSettings<'_>) {
        for (name, owner) in &settings.rule_dependent {
            self.add(Severity::UnsupportedSetting, RULED, name, owner);
        }
        for (name, owner) in settings.unused() {
            let (weight, text) = why(of, name);
            self.add(weight, text, name, owner);
        }
    }

    /// What the CIB has besides settings.
    fn unread(&mut self, name: &str, owner: &str) {
        let (weight, text) = match name {
            "alert" => (Severity::UnsupportedSetting, ALERTS),
            "acl_role" | "acl_target" | "acl_group" | "acl_user" => (Severity::UnsupportedSetting, ACLS),
            "tag" => (Severity::UnneededSetting, TAGS),
            "template" => (Severity::UnneededSetting, TEMPLATES),
            "description" => (Severity::UnneededSetting, DESCRIPTIONS),
            "resource-discovery" => (Severity::UnneededSetting, DISCOVERY),
            "rsc_location" | "rsc_colocation" | "rsc_order" => (Severity::UnsupportedSetting, CONSTRAINT),
            _ => return self.add(Severity::UnsupportedSetting, UNKNOWN, name, owner),
        };
        self.messages.add(weight, text, owner);
    }
}

/// Why there is no equivalent of a setting, and what to do instead.
fn why(of: Of, name: &str) -> (Severity, &'static str) {
    match (of, name) {
        (
            Of::Meta | Of::Cluster,
            "resource-stickiness"
            | "default-resource-stickiness"
            | "migration-threshold"
            | "failure-timeout"
            | "start-failure-is-fatal",
        ) => (Severity::UnsupportedSetting, FAILURES),
        (Of::Meta, name) if name.starts_with("remote-") => (Severity::ServiceNotImported, REMOTE),
        // A value that calls for something else was told before.
        (Of::Meta, "target-role" | "is-managed" | "maintenance") => (Severity::UnneededSetting, SAME),
        (Of::Meta, _) => (Severity::UnsupportedSetting, META),
        (Of::Action | Of::Monitor, "on-fail") => (Severity::PlacementDiffers, ON_FAIL),
        (Of::Action | Of::Monitor, "description") => (Severity::UnneededSetting, UNKNOWN),
        (Of::Monitor, _) => (Severity::UnsupportedSetting, MONITOR),
        (Of::Action, _) => (Severity::UnsupportedSetting, ACTION),
        (Of::Agent, name) if super::parts::IP_ADDRESS_OPTIONS.contains(&name) => {
            (Severity::UnsupportedSetting, ADDRESS)
        }
        (Of::Agent, name) if super::parts::MIGRATION_OPTIONS.contains(&name) => {
            (Severity::UnsupportedSetting, GUEST)
        }
        (Of::Agent, _) => (Severity::UnsupportedSetting, OPTION),
        (Of::FenceAgent, _) => (Severity::UnsupportedSetting, FENCE_OPTION),
        (Of::Cluster, "placement-strategy" | "node-health-strategy") => {
            (Severity::UnsupportedSetting, PLACEMENT)
        }
        (Of::Cluster, _) => (Severity::UnneededSetting, CLUSTER),
    }
}
