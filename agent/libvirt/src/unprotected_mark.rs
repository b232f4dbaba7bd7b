//! Marks a guest that an operator has deliberately left *unprotected*, so that Palisade does not fail it
//! over.
//!
//! The mark is stored in the guest's libvirt metadata, so it migrates with the guest and is deleted with it.
//! A clone inherits the metadata, but must not inherit the operator's decision. The mark therefore contains
//! the guest's UUID, and is valid only while that UUID matches.

/// The XML namespace of the mark.
const NAMESPACE: &str = "urn:palisade:ignored";

/// Returns the `virsh` command that marks the guest with this UUID. The caller adds `--live` or `--config`.
#[must_use]
pub fn set_args(uuid: &str) -> [String; 7] {
    ["metadata", "--uri", NAMESPACE, "--key", "palisade", "--set", &format!("<ignored>{uuid}</ignored>")]
        .map(str::to_owned)
}

/// The `virsh` command that removes the mark. The caller adds `--live` or `--config`.
pub const REMOVE_ARGS: [&str; 4] = ["metadata", "--uri", NAMESPACE, "--remove"];

/// Whether a guest's XML, as written by libvirt, contains a valid mark. This runs for every status request,
/// so it searches the text instead of parsing the XML.
#[must_use]
pub fn is_set(xml: &str) -> bool {
    let text_after = |start: &str| Some(xml.split_once(start)?.1.split_once('<')?.0);
    text_after(&format!("\"{NAMESPACE}\">"))
        .is_some_and(|marked_uuid| text_after("<uuid>") == Some(marked_uuid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clone_of_a_marked_guest_is_not_marked() {
        let mark = r#"<metadata><palisade:ignored xmlns:palisade="urn:palisade:ignored">3ef2</palisade:ignored></metadata>"#;
        for (uuid, metadata, expected) in [("3ef2", mark, true), ("6695", mark, false), ("3ef2", "", false)] {
            assert_eq!(
                is_set(&format!("<domain><name>lab</name><uuid>{uuid}</uuid>{metadata}</domain>")),
                expected
            );
        }
    }
}
