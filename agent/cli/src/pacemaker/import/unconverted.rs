//! Reports every setting and element of the Pacemaker configuration that the import has neither used nor
//! mentioned in another message.
//!
//! Well-known settings get a message that explains Palisade's behaviour. Anything else gets a generic one, so
//! nothing is dropped silently. The message constants are templates, whose syntax [`ImportMessages::add`]
//! explains.

use super::cib::{Cib, Operation, Primitive};
use super::messages::{ImportMessages, Severity};
use super::settings::CibSettings;

/// The kind of element that a setting belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SettingScope {
    Agent,
    FenceAgent,
    Meta,
    Action,
    Monitor,
    Cluster,
}

const FAILURES: &str = "{} <was|were> left out. A Palisade workload stays on its host until the host fails or is drained, or until the workload has failed three times within ten minutes";
const ON_FAIL: &str = "{} <was|were> left out. If a part or its health check fails, Palisade restarts it. After three failures within ten minutes, the workload moves to another host";
const MONITOR: &str = "{} of the `monitor` action <was|were> left out. Palisade checks every ten seconds whether each part is running. To test whether a service responds, add a `check` to its part";
const ACTION: &str = "{} <was|were> left out, because only start and stop timeouts can be set (`start_timeout`, `stop_timeout`)";
const UTILIZATION: &str = "{} <was|were> left out. Palisade only counts memory. Set `memory` in each [[host]], and in the workloads that need a lot of it";
const NODE: &str =
    "node attribute<|s> {} <was|were> left out. Palisade chooses a host from the workload's `hosts`";
const REMOTE: &str = "{} <was|were> left out. Palisade has no guest nodes, so services inside a VM need a cluster of their own";
const ADDRESS: &str =
    "option<|s> {} <was|were> left out, because the Palisade agent adds and announces addresses itself";
const GUEST: &str =
    "option<|s> {} <was|were> left out, because the Palisade agent starts and migrates VMs itself";
const OPTION: &str = "option<|s> {} <was|were> left out, because the part has no such <option|options>. Set <it|them> in the service's own configuration";
const FENCE_OPTION: &str = "option<|s> {} of fence devices <was|were> left out. Run `palisade check fences` to see whether the devices work without <it|them>. `deadline` and `retries` of a [[device]] limit its commands";
const FENCE_CHECK: &str =
    "{} of fence devices <was|were> left out, because Palisade checks all fence devices regularly";
const REDUNDANT_META: &str =
    "meta attribute<|s> {} <was|were> left out, because Palisade does the same without <it|them>";
const META: &str = "meta attribute<|s> {} <was|were> left out, because Palisade has no equivalent";
const PLACEMENT: &str = "cluster option<|s> {} <was|were> left out. Palisade starts a workload on the first of its `hosts` that can run it";
const CLUSTER: &str = "cluster option<|s> {} <was|were> left out, because Palisade does not need <it|them>";
const RULE_DEPENDENT: &str = "{} <was|were> left out, because <it only applies|they only apply> under a rule, and Palisade has no rules";
const ALERTS: &str = "alert<|s> {} <was|were> left out. Palisade reports events by MQTT and Prometheus. See [telemetry] and [metrics] in `man 5 palisade.toml`";
const ACLS: &str = "access rule<|s> {} <was|were> left out. With Palisade, members of the `palisade` group may read the state of the cluster, and only root may change it";
const TAGS: &str = "tag<|s> {} <was|were> left out, because no constraint uses <it|them>";
const TEMPLATES: &str = "template<|s> {} <was|were> left out, because no resource uses <it|them>";
const DESCRIPTIONS: &str = "the description<|s> of {} <was|were> left out";
const DISCOVERY: &str = "`resource-discovery` of constraint<|s> {} <was|were> left out. Palisade checks all hosts of a workload to see whether it is already running";
const CONSTRAINT: &str =
    "constraint<|s> {} <was|were> left out, because <it names|they name> no resource in the new file";
const UNKNOWN: &str = "{} <was|were> left out, because Palisade has no equivalent";

pub(super) fn report(cib: &Cib<'_>, messages: &mut ImportMessages) {
    let mut reporter = Reporter { messages };
    reporter.settings(SettingScope::Cluster, &cib.properties);
    for primitive in cib.resources.iter().flat_map(|resource| &resource.primitives) {
        if !primitive.is_reported_as_omitted.get() {
            reporter.primitive(primitive);
        }
    }
    reporter.settings(SettingScope::Meta, &cib.defaults.meta);
    reporter.settings(SettingScope::Action, &cib.defaults.operations);
    for node in cib.nodes.iter().filter(|node| node.is_member) {
        for (name, _) in node.attributes.rule_dependent.iter().chain(&node.utilization.rule_dependent) {
            reporter.add(Severity::UnsupportedSetting, RULE_DEPENDENT, name, node.name);
        }
        for (name, _) in node.attributes.unused() {
            reporter.add(Severity::UnsupportedSetting, NODE, name, node.name);
        }
        for (name, _) in node.utilization.unused() {
            reporter.add(Severity::UnsupportedSetting, UTILIZATION, name, node.name);
        }
    }
    for unread in cib.configuration.unread_items() {
        reporter.unread(unread.name, unread.owner_id);
    }
}

