//! The processor that a running guest sees, and the question whether another host can offer it. A guest keeps its processor during a live
//! migration, while a start adapts `host-passthrough` and `host-model` to the host.

use roxmltree::Document;

use crate::xml::{child, child_attribute, child_text, children};

/// The processor of a running guest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GuestProcessor {
    /// The options of `domcapabilities` and `hypervisor-cpu-compare` that name the guest's hypervisor.
    pub hypervisor_args: Vec<String>,
    /// Its model and features, for `hypervisor-cpu-compare`. `None`: it is the processor of its host, which [`host_processor_xml`] reads.
    pub xml: Option<String>,
}

impl GuestProcessor {
    /// The name and the processor of a guest, by `virsh dumpxml` while it runs. `None`: the text is not such a definition.
    #[must_use]
    pub fn from_guest_xml(xml: &str) -> Option<(String, Self)> {
        let document = Document::parse(xml).ok()?;
        let (root, os) = (document.root_element(), child(document.root_element(), "os")?);
        let options = [
            ("--virttype", root.attribute("type")),
            ("--emulator", child(root, "devices").and_then(|devices| child_text(devices, "emulator"))),
            ("--arch", child_attribute(os, "type", "arch")),
        ];
        let hypervisor =
            options.into_iter().filter_map(|(option, value)| Some(format!("{option}={}", value?)));
        // libvirt writes `host-model` out as a custom model when the guest starts.
        let custom = child(root, "cpu").filter(|cpu| cpu.attribute("mode") == Some("custom"));
        let described = custom.map(|cpu| {
            let parts = cpu
                .children()
                .filter(|part| ["model", "vendor", "feature"].contains(&part.tag_name().name()));
            element(parts.filter_map(|part| xml.get(part.range())))
        });
        Some((
            child_text(root, "name")?.to_owned(),
            Self { hypervisor_args: hypervisor.collect(), xml: described },
        ))
    }
}

/// The processor that a host passes through to its guests, by `virsh domcapabilities`. `None`: libvirt cannot describe it, as on ARM.
#[must_use]
pub fn host_processor_xml(capabilities: &str) -> Option<String> {
    let document = Document::parse(capabilities).ok()?;
    let mut modes = children(child(document.root_element(), "cpu")?, "mode");
    let model =
        modes.find(|mode| mode.attribute("name") == Some("host-model") && child(*mode, "model").is_some())?;
    // QEMU hides the invariant clock from a guest that can migrate.
    let parts = model.children().filter(|part| {
        ["model", "vendor", "feature"].contains(&part.tag_name().name())
            && part.attribute("name") != Some("invtsc")
    });
    Some(element(parts.filter_map(|part| capabilities.get(part.range()))))
}

fn element<'a>(parts: impl Iterator<Item = &'a str>) -> String {
    format!("<cpu mode='custom' match='exact'>{}</cpu>", parts.collect::<String>())
}

/// What a host's processor lacks, in the [errors](crate::extract_errors) of `hypervisor-cpu-compare --error`. `None`: the comparison has failed.
#[must_use]
pub fn missing_features(errors: &str) -> Option<&str> {
    let (_, why) = errors.split_once("the CPU is incompatible with host CPU")?;
    Some(why.strip_prefix(": ").unwrap_or("libvirt names no feature"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_has_a_model_of_its_own_or_the_processor_of_its_host() {
        let of = |cpu: &str| {
            let xml = format!(
                "<domain type='kvm'><name>erp</name><os><type arch='x86_64'>hvm</type></os>{cpu}<devices><emulator>/qemu</emulator></devices></domain>"
            );
            GuestProcessor::from_guest_xml(&xml).unwrap().1
        };
        let custom = of(
            "<cpu mode='custom' check='full'><model>EPYC</model><topology cores='2'/><feature policy='require' name='aes'/></cpu>",
        );
        assert_eq!(custom.hypervisor_args, ["--virttype=kvm", "--emulator=/qemu", "--arch=x86_64"]);
        assert_eq!(
            custom.xml.unwrap(),
            "<cpu mode='custom' match='exact'><model>EPYC</model><feature policy='require' name='aes'/></cpu>"
        );
        assert_eq!(of("<cpu mode='host-passthrough' check='none' migratable='on'/>").xml, None);
    }

    #[test]
    fn the_processor_of_a_host_is_its_model_without_what_never_migrates() {
        let of = |mode: &str| {
            host_processor_xml(&format!(
                "<domainCapabilities><cpu><mode name='host-passthrough'/>{mode}</cpu></domainCapabilities>"
            ))
        };
        let x86 = "<mode name='host-model'><model>EPYC</model><maxphysaddr limit='48'/><feature policy='require' name='invtsc'/></mode>";
        assert_eq!(of(x86).unwrap(), "<cpu mode='custom' match='exact'><model>EPYC</model></cpu>");
        assert_eq!(of("<mode name='host-model' supported='no'/>"), None);
    }

    #[test]
    fn a_comparison_that_has_failed_says_nothing_about_the_processor() {
        let why = "Host CPU does not provide required features: avx512f";
        let errors = format!(
            "Failed to compare hypervisor CPU with /run/x; the CPU is incompatible with host CPU: {why}"
        );
        assert_eq!(missing_features(&errors), Some(why));
        assert_eq!(missing_features("failed to connect to the hypervisor"), None);
    }
}
