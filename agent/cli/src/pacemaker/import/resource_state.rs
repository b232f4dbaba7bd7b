//! Parses the output of `crm_mon --output-as=xml` to find the resources that Pacemaker is running.

use super::convert::parse;
use super::toml_format::sanitize_comment;

/// A resource that is not stopped.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ActiveResource {
    pub(crate) id: String,
    pub(crate) node: String,
    pub(crate) is_promoted: bool,
}

impl ActiveResource {
    /// Whether the imported `workloads` text has an enabled part for this resource. The import ends each
    /// part's line with a comment that starts with the resource's id.
    pub(crate) fn is_imported_in(&self, workloads: &str) -> bool {
        let parts = workloads.lines().filter(|line| line.trim_start().starts_with('{'));
        parts
            .flat_map(|line| line.split("# ").skip(1))
            .any(|comment| comment.trim().split(':').next() == self.id.split(':').next())
    }
}

/// Returns the active resources, except for fence devices.
///
/// SAFE-1 (no workload may run twice): Palisade must not start anything that Pacemaker may still be running.
/// So this fails if a node's state is unknown, or if Pacemaker would refuse to stop a resource.
pub(crate) fn parse_active_resources(xml: &str) -> Result<Vec<ActiveResource>, String> {
    let document = parse(xml)?;
    let section = |name: &str| {
        let section = document.root_element().children().find(|section| section.has_tag_name(name));
        section.ok_or_else(|| format!("the output of crm_mon has no <{name}>"))
    };
    let attribute_of = |element: roxmltree::Node<'_, '_>, name: &str| {
        sanitize_comment(element.attribute(name).unwrap_or_default())
    };
    for node in section("nodes")?.children().filter(|node| node.attribute("type") == Some("member")) {
        if attribute_of(node, "online") != "true" || attribute_of(node, "unclean") == "true" {
            return Err(format!(
                "node {} is not online in Pacemaker, and may be running resources. Start Pacemaker there",
                attribute_of(node, "name")
            ));
        }
    }
    let mut active = Vec::new();
    for resource in section("resources")?.descendants().filter(|element| element.has_tag_name("resource")) {
        if attribute_of(resource, "active") == "false"
            || attribute_of(resource, "resource_agent").starts_with("stonith:")
        {
            continue;
        }
        let id = attribute_of(resource, "id");
        if attribute_of(resource, "managed") == "false" || attribute_of(resource, "blocked") == "true" {
            return Err(format!(
                "Pacemaker will not stop {id}, which is unmanaged, blocked or in maintenance. Run `crm_mon -1` to see why"
            ));
        }
        let nodes: Vec<String> = resource
            .children()
            .filter(|node| node.has_tag_name("node"))
            .map(|node| attribute_of(node, "name"))
            .collect();
        active.push(ActiveResource {
            id,
            node: nodes.join(", "),
            is_promoted: matches!(resource.attribute("role"), Some("Promoted" | "Master")),
        });
    }
    Ok(active)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_1_incomplete_or_uncertain_state_is_an_error() {
        let xml = r#"<pacemaker-result><nodes><node name="a" online="true" type="member"/></nodes><resources><group>
            <resource id="ip" active="true" managed="true"><node name="a"/></resource></group></resources></pacemaker-result>"#;
        let ip = parse_active_resources(xml).unwrap().remove(0);
        assert!(ip.node == "a" && ip.is_imported_in("  { address = 1 },   # ip: ours\r\n"));
        assert!(!ip.is_imported_in("#  { address = 1 },   # ip\n  { address = 2 },   # ip2\n"));
        assert_eq!(parse_active_resources(&xml.replace("active=\"true", "active=\"false")).unwrap(), []);
        for (valid, faulty) in [
            ("online=\"true", "online=\"false"),
            ("managed=\"true", "managed=\"false"),
            ("resources", "status"),
        ] {
            assert!(parse_active_resources(&xml.replace(valid, faulty)).is_err(), "{faulty}");
        }
    }
}
