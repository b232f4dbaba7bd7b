//! Whether a host's `cluster.toml` may be replaced: no person has changed it since the package or `palisade init` wrote it.

use palisade_os::config_file::is_example;

/// The first words of a file of `palisade init`. The digest of the rest follows, which shows whether the file was changed since.
const MARK: &str = "# Written by `palisade init`. Checksum of the lines below: ";

/// The `[timing]` of each new file. The defaults of `grace` and `on_quorum_loss` follow from it, so neither is written.
///
/// `independent_links` is written even for hosts with one link or without a watchdog, so that adding either later does not shorten `grace`.
pub(crate) fn timing_table(independent_links: bool) -> String {
    format!(
        "\n# A lost host that is not off has this time to return before it is fenced, so that a loose cable or a switch's restart stops nothing.\n\
         [timing]\nfence_delay = \"10s\"\n\
         # Write true only if each host has two links, and the hosts stay connected when any one switch fails. A failover by the watchdog\n\
         # is then a minute faster, but an outage of all links kills the workloads after 3 s.\n\
         independent_links = {independent_links}\n"
    )
}

/// The text of a new file, with its digest in the first line.
pub(crate) fn with_digest_header(text: &str) -> String {
    format!("{MARK}{}\n{text}", digest(text))
}

/// Whether a host's `cluster.toml` may be replaced: it is the package's example, or it is as `palisade init` wrote it.
pub(crate) fn is_replaceable(configuration: Option<&str>) -> bool {
    let Some(text) = configuration else { return true };
    let marked = text.strip_prefix(MARK).and_then(|rest| rest.split_once('\n'));
    is_example(text) || marked.is_some_and(|(mark, rest)| mark == digest(rest))
}

fn digest(text: &str) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    let mut digits = hex::encode(digest);
    digits.truncate(16);
    digits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_that_is_not_in_use_is_replaced() {
        let text = with_digest_header("[fencing]\nmode = \"shadow\"\n");
        let edited = text.replace("shadow\"\n", "enforce\"\n");
        let example = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../cross/debian/cluster.toml"));
        for (file, free) in [
            (None, true),
            (Some(text.as_str()), true),
            (Some(edited.as_str()), false),
            (Some(example), true),
            (Some(&format!("{example}\n[[host]]\nid = 0\n")), false),
            (Some("[cluster]\nname = \"other\"\n"), false),
            (Some(""), false),
        ] {
            assert_eq!(is_replaceable(file), free, "{file:?}");
        }
    }
}
