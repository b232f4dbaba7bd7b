//! The elements of a CIB, and an account of what has been read of them. Pure.
//!
//! What no other module has asked for when the import ends is named in a message, so that nothing can vanish without a word.

use std::cell::RefCell;
use std::collections::HashSet;

use roxmltree::{Node, NodeId};

/// The elements and attributes that were read, or that a message covers. An element counts as attribute 0, and its attributes from 1.
#[derive(Debug, Default)]
pub(super) struct ReadTracker(RefCell<HashSet<(NodeId, usize)>>);

/// An element, which notes what is read of it.
#[derive(Clone, Copy, Debug)]
pub(super) struct CibElement<'a> {
    node: Node<'a, 'a>,
    account: &'a ReadTracker,
}

/// Something that was never read.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct UnreadItem<'a> {
    /// The name of the attribute, or of the element.
    pub(super) name: &'a str,
    /// The id of the element, or of the nearest one around it that has an id.
    pub(super) owner_id: &'a str,
}

impl<'a> CibElement<'a> {
    pub(super) fn new(node: Node<'a, 'a>, account: &'a ReadTracker) -> Self {
        Self { node, account }
    }

    fn note(self, attribute: usize) {
        self.account.0.borrow_mut().insert((self.node.id(), attribute));
    }

    fn is_noted(self, attribute: usize) -> bool {
        self.account.0.borrow().contains(&(self.node.id(), attribute))
    }

    pub(super) fn tag(self) -> &'a str {
        self.node.tag_name().name()
    }

    /// The id, which only serves to refer to the element.
    pub(super) fn id(self) -> &'a str {
        self.node.attribute("id").unwrap_or_default()
    }

    pub(super) fn attribute(self, name: &str) -> Option<&'a str> {
        let (at, attribute) =
            self.node.attributes().enumerate().find(|(_, attribute)| attribute.name() == name)?;
        self.note(at + 1);
        Some(attribute.value())
    }

    /// Whether the attribute has this value. Only then does it count as read.
    pub(super) fn has_attribute_value(self, name: &str, value: &str) -> bool {
        self.node.attribute(name) == Some(value) && self.attribute(name).is_some()
    }

    /// All attributes but the id.
    pub(super) fn attributes(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let all = self.node.attributes().enumerate().filter(|(_, attribute)| attribute.name() != "id");
        all.map(move |(at, attribute)| {
            self.note(at + 1);
            (attribute.name(), attribute.value())
        })
    }

    /// The elements inside, which are not noted yet.
    pub(super) fn untracked_children(self) -> impl Iterator<Item = Self> {
        let account = self.account;
        self.node.children().filter(Node::is_element).map(move |node| Self { node, account })
    }

    /// The elements inside with this tag.
    pub(super) fn children(self, tag: &'static str) -> impl Iterator<Item = Self> {
        self.untracked_children().filter(move |inner| inner.tag() == tag).inspect(|inner| inner.note(0))
    }

    pub(super) fn child(self, tag: &'static str) -> Option<Self> {
        self.children(tag).next()
    }

    pub(super) fn descendants(self) -> impl Iterator<Item = Self> {
        let account = self.account;
        self.node.descendants().filter(Node::is_element).map(move |node| Self { node, account })
    }

    /// The element has its effect in the new file.
    pub(super) fn mark_used(self) {
        self.note(0);
    }

    /// A message speaks of the element and of everything in it.
    pub(super) fn mark_reported(self) {
        for element in self.descendants() {
            (0..=element.node.attributes().len()).for_each(|attribute| element.note(attribute));
        }
    }

    /// What was never read in this element.
    pub(super) fn unread_items(self) -> Vec<UnreadItem<'a>> {
        let (mut unread, mut open) = (Vec::new(), vec![(self, "")]);
        while let Some((element, around)) = open.pop() {
            let owner = if element.id().is_empty() { around } else { element.id() };
            if !element.is_noted(0) {
                unread.push(UnreadItem { name: element.tag(), owner_id: owner });
                continue;
            }
            let attributes = element.node.attributes().enumerate();
            let missed = attributes.filter(|(at, attribute)| {
                !["id", "id-ref"].contains(&attribute.name()) && !element.is_noted(at + 1)
            });
            unread
                .extend(missed.map(|(_, attribute)| UnreadItem { name: attribute.name(), owner_id: owner }));
            open.extend(element.untracked_children().map(|inner| (inner, owner)));
        }
        unread.reverse();
        unread
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_not_read_is_known() {
        let document = roxmltree::Document::parse(
            "<c><a id=\"1\" x=\"5\" y=\"6\"><b/><b z=\"7\"/></a><d id=\"2\" x=\"8\"><b/></d><e id=\"3\"><b/></e></c>",
        );
        let (document, account) = (document.unwrap(), ReadTracker::default());
        let root = CibElement::new(document.root_element(), &account);
        root.note(0);
        let a = root.child("a").unwrap();
        assert_eq!((a.attribute("x"), a.children("b").count()), (Some("5"), 2));
        root.child("e").unwrap().mark_reported();
        let unread: Vec<(&str, &str)> =
            root.unread_items().iter().map(|unread| (unread.name, unread.owner_id)).collect();
        assert_eq!(unread, [("z", "1"), ("y", "1"), ("d", "2")]);
    }
}