struct Reporter<'m> {
    messages: &'m mut ImportMessages,
}

impl Reporter<'_> {
    fn primitive(&mut self, primitive: &Primitive<'_>) {
        let is_fence_device = primitive.is_fence_device();
        self.settings(
            if is_fence_device { SettingScope::FenceAgent } else { SettingScope::Agent },
            &primitive.options,
        );
        self.settings(SettingScope::Meta, &primitive.meta);
        self.utilization(&primitive.utilization);
        for Operation { name, settings, options, .. } in &primitive.operations {
            let scope = match *name {
                _ if is_fence_device => {
                    self.add(Severity::UnneededSetting, FENCE_CHECK, name, primitive.id);
                    continue;
                }
                "monitor" => SettingScope::Monitor,
                _ => SettingScope::Action,
            };
            self.settings(scope, settings);
            self.settings(scope, options);
        }
    }

    fn add(&mut self, severity: Severity, template: &'static str, name: &str, owner: &str) {
        self.messages.add_with_detail(severity, template, name, owner);
    }

    fn utilization(&mut self, settings: &CibSettings<'_>) {
        for (name, owner) in settings.unused().chain(settings.rule_dependent.iter().copied()) {
            self.add(Severity::UnsupportedSetting, UTILIZATION, name, owner);
        }
    }

    fn settings(&mut self, scope: SettingScope, settings: &CibSettings<'_>) {
        for (name, owner) in &settings.rule_dependent {
            self.add(Severity::UnsupportedSetting, RULE_DEPENDENT, name, owner);
        }
        for (name, owner) in settings.unused() {
            let (severity, template) = message_for(scope, name);
            self.add(severity, template, name, owner);
        }
    }

    /// Reports an element or attribute that is not a name-value setting.
    fn unread(&mut self, name: &str, owner: &str) {
        let (severity, template) = match name {
            "alert" => (Severity::UnsupportedSetting, ALERTS),
            "acl_role" | "acl_target" | "acl_group" | "acl_user" => (Severity::UnsupportedSetting, ACLS),
            "tag" => (Severity::UnneededSetting, TAGS),
            "template" => (Severity::UnneededSetting, TEMPLATES),
            "description" => (Severity::UnneededSetting, DESCRIPTIONS),
            "resource-discovery" => (Severity::UnneededSetting, DISCOVERY),
            "rsc_location" | "rsc_colocation" | "rsc_order" => (Severity::UnsupportedSetting, CONSTRAINT),
            _ => return self.add(Severity::UnsupportedSetting, UNKNOWN, name, owner),
        };
        self.messages.add(severity, template, owner);
    }
}

/// Returns the severity and the message template for an unused setting.
fn message_for(scope: SettingScope, name: &str) -> (Severity, &'static str) {
    match (scope, name) {
        (
            SettingScope::Meta | SettingScope::Cluster,
            "resource-stickiness"
            | "default-resource-stickiness"
            | "migration-threshold"
            | "failure-timeout"
            | "start-failure-is-fatal",
        ) => (Severity::UnsupportedSetting, FAILURES),
        (SettingScope::Meta, name) if name.starts_with("remote-") => (Severity::ServiceNotImported, REMOTE),
        // A value that stops the resource or makes it unmanaged has already been marked as used. Any
        // remaining value only restates Pacemaker's default.
        (SettingScope::Meta, "target-role" | "is-managed" | "maintenance") => {
            (Severity::UnneededSetting, REDUNDANT_META)
        }
        (SettingScope::Meta, _) => (Severity::UnsupportedSetting, META),
        (SettingScope::Action | SettingScope::Monitor, "on-fail") => (Severity::PlacementDiffers, ON_FAIL),
        (SettingScope::Action | SettingScope::Monitor, "description") => (Severity::UnneededSetting, UNKNOWN),
        (SettingScope::Monitor, _) => (Severity::UnsupportedSetting, MONITOR),
        (SettingScope::Action, _) => (Severity::UnsupportedSetting, ACTION),
        (SettingScope::Agent, name) if super::parts::IP_ADDRESS_OPTIONS.contains(&name) => {
            (Severity::UnsupportedSetting, ADDRESS)
        }
        (SettingScope::Agent, name) if super::parts::MIGRATION_OPTIONS.contains(&name) => {
            (Severity::UnsupportedSetting, GUEST)
        }
        (SettingScope::Agent, _) => (Severity::UnsupportedSetting, OPTION),
        (SettingScope::FenceAgent, _) => (Severity::UnsupportedSetting, FENCE_OPTION),
        (SettingScope::Cluster, "placement-strategy" | "node-health-strategy") => {
            (Severity::UnsupportedSetting, PLACEMENT)
        }
        (SettingScope::Cluster, _) => (Severity::UnneededSetting, CLUSTER),
    }
}
