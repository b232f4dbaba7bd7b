//! Marks a generated `cluster.toml` with a checksum, so that a later command can tell whether someone has
//! edited the file. Only an unedited file may be replaced without asking.

use palisade_os::config_file::is_example;

/// The start of the first line of a generated file. A digest of the remaining lines follows.
const HEADER_PREFIX: &str = "# Written by `palisade init`. Checksum of the lines below: ";

/// Returns the `[timing]` table for a new file. `grace` and `on_quorum_loss` are left out, because their
/// defaults are derived from these settings.
///
/// `independent_links` is always written explicitly. If it were omitted, adding a heartbeat link or a
/// watchdog later could silently shorten the default `grace`, which is how long a host keeps its workloads
/// running after losing quorum.
pub(crate) fn timing_table(independent_links: bool) -> String {
    format!(
        "\n# An unreachable host that is not off gets this long to return before it is fenced, so a loose cable or a switch reboot stops nothing.\n\
         [timing]\nfence_delay = \"10s\"\n\
         # Set to true only if each host has two links, and the hosts stay connected when any one switch fails. Failover by watchdog\n\
         # is then a minute faster, but an outage of all links kills the workloads after 3 s.\n\
         independent_links = {independent_links}\n"
    )
}

/// Prepends the line with the checksum of `text`.
pub(crate) fn with_digest_header(text: &str) -> String {
    format!("{HEADER_PREFIX}{}\n{text}", digest(text))
}

/// Whether a host's `cluster.toml` is missing, is the package's example, or is unchanged since
/// `palisade init` wrote it.
pub(crate) fn is_replaceable(configuration: Option<&str>) -> bool {
    let Some(text) = configuration else { return true };
    let header_and_body = text.strip_prefix(HEADER_PREFIX).and_then(|rest| rest.split_once('\n'));
    is_example(text) || header_and_body.is_some_and(|(checksum, rest)| checksum == digest(rest))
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
    fn only_missing_example_or_unedited_files_are_replaceable() {
        let text = with_digest_header("[fencing]\nmode = \"shadow\"\n");
        let edited = text.replace("shadow\"\n", "enforce\"\n");
        let example = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../cross/debian/cluster.toml"));
        for (file, expected) in [
            (None, true),
            (Some(text.as_str()), true),
            (Some(edited.as_str()), false),
            (Some(example), true),
            (Some(&format!("{example}\n[[host]]\nid = 0\n")), false),
            (Some("[cluster]\nname = \"other\"\n"), false),
            (Some(""), false),
        ] {
            assert_eq!(is_replaceable(file), expected, "{file:?}");
        }
    }
}
