//! Parses the XML that a fence agent prints for the action `metadata`, which lists the parameters and actions
//! that the fence agent supports.

use std::collections::BTreeSet;

/// The names of the parameters and actions that a fence agent supports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FenceAgentMetadata {
    parameters: BTreeSet<String>,
    actions: BTreeSet<String>,
}

impl FenceAgentMetadata {
    /// Parses the XML. The error describes why the XML is invalid.
    pub(super) fn parse(xml: &str) -> Result<Self, String> {
        let document = roxmltree::Document::parse(xml).map_err(|error| error.to_string())?;
        let root = document.root_element();
        if !root.has_tag_name("resource-agent") {
            return Err(format!(
                "the fence agent's XML begins with <{}> instead of <resource-agent>",
                root.tag_name().name()
            ));
        }
        let names_of = |tag: &str| {
            let elements = root.descendants().filter(|node| node.has_tag_name(tag));
            elements.filter_map(|node| node.attribute("name")).map(str::to_owned).collect()
        };
        Ok(Self { parameters: names_of("parameter"), actions: names_of("action") })
    }

    /// Returns the first of `names` that the fence agent does not know, and would silently ignore.
    pub(super) fn unknown_parameter<'n>(
        &self,
        mut names: impl Iterator<Item = &'n String>,
    ) -> Option<&'n String> {
        names.find(|name| !self.parameters.contains(*name))
    }

    /// Returns the first action that fencing needs and the fence agent lacks.
    pub(super) fn missing_action(&self) -> Option<&'static str> {
        ["off", "on", "status"].into_iter().find(|action| !self.actions.contains(*action))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE_METADATA: &str = "<?xml version=\"1.0\" ?>\n<resource-agent name=\"fence_x\"><parameters>\
        <parameter name=\"plug\"><content type=\"string\"/></parameter></parameters>\
        <actions><action name=\"on\"/><action name=\"off\"/><action name=\"status\"/></actions></resource-agent>";

    #[test]
    fn finds_unknown_parameters_and_missing_actions() {
        let metadata = FenceAgentMetadata::parse(EXAMPLE_METADATA).unwrap();
        let known = "plug".to_owned();
        let unknown = "plgu".to_owned();
        assert_eq!(metadata.unknown_parameter([&known].into_iter()), None);
        assert_eq!(metadata.unknown_parameter([&known, &unknown].into_iter()), Some(&unknown));
        assert_eq!(metadata.missing_action(), None);
        let without_on = EXAMPLE_METADATA.replace("<action name=\"on\"/>", "");
        assert_eq!(FenceAgentMetadata::parse(&without_on).unwrap().missing_action(), Some("on"));
    }

    #[test]
    fn rejects_output_that_is_not_metadata() {
        for text in ["", "usage: fence_x", "<html/>", "<resource-agent", "<a>&b;</a>"] {
            assert!(FenceAgentMetadata::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn survives_deep_nesting_and_entity_expansion() {
        // The deepest nesting that fits into the output limit must not overflow the stack.
        let nested_xml = format!("<resource-agent>{}</resource-agent>", "<a>".repeat(80_000));
        assert!(FenceAgentMetadata::parse(&nested_xml).is_err());
        let open = "<a>".repeat(35_000);
        let close = "</a>".repeat(35_000);
        let nested_xml = format!("<resource-agent>{open}<action name=\"off\"/>{close}</resource-agent>");
        assert_eq!(
            FenceAgentMetadata::parse(&nested_xml).map(|metadata| metadata.missing_action()),
            Ok(Some("on"))
        );
        let mut bomb = "<!DOCTYPE r [<!ENTITY e0 \"lol\">".to_owned();
        for level in 1..20 {
            let inner = format!("&e{};", level - 1).repeat(10);
            bomb += &format!("<!ENTITY e{level} \"{inner}\">");
        }
        bomb += "]><resource-agent>&e19;</resource-agent>";
        assert!(FenceAgentMetadata::parse(&bomb).is_err());
    }
}
