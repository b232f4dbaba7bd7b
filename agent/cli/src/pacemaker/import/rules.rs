//! Rules about hosts that the CIB alone decides: those about the names and the permanent attributes of nodes. Pure.

use std::cmp::Ordering;

use super::cib::CibNode;
use super::element::CibElement;

/// The members to which a rule applies. `None`: this depends on the time, or on what happens in the cluster.
pub(super) fn matching_nodes<'a>(rule: CibElement<'a>, nodes: &[CibNode<'a>]) -> Option<Vec<&'a str>> {
    let mut named = Vec::new();
    for node in nodes.iter().filter(|node| node.is_member) {
        if applies(rule, node, nodes)? {
            named.push(node.name);
        }
    }
    Some(named)
}

fn applies(rule: CibElement<'_>, node: &CibNode<'_>, nodes: &[CibNode<'_>]) -> Option<bool> {
    let (mut all, mut any) = (true, false);
    for inner in rule.untracked_children() {
        let applies = match inner.tag() {
            "rule" => applies(inner, node, nodes)?,
            "expression" => is_true_of(inner, node, nodes)?,
            _ => return None,
        };
        all &= applies;
        any |= applies;
    }
    Some(if rule.attribute("boolean-op") == Some("or") { any } else { all })
}

fn is_true_of(expression: CibElement<'_>, node: &CibNode<'_>, nodes: &[CibNode<'_>]) -> Option<bool> {
    if expression.attribute("value-source").is_some_and(|source| source != "literal") {
        return None;
    }
    let name = expression.attribute("attribute")?;
    let actual = match name {
        "#uname" => Some(node.name),
        // Agents set the attributes that no node has for good, such as `pingd`.
        _ if !nodes.iter().any(|node| node.attributes.peek(name).is_some()) => return None,
        _ => node.attributes.peek(name),
    };
    let value = expression.attribute("value");
    let order = || Some(compared(actual?, value?));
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

/// Pacemaker ignores upper and lower case.
fn compared(one: &str, other: &str) -> Ordering {
    match (one.parse::<f64>(), other.parse::<f64>()) {
        (Ok(one), Ok(other)) => one.total_cmp(&other),
        _ => one.to_ascii_lowercase().cmp(&other.to_ascii_lowercase()),
    }
}
