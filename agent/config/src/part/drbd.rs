//! `drbd`: a DRBD resource, which keeps the same disk on two hosts.

use palisade_proto::Duration;
use serde::Deserialize;

use super::{ExclusiveResource, ExclusiveResources, HandOverInstructions, PartDefinition};
use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;

/// A DRBD resource. It is primary where the workload runs, so only there the later parts can use its device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Drbd {
    /// Its name in the configuration of DRBD.
    pub resource: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Raw {
    resource: SpannedText,
}

impl PartDefinition for Drbd {
    const NAME: &'static str = "drbd";
    const SHORTHAND_SETTING: Option<&'static str> = Some("resource");
    const EXAMPLE: &'static str = "{ resource = \"shop\" }";
    const DESCRIPTION: &'static str = "a DRBD resource, which keeps the same disk on two hosts. The resource is primary on the host that runs the workload, so write the parts that use its device after this part";
    /// A start may have to wait until the other copy is proven lost.
    const DEFAULT_TIMEOUTS: [Option<Duration>; 2] = [Some(Duration::secs(60)), Some(Duration::secs(30))];

    type Raw = Raw;

    fn from_raw(raw: &Raw, source: &ConfigReader<'_>) -> Result<Self, ConfigError> {
        let resource = source.read_safe_name(&raw.resource, "DRBD resource")?;
        // `drbdadm` takes such a name for an option, or for all resources.
        if resource.starts_with('-') || resource == "all" {
            let what = format!("`{resource}` is not a valid DRBD resource name");
            return Err(source.error(
                raw.resource.span(),
                what,
                "write the name of one resource in /etc/drbd.d",
            ));
        }
        Ok(Self { resource })
    }

    fn exclusive_resources(raw: &Raw) -> ExclusiveResources {
        let resource = raw.resource.get_ref();
        let thing = ExclusiveResource::new(
            Self::NAME,
            resource,
            format!("DRBD resource `{resource}`"),
            "DRBD resource",
        );
        ExclusiveResources { span: raw.resource.span(), resources: vec![thing] }
    }

    fn title(&self) -> String {
        self.resource.clone()
    }

    fn is_replicated(&self) -> bool {
        true
    }

    fn hand_over_instructions(&self) -> Option<HandOverInstructions> {
        let resource = &self.resource;
        let role = format!("drbdadm role {resource} | cut -d / -f 1");
        Some(HandOverInstructions {
            description: format!("DRBD resource {resource}"),
            status_command: ["sh", "-c", &role].map(str::to_owned).to_vec(),
            running_output: "Primary".to_owned(),
            running_file: None,
            stop_command: format!("drbdadm secondary {resource}"),
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::Cluster;

    const HOST: &str = "[cluster]\nname = \"x\"\nkeys = [ { id = 1, file = \"/k\" } ]\n[[host]]\nid = 0\nname = \"a\"\n\
        machine = \"4c4c4544-0051-3510-8052-b4c04f4d3130\"\nlinks = [\"10.0.0.1:1\"]\n";

    const WORKLOAD: &str = "[[workload]]\nid = 1\nname = \"shop\"\nhosts = [\"a\"]\n";

    #[test]
    fn parts_that_do_not_work_beside_a_resource_are_named() {
        for (second, is_held_back, is_warned) in [
            ("drbd = \"data\"", true, false),
            ("postgres = \"15/main\"", true, false),
            ("libvirt = { domain = \"shop\", migrate = true }", false, false),
            ("libvirt = { domain = \"shop\", migrate = true } }, { systemd = \"x.service\"", false, true),
            ("libvirt = { domain = \"shop\" }", false, false),
        ] {
            let text = format!("{HOST}{WORKLOAD}parts = [\n{{ drbd = \"shop\" }},\n{{ {second} }},\n]\n");
            let cluster = Cluster::parse(&text, "x").unwrap();
            let held =
                cluster.workload_hazard(cluster.workloads[0].id).map(|hazard| hazard.error().to_string());
            let is_named =
                |said: String| said.contains("x:15:") && said.contains("more than one part that replicates");
            assert_eq!(held.map(is_named), is_held_back.then_some(true), "{second}");
            let warns =
                cluster.warnings().iter().any(|warning| warning.contains("`migrate = true` has no effect"));
            assert_eq!(warns, is_warned, "{second}");
        }
    }

    #[test]
    fn a_resource_has_a_name_that_drbdadm_takes_for_no_option() {
        let parsed = |name: &str| {
            Cluster::parse(&format!("{HOST}{WORKLOAD}parts = [ {{ drbd = \"{name}\" }} ]\n"), "x")
        };
        let cluster = parsed("shop.1").unwrap();
        assert!(cluster.workloads[0].is_replicated() && !cluster.workloads[0].can_migrate());
        assert_eq!(cluster.workloads[0].parts[0].kind.title(), "drbd shop.1");
        for name in ["", "--force", "all", "a b", "shop/0"] {
            let error = parsed(name).unwrap_err();
            assert!(error.message().contains("is not a valid DRBD resource name"), "{name}: {error}");
        }
    }
}
