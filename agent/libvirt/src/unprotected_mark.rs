//! The mark of a guest that is meant to be unprotected. It is in the guest's metadata, so it moves with the guest, and ends with it.
//!
//! The mark repeats the guest's UUID, because a clone inherits the metadata, and must not be left unprotected by that.

/// The namespace of the mark.
const NAMESPACE: &str = "urn:palisade:ignored";

/// The command of `virsh` that marks the guest with this UUID, without `--live` and `--config`.
#[must_use]
pub fn set_args(uuid: &str) -> [String; 7] {
    ["metadata", "--uri", NAMESPACE, "--key", "palisade", "--set", &format!("<ignored>{uuid}</ignored>")]
        .map(str::to_owned)
}

/// The command of `virsh` that removes the mark, without `--live` and `--config`.
pub const REMOVE_ARGS: [&str; 4] = ["metadata", "--uri", NAMESPACE, "--remove"];

/// Whether the XML that libvirt has written of a guest has the mark. Each status asks this, so the text is not parsed.
#[must_use]
pub fn is_set(xml: &str) -> bool {
    let text_after = |start: &str| Some(xml.split_once(start)?.1.split_once('<')?.0);
    text_after(&format!("\"{NAMESPACE}\">")).is_some_and(|marked| text_after("<uuid>") == Some(marked))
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
