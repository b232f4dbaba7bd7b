//! Evaluates those Pacemaker rules that depend only on node names and permanent node attributes, and can
//! therefore be decided at import time.

use std::cmp::Ordering;

use super::cib::CibNode;
use super::element::CibElement;

/// Returns the cluster members that match `rule`, or `None` if the result depends on the time or on the
/// cluster's runtime state.
pub(super) fn matching_nodes<'a>(rule: CibElement<'a>, nodes: &[CibNode<'a>]) -> Option<Vec<&'a str>> {
    let mut matching = Vec::new();
    for node in nodes.iter().filter(|node| node.is_member) {
        if evaluate_rule(rule, node, nodes)? {
            matching.push(node.name);
        }
    }
    Some(matching)
}

fn evaluate_rule(rule: CibElement<'_>, node: &CibNode<'_>, nodes: &[CibNode<'_>]) -> Option<bool> {
    let mut all = true;
    let mut any = false;
    for child in rule.untracked_children() {
        let is_match = match child.tag() {
            "rule" => evaluate_rule(child, node, nodes)?,
            "expression" => evaluate_expression(child, node, nodes)?,
            _ => return None,
        };
        all &= is_match;
        any |= is_match;
    }
    Some(if rule.attribute("boolean-op") == Some("or") { any } else { all })
}

fn evaluate_expression(
    expression: CibElement<'_>,
    node: &CibNode<'_>,
    nodes: &[CibNode<'_>],
) -> Option<bool> {
    if expression.attribute("value-source").is_some_and(|source| source != "literal") {
        return None;
    }
    let name = expression.attribute("attribute")?;
    let actual = match name {
        "#uname" => Some(node.name),
        // An attribute that no node has in the configuration is set at runtime by an agent, like `pingd`.
        _ if !nodes.iter().any(|node| node.attributes.peek(name).is_some()) => return None,
        _ => node.attributes.peek(name),
    };
    let value = expression.attribute("value");
    let order = || Some(compare_values(actual?, value?));
    Some(match expression.attribute("operation")? {
        "defined" => actual.is_some(),
        "not_defined" => actual.is_none(),
        "eq" => order() == Some(Ordering::Equal),
        "ne" => order() != Some(Ordering::Equal),
        "lt" => order() == Some(Ordering::Less),
        "gt" => order() == Some(Ordering::Greater),
        "lte" => order().is_some_and(Ordering::is_le),
        "gte" => order().is_some_and(Ordering::is_ge),
        _ => return None,
    })
}

/// Compares two values as numbers if both are numeric, and otherwise as case-insensitive strings.
fn compare_values(one: &str, other: &str) -> Ordering {
    match (one.parse::<f64>(), other.parse::<f64>()) {
        (Ok(one), Ok(other)) => one.total_cmp(&other),
        _ => one.to_ascii_lowercase().cmp(&other.to_ascii_lowercase()),
    }
}
