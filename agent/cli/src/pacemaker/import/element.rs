//! A wrapper around the XML elements of Pacemaker's configuration (the CIB) that records which elements and
//! attributes have been read.
//!
//! At the end of the import, everything that was never read is reported. So a setting that the importer does
//! not know cannot be dropped silently.

use std::cell::RefCell;
use std::collections::HashSet;

use roxmltree::{Node, NodeId};

/// The slot in a [`ReadTracker`] that stands for an element itself rather than one of its attributes.
const ELEMENT_SLOT: usize = 0;

/// The elements and attributes that have been read or reported. Each entry is an element and a slot:
/// [`ELEMENT_SLOT`] for the element itself, or an attribute's index plus one.
#[derive(Debug, Default)]
pub(super) struct ReadTracker(RefCell<HashSet<(NodeId, usize)>>);

/// An XML element whose accessors record what is read.
#[derive(Clone, Copy, Debug)]
pub(super) struct CibElement<'a> {
    node: Node<'a, 'a>,
    tracker: &'a ReadTracker,
}

/// An element or attribute that was never read.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct UnreadItem<'a> {
    /// The name of the attribute, or of the element.
    pub(super) name: &'a str,
    /// The id of the element, or of its nearest ancestor that has one.
    pub(super) owner_id: &'a str,
}

impl<'a> CibElement<'a> {
    pub(super) fn new(node: Node<'a, 'a>, tracker: &'a ReadTracker) -> Self {
        Self { node, tracker }
    }

    fn mark_slot(self, slot: usize) {
        self.tracker.0.borrow_mut().insert((self.node.id(), slot));
    }

    fn is_slot_marked(self, slot: usize) -> bool {
        self.tracker.0.borrow().contains(&(self.node.id(), slot))
    }

    pub(super) fn tag(self) -> &'a str {
        self.node.tag_name().name()
    }

    /// Returns the id. Ids only identify elements, so they are not tracked.
    pub(super) fn id(self) -> &'a str {
        self.node.attribute("id").unwrap_or_default()
    }

    pub(super) fn attribute(self, name: &str) -> Option<&'a str> {
        let (index, attribute) =
            self.node.attributes().enumerate().find(|(_, attribute)| attribute.name() == name)?;
        self.mark_slot(index + 1);
        Some(attribute.value())
    }

    /// Whether the attribute has the given value. The attribute is marked as read only if it does.
    pub(super) fn has_attribute_value(self, name: &str, value: &str) -> bool {
        self.node.attribute(name) == Some(value) && self.attribute(name).is_some()
    }

    /// Returns all attributes except `id`, and marks them as read.
    pub(super) fn attributes(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let all = self.node.attributes().enumerate().filter(|(_, attribute)| attribute.name() != "id");
        all.map(move |(index, attribute)| {
            self.mark_slot(index + 1);
            (attribute.name(), attribute.value())
        })
    }

    /// Returns the child elements without marking them as read.
    pub(super) fn untracked_children(self) -> impl Iterator<Item = Self> {
        let tracker = self.tracker;
        self.node.children().filter(Node::is_element).map(move |node| Self { node, tracker })
    }

    /// Returns the child elements with the given tag, and marks them as read.
    pub(super) fn children(self, tag: &'static str) -> impl Iterator<Item = Self> {
        self.untracked_children().filter(move |child| child.tag() == tag).inspect(|child| child.mark_used())
    }

    pub(super) fn child(self, tag: &'static str) -> Option<Self> {
        self.children(tag).next()
    }

    pub(super) fn descendants(self) -> impl Iterator<Item = Self> {
        let tracker = self.tracker;
        self.node.descendants().filter(Node::is_element).map(move |node| Self { node, tracker })
    }

    /// Marks the element itself as read.
    pub(super) fn mark_used(self) {
        self.mark_slot(ELEMENT_SLOT);
    }

    /// Marks the element and everything in it as read, because a message already covers all of it.
    pub(super) fn mark_reported(self) {
        for element in self.descendants() {
            for slot in 0..=element.node.attributes().len() {
                element.mark_slot(slot);
            }
        }
    }

    /// Returns everything in this element that was never read. The content of an unread element is not listed
    /// separately.
    pub(super) fn unread_items(self) -> Vec<UnreadItem<'a>> {
        let mut unread = Vec::new();
        let mut stack = vec![(self, "")];
        while let Some((element, ancestor_id)) = stack.pop() {
            let owner = if element.id().is_empty() { ancestor_id } else { element.id() };
            if !element.is_slot_marked(ELEMENT_SLOT) {
                unread.push(UnreadItem { name: element.tag(), owner_id: owner });
                continue;
            }
            let attributes = element.node.attributes().enumerate();
            let unread_attributes = attributes.filter(|(index, attribute)| {
                !["id", "id-ref"].contains(&attribute.name()) && !element.is_slot_marked(index + 1)
            });
            unread.extend(
                unread_attributes
                    .map(|(_, attribute)| UnreadItem { name: attribute.name(), owner_id: owner }),
            );
            stack.extend(element.untracked_children().map(|child| (child, owner)));
        }
        unread.reverse();
        unread
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_elements_and_attributes_are_listed() {
        let document = roxmltree::Document::parse(
            "<c><a id=\"1\" x=\"5\" y=\"6\"><b/><b z=\"7\"/></a><d id=\"2\" x=\"8\"><b/></d><e id=\"3\"><b/></e></c>",
        );
        let document = document.unwrap();
        let tracker = ReadTracker::default();
        let root = CibElement::new(document.root_element(), &tracker);
        root.mark_slot(0);
        let a = root.child("a").unwrap();
        assert_eq!((a.attribute("x"), a.children("b").count()), (Some("5"), 2));
        root.child("e").unwrap().mark_reported();
        let unread: Vec<(&str, &str)> =
            root.unread_items().iter().map(|unread| (unread.name, unread.owner_id)).collect();
        assert_eq!(unread, [("z", "1"), ("y", "1"), ("d", "2")]);
    }
}
