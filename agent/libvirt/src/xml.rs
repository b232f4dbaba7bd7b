//! Finds elements in XML.

use roxmltree::Node;

pub(crate) fn children<'a, 'i>(node: Node<'a, 'i>, name: &'a str) -> impl Iterator<Item = Node<'a, 'i>> {
    node.children().filter(move |child| child.has_tag_name(name))
}

pub(crate) fn child<'a, 'i>(node: Node<'a, 'i>, name: &'a str) -> Option<Node<'a, 'i>> {
    children(node, name).next()
}

pub(crate) fn child_attribute<'a>(node: Node<'a, '_>, of: &'a str, name: &str) -> Option<&'a str> {
    child(node, of)?.attribute(name)
}

pub(crate) fn child_text<'a>(node: Node<'a, '_>, of: &'a str) -> Option<&'a str> {
    child(node, of)?.text().map(str::trim).filter(|text| !text.is_empty())
}

pub(crate) fn devices<'a, 'i>(root: Node<'a, 'i>, name: &'a str) -> impl Iterator<Item = Node<'a, 'i>> {
    children(root, "devices").flat_map(move |all| children(all, name))
}
