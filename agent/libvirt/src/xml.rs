//! Helpers that look up elements, attributes and text in libvirt's XML.

use roxmltree::Node;

pub(crate) fn children<'a, 'i>(node: Node<'a, 'i>, name: &'a str) -> impl Iterator<Item = Node<'a, 'i>> {
    node.children().filter(move |child| child.has_tag_name(name))
}

pub(crate) fn child<'a, 'i>(node: Node<'a, 'i>, name: &'a str) -> Option<Node<'a, 'i>> {
    children(node, name).next()
}

pub(crate) fn child_attribute<'a>(node: Node<'a, '_>, child_name: &'a str, name: &str) -> Option<&'a str> {
    child(node, child_name)?.attribute(name)
}

/// Returns the trimmed text of the first child with this name, unless that text is empty.
pub(crate) fn child_text<'a>(node: Node<'a, '_>, child_name: &'a str) -> Option<&'a str> {
    child(node, child_name)?.text().map(str::trim).filter(|text| !text.is_empty())
}

/// Returns the guest's devices of one kind, such as `disk`. `root` is the `<domain>` element.
pub(crate) fn devices<'a, 'i>(root: Node<'a, 'i>, name: &'a str) -> impl Iterator<Item = Node<'a, 'i>> {
    children(root, "devices").flat_map(move |devices| children(devices, name))
}
