//! Describes the CPU of a running guest, in order to check whether another host can provide it.
//!
//! A fresh start adapts the CPU modes `host-passthrough` and `host-model` to the host. A live migration
//! cannot do that, because the guest keeps its CPU, so the target must support every feature that the guest
//! sees.

use roxmltree::{Document, Node};

use crate::xml::{child, child_attribute, child_text, children};

/// The processor of a running guest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GuestProcessor {
    /// The options that select the guest's hypervisor in `virsh domcapabilities` and
    /// `virsh hypervisor-cpu-compare`.
    pub hypervisor_args: Vec<String>,
    /// The CPU model and features, as input for `virsh hypervisor-cpu-compare`. `None` if the guest has no
    /// custom model. Use [`host_processor_xml`] to describe the host's CPU in that case.
    pub xml: Option<String>,
}

impl GuestProcessor {
    /// Parses the output of `virsh dumpxml` for a running guest, and returns the guest's name and processor.
    /// Returns `None` if `xml` is not a guest definition.
    #[must_use]
    pub fn from_guest_xml(xml: &str) -> Option<(String, Self)> {
        let document = Document::parse(xml).ok()?;
        let root = document.root_element();
        let os = child(root, "os")?;
        let name = child_text(root, "name")?.to_owned();

        let options = [
            ("--virttype", root.attribute("type")),
            ("--emulator", child(root, "devices").and_then(|devices| child_text(devices, "emulator"))),
            ("--arch", child_attribute(os, "type", "arch")),
        ];
        let hypervisor_args =
            options.into_iter().filter_map(|(option, value)| Some(format!("{option}={}", value?))).collect();

        // libvirt expands `host-model` into a custom model when the guest starts.
        let custom_cpu = child(root, "cpu").filter(|cpu| cpu.attribute("mode") == Some("custom"));
        let cpu_xml = custom_cpu.map(|cpu| custom_cpu_xml(xml, cpu.children().filter(describes_cpu_model)));
        Some((name, Self { hypervisor_args, xml: cpu_xml }))
    }
}

/// Extracts the CPU that a host passes through to its guests from the output of `virsh domcapabilities`.
/// Returns `None` if libvirt cannot describe that CPU, as is the case on ARM.
#[must_use]
pub fn host_processor_xml(capabilities: &str) -> Option<String> {
    let document = Document::parse(capabilities).ok()?;
    let mut modes = children(child(document.root_element(), "cpu")?, "mode");
    let model =
        modes.find(|mode| mode.attribute("name") == Some("host-model") && child(*mode, "model").is_some())?;
    // QEMU hides the invariant TSC from guests that can migrate.
    let elements = model
        .children()
        .filter(describes_cpu_model)
        .filter(|element| element.attribute("name") != Some("invtsc"));
    Some(custom_cpu_xml(capabilities, elements))
}

fn describes_cpu_model(element: &Node<'_, '_>) -> bool {
    ["model", "vendor", "feature"].contains(&element.tag_name().name())
}

/// Builds a `<cpu>` element from `elements`, which are nodes of `source_xml`.
fn custom_cpu_xml<'a, 'i: 'a>(source_xml: &str, elements: impl Iterator<Item = Node<'a, 'i>>) -> String {
    let content: String = elements.filter_map(|element| source_xml.get(element.range())).collect();
    format!("<cpu mode='custom' match='exact'>{content}</cpu>")
}

/// Extracts the features that a host's CPU lacks from the [errors](crate::extract_errors) of
/// `virsh hypervisor-cpu-compare --error`. Returns `None` if the comparison itself failed.
#[must_use]
pub fn missing_features(errors: &str) -> Option<&str> {
    let (_, reason) = errors.split_once("the CPU is incompatible with host CPU")?;
    Some(reason.strip_prefix(": ").unwrap_or("libvirt does not say which feature"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn custom_cpu_is_described_and_passthrough_is_not() {
        let parse = |cpu: &str| {
            let xml = format!(
                "<domain type='kvm'><name>erp</name><os><type arch='x86_64'>hvm</type></os>{cpu}<devices><emulator>/qemu</emulator></devices></domain>"
            );
            GuestProcessor::from_guest_xml(&xml).unwrap().1
        };
        let custom = parse(
            "<cpu mode='custom' check='full'><model>EPYC</model><topology cores='2'/><feature policy='require' name='aes'/></cpu>",
        );
        assert_eq!(custom.hypervisor_args, ["--virttype=kvm", "--emulator=/qemu", "--arch=x86_64"]);
        assert_eq!(
            custom.xml.unwrap(),
            "<cpu mode='custom' match='exact'><model>EPYC</model><feature policy='require' name='aes'/></cpu>"
        );
        assert_eq!(parse("<cpu mode='host-passthrough' check='none' migratable='on'/>").xml, None);
    }

    #[test]
    fn host_cpu_omits_features_that_cannot_migrate() {
        let parse = |mode: &str| {
            host_processor_xml(&format!(
                "<domainCapabilities><cpu><mode name='host-passthrough'/>{mode}</cpu></domainCapabilities>"
            ))
        };
        let x86 = "<mode name='host-model'><model>EPYC</model><maxphysaddr limit='48'/><feature policy='require' name='invtsc'/></mode>";
        assert_eq!(parse(x86).unwrap(), "<cpu mode='custom' match='exact'><model>EPYC</model></cpu>");
        assert_eq!(parse("<mode name='host-model' supported='no'/>"), None);
    }

    #[test]
    fn failed_comparison_is_not_reported_as_missing_features() {
        let reason = "Host CPU does not provide required features: avx512f";
        let errors = format!(
            "Failed to compare hypervisor CPU with /run/x; the CPU is incompatible with host CPU: {reason}"
        );
        assert_eq!(missing_features(&errors), Some(reason));
        assert_eq!(missing_features("failed to connect to the hypervisor"), None);
    }
}
