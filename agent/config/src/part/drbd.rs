//! The part kind `drbd`: a DRBD resource, which mirrors a block device between two hosts.

use palisade_proto::Duration;
use serde::Deserialize;

use super::{ExclusiveResource, ExclusiveResources, HandOverInstructions, PartDefinition};
use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;

/// A DRBD resource. The host that runs the workload is the primary, and the workload's later parts use the
/// device there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Drbd {
    /// The resource's name in DRBD's configuration.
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
    const DESCRIPTION: &'static str = "a DRBD resource mirrored on two hosts, primary where the workload runs. List it before the parts that use its device";
    /// A start may have to wait until the host of the other replica has been fenced.
    const DEFAULT_TIMEOUTS: [Option<Duration>; 2] = [Some(Duration::secs(60)), Some(Duration::secs(30))];

    type Raw = Raw;

    fn from_raw(raw: &Raw, reader: &ConfigReader<'_>) -> Result<Self, ConfigError> {
        let resource = reader.read_safe_name(&raw.resource, "DRBD resource")?;
        // `drbdadm` would interpret these names as an option, or as all resources.
        if resource.starts_with('-') || resource == "all" {
            let message = format!("`{resource}` is not a valid DRBD resource name");
            return Err(reader.error(
                raw.resource.span(),
                message,
                "write the name of one resource in /etc/drbd.d",
            ));
        }
        Ok(Self { resource })
    }

    fn exclusive_resources(raw: &Raw) -> ExclusiveResources {
        let resource = raw.resource.get_ref();
        let exclusive = ExclusiveResource::new(
            Self::NAME,
            resource,
            format!("DRBD resource `{resource}`"),
            "DRBD resource",
        );
        ExclusiveResources { span: raw.resource.span(), resources: vec![exclusive] }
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

    const BASE_CONFIG: &str = "[cluster]\nname = \"x\"\nkeys = [ { id = 1, file = \"/k\" } ]\n[[host]]\nid = 0\nname = \"a\"\n\
        machine = \"4c4c4544-0051-3510-8052-b4c04f4d3130\"\nlinks = [\"10.0.0.1:1\"]\n";

    const WORKLOAD: &str = "[[workload]]\nid = 1\nname = \"shop\"\nhosts = [\"a\"]\n";

    #[test]
    fn parts_incompatible_with_drbd_are_reported() {
        for (second_part, expect_hazard, expect_warning) in [
            ("drbd = \"data\"", true, false),
            ("postgres = \"15/main\"", true, false),
            ("libvirt = { domain = \"shop\", migrate = true }", false, false),
            ("libvirt = { domain = \"shop\", migrate = true } }, { systemd = \"x.service\"", false, true),
            ("libvirt = { domain = \"shop\" }", false, false),
        ] {
            let text = format!(
                "{BASE_CONFIG}{WORKLOAD}parts = [\n{{ drbd = \"shop\" }},\n{{ {second_part} }},\n]\n"
            );
            let cluster = Cluster::parse(&text, "x").unwrap();
            let hazard_text =
                cluster.workload_hazard(cluster.workloads[0].id).map(|hazard| hazard.error().to_string());
            let blames_second_part =
                |text: String| text.contains("x:15:") && text.contains("more than one part that replicates");
            assert_eq!(
                hazard_text.map(blames_second_part),
                if expect_hazard { Some(true) } else { None },
                "{second_part}"
            );
            let has_warning =
                cluster.warnings().iter().any(|warning| warning.contains("`migrate = true` has no effect"));
            assert_eq!(has_warning, expect_warning, "{second_part}");
        }
    }

    #[test]
    fn resource_name_must_be_safe_for_drbdadm() {
        let parse = |name: &str| {
            Cluster::parse(&format!("{BASE_CONFIG}{WORKLOAD}parts = [ {{ drbd = \"{name}\" }} ]\n"), "x")
        };
        let cluster = parse("shop.1").unwrap();
        assert!(cluster.workloads[0].is_replicated() && !cluster.workloads[0].can_migrate());
        assert_eq!(cluster.workloads[0].parts[0].kind.title(), "drbd shop.1");
        for name in ["", "--force", "all", "a b", "shop/0"] {
            let error = parse(name).unwrap_err();
            assert!(error.message().contains("is not a valid DRBD resource name"), "{name}: {error}");
        }
    }
}
