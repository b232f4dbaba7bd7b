//! Decides which lines of root's `authorized_keys` were written by Palisade, and removes those of a given
//! host. This module does no I/O.
//!
//! Palisade marks its lines with a *tag* in the key's comment: `palisade:HOST:MACHINE`. Version 0.5.0 wrote
//! no tag, so its *legacy* lines look like an administrator's. A legacy line is recognised only with the help
//! of the entry that version 0.5.0 added to `known_hosts` at the same time. No other line is ever changed.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use palisade_config::{Cluster, MachineId};
use serde::{Deserialize, Serialize};

const TAG_PREFIX: &str = "palisade:";

/// A request to revoke the root login of one host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyRevocation {
    pub(crate) host: String,
    /// The line from root's public key file on that host. `None` if the host is unreachable or has no key.
    pub(crate) public_key: Option<String>,
    /// Whether the host was replaced rather than removed. Then `public_key` stays authorised, and only older
    /// keys are revoked.
    #[serde(rename = "is_replaced")]
    pub(crate) is_host_replaced: bool,
}

/// A public key line of the form `KIND KEY COMMENT`, without leading options.
#[derive(Clone, Copy)]
struct KeyLine<'a> {
    kind: &'a str,
    key: &'a str,
    comment: &'a str,
}

impl<'a> KeyLine<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let mut fields = line.trim().splitn(3, ' ');
        let kind = fields.next().filter(|kind| kind.starts_with("ssh-"))?;
        Some(Self { kind, key: fields.next()?, comment: fields.next().unwrap_or_default() })
    }

    /// Returns the host name and machine id if the comment is a tag.
    fn tag(self) -> Option<(&'a str, MachineId)> {
        let (host, machine) = self.comment.strip_prefix(TAG_PREFIX)?.split_once(':')?;
        Some((host, MachineId::parse(machine)?))
    }

    /// Whether the comment is `root@NAME` for one of `names`, which is what `ssh-keygen` writes by default.
    fn has_default_comment_of(self, names: &[String]) -> bool {
        let machine = self.comment.strip_prefix("root@").and_then(|machine| machine.split('.').next());
        machine.is_some_and(|machine| names.iter().any(|name| name.eq_ignore_ascii_case(machine)))
    }
}

/// Returns the tagged `authorized_keys` line for a host, or `None` if `public_key` is malformed.
pub(super) fn authorized_key_line(public_key: &str, host: &str, machine: &str) -> Option<String> {
    let KeyLine { kind, key, .. } = KeyLine::parse(public_key)?;
    Some(format!("{kind} {key} {TAG_PREFIX}{host}:{machine}"))
}

/// Returns the `known_hosts` entry for a machine. The key's comment is dropped, so that the entry is never
/// mistaken for a legacy one.
pub(super) fn known_hosts_line(names: &[String], host_key: &str) -> Option<String> {
    let mut fields = host_key.split_whitespace();
    Some(format!("{} {} {}", names.join(","), fields.next()?, fields.next()?))
}

/// Returns the host names in a `known_hosts` entry if version 0.5.0 wrote it. Such an entry has several names
/// including an IPv4 address, and ends with the host key's comment, which `ssh` itself never writes.
fn legacy_names(line: &[u8]) -> Option<Vec<String>> {
    let fields: Vec<&str> = str::from_utf8(line).ok()?.split_whitespace().collect();
    let [names, _kind, _key, _comment] = fields.as_slice() else { return None };
    let names: Vec<String> = names.split(',').map(str::to_owned).collect();
    let has_address = names.iter().any(|name| name.parse::<Ipv4Addr>().is_ok());
    let is_comment_or_marker = names.iter().any(|name| name.starts_with(['#', '@']));
    if has_address && names.len() > 1 && !is_comment_or_marker { Some(names) } else { None }
}

fn lines(file: &[u8]) -> impl Iterator<Item = &[u8]> {
    file.split_inclusive(|byte| *byte == b'\n')
}

fn parse_key_line(line: &[u8]) -> Option<KeyLine<'_>> {
    KeyLine::parse(str::from_utf8(line).ok()?)
}

/// The content of root's SSH files on one host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SshFiles {
    pub(super) authorized_keys: Vec<u8>,
    pub(super) known_hosts: Vec<u8>,
    /// The backup that `ssh-keygen -R` leaves. Operators run that command before `palisade host replace`.
    pub(super) old_known_hosts: Vec<u8>,
    /// This host's own public key, unless the host is leaving the cluster. Several hosts may share a key and
    /// thus a legacy line, which must then stay.
    pub(super) own_key: Option<String>,
}

impl SshFiles {
    /// Removes the tagged lines of all hosts that are not in `cluster`. A line stays if either its host name
    /// or its machine id matches, because a host may have been renamed or got a new mainboard.
    pub(super) fn remove_unconfigured_hosts(&mut self, cluster: Option<&Cluster>) {
        self.remove(|line| {
            line.tag().is_some_and(|(host, machine)| {
                cluster.is_none_or(|cluster| {
                    cluster.host_named(host).is_none() && cluster.host_of_machine(machine).is_none()
                })
            })
        });
    }

    /// Maps each host that has a tagged line to its key. If a host has several, the last one wins.
    pub(super) fn tagged_hosts(&self) -> BTreeMap<String, String> {
        let entry =
            |line: KeyLine<'_>| Some((line.tag()?.0.to_owned(), format!("{} {}", line.kind, line.key)));
        lines(&self.authorized_keys).filter_map(parse_key_line).filter_map(entry).collect()
    }

    /// Returns the names of the machines whose keys version 0.5.0 may have authorised.
    pub(super) fn legacy_hosts(&self) -> Vec<String> {
        lines(&self.known_hosts).filter_map(legacy_names).flatten().collect()
    }

    /// Removes Palisade's lines of one host. Returns whether another line may still let that host in.
    pub(super) fn revoke(&mut self, revocation: &KeyRevocation) -> bool {
        let current_key = revocation.public_key.as_deref().and_then(KeyLine::parse);
        let is_kept = |line: KeyLine<'_>| {
            revocation.is_host_replaced && current_key.is_some_and(|current_key| current_key.key == line.key)
        };
        let mut names = self.legacy_names_of(revocation);
        if let Some(legacy) = self.legacy_line(&names, revocation.public_key.as_deref())
            && !parse_key_line(&legacy).is_some_and(is_kept)
        {
            let others = lines(&self.authorized_keys).filter(|line| line.trim_ascii() != legacy);
            self.authorized_keys = others.flatten().copied().collect();
            self.strip_legacy_comments(&revocation.host);
        }
        self.remove(|line| line.tag().is_some_and(|(host, _)| host == revocation.host) && !is_kept(line));

        names.push(revocation.host.clone());
        let text = String::from_utf8_lossy(&self.authorized_keys);
        let mut active = text.lines().filter(|line| !line.trim_start().starts_with('#'));
        active.any(|line| {
            let has_current_key = current_key.is_some_and(|current_key| line.contains(current_key.key));
            if has_current_key {
                return !revocation.is_host_replaced;
            }
            KeyLine::parse(line).is_some_and(|line| line.has_default_comment_of(&names))
        })
    }

    /// Returns all names under which version 0.5.0 recorded this host, or none if that version did not
    /// authorise it.
    fn legacy_names_of(&self, revocation: &KeyRevocation) -> Vec<String> {
        let backup: &[u8] = if revocation.is_host_replaced { &self.old_known_hosts } else { &[] };
        let entries = lines(&self.known_hosts).chain(lines(backup)).filter_map(legacy_names);
        entries.filter(|names| names.contains(&revocation.host)).flatten().collect()
    }

    /// Finds the legacy line of the host with these `names`: an exact copy of its public key, or else the
    /// only line whose comment has one of the names. Returns `None` if that line is also this host's own key.
    fn legacy_line(&self, names: &[String], public_key: Option<&str>) -> Option<Vec<u8>> {
        if names.is_empty() {
            return None;
        }
        let trimmed_lines = || lines(&self.authorized_keys).map(<[u8]>::trim_ascii);
        let matching_comment: Vec<&[u8]> = trimmed_lines()
            .filter(|line| {
                parse_key_line(line)
                    .is_some_and(|line| line.kind == "ssh-ed25519" && line.has_default_comment_of(names))
            })
            .collect();
        let copy = trimmed_lines().find(|line| public_key.is_some_and(|key| key.trim().as_bytes() == *line));
        let found = match (copy, matching_comment.as_slice()) {
            (Some(copy), _) => copy,
            (None, [only]) => only,
            (None, _) => return None,
        };
        let is_shared = self.own_key.as_deref().is_some_and(|own| own.trim().as_bytes() == found);
        if is_shared { None } else { Some(found.to_vec()) }
    }

    /// Strips the comments from the host's legacy entries in `known_hosts`. The entries stay valid for `ssh`,
    /// but can no longer cause an administrator's line to be mistaken for a legacy line.
    fn strip_legacy_comments(&mut self, host: &str) {
        let mut rewritten = Vec::new();
        for line in lines(&self.known_hosts) {
            if legacy_names(line).is_some_and(|names| names.iter().any(|name| name == host)) {
                let text = String::from_utf8_lossy(line);
                rewritten.extend(text.split_whitespace().take(3).collect::<Vec<_>>().join(" ").bytes());
                rewritten.push(b'\n');
            } else {
                rewritten.extend(line);
            }
        }
        self.known_hosts = rewritten;
    }

    fn remove(&mut self, is_revoked: impl Fn(KeyLine<'_>) -> bool) {
        let others =
            lines(&self.authorized_keys).filter(|line| !parse_key_line(line).is_some_and(&is_revoked));
        self.authorized_keys = others.flatten().copied().collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lines written by an administrator, which must never change.
    const ADMIN_LINES: &[u8] = b"# B\xfcro\r\nssh-rsa AAAAanna anna@laptop\r\nfrom=\"10.0.0.9\" ssh-ed25519 AAAAbackup root@backup\n\n\
        ssh-ed25519 AAAAnote palisade:not-a-tag\n";
    const LEGACY_ENTRY: &str = "c,10.0.0.3 ssh-ed25519 AAAAhost root@image\n";

    fn machine(id: u8) -> String {
        format!("0000000{id}-0000-0000-0000-000000000001")
    }

    fn line(key: &str, host: &str, id: u8) -> String {
        authorized_key_line(&format!("ssh-ed25519 {key} root@{host}\n"), host, &machine(id)).unwrap() + "\n"
    }

    fn files(authorized_keys: &str, known_hosts: &str) -> SshFiles {
        SshFiles {
            authorized_keys: [ADMIN_LINES, authorized_keys.as_bytes()].concat(),
            known_hosts: known_hosts.into(),
            ..SshFiles::default()
        }
    }

    fn remaining(files: &SshFiles) -> &str {
        str::from_utf8(files.authorized_keys.strip_prefix(ADMIN_LINES).unwrap()).unwrap()
    }

    fn revocation_of_c(public_key: Option<&str>, is_replaced: bool) -> KeyRevocation {
        KeyRevocation {
            host: "c".to_owned(),
            public_key: public_key.map(str::to_owned),
            is_host_replaced: is_replaced,
        }
    }

    #[test]
    fn only_configured_hosts_keep_their_keys() {
        let host = |id: u8, name: &str| {
            format!(
                "[[host]]\nid = {id}\nname = \"{name}\"\nmachine = \"{}\"\nlinks = [\"10.0.0.{id}:7411\"]\n",
                machine(id)
            )
        };
        let head = "[cluster]\nname = \"x\"\nkeys = [ { id = 1, file = \"/k\" } ]\n";
        let cluster = Cluster::parse(&format!("{head}{}{}", host(1, "a"), host(2, "b")), "x").unwrap();
        let kept_lines = line("AAAAa", "a", 7) + &line("AAAAb", "renamed", 2);
        let mut files = files(&(line("AAAAc", "c", 3) + &kept_lines), "");
        files.remove_unconfigured_hosts(Some(&cluster));
        assert_eq!(remaining(&files), kept_lines);
        files.remove_unconfigured_hosts(None);
        assert_eq!(remaining(&files), "");
    }

    #[test]
    fn a_replaced_host_keeps_only_its_current_key() {
        let kept_lines = line("AAAAa", "a", 1) + &line("AAAAnew", "c", 4);
        let mut files = files(&(line("AAAAold", "c", 3) + &kept_lines), "");
        assert!(!files.revoke(&revocation_of_c(Some("ssh-ed25519 AAAAnew root@c"), true)));
        assert_eq!(remaining(&files), kept_lines);
    }

    #[test]
    fn a_legacy_line_is_removed_only_if_it_is_unambiguous() {
        let own = "ssh-ed25519 AAAAc root@c.example.org\n";
        let second = "ssh-ed25519 AAAAother root@c\n";
        let renamed = "ssh-ed25519 AAAAc anna@laptop\n";
        let both = format!("{own}{second}");
        let entry_written_by_ssh = "c,10.0.0.3 ssh-ed25519 AAAAhost\n";
        for (before, known_hosts, revocation, after, may_remain) in [
            (own, LEGACY_ENTRY, revocation_of_c(None, false), "", false),
            (renamed, LEGACY_ENTRY, revocation_of_c(Some(renamed), false), "", false),
            (&both, LEGACY_ENTRY, revocation_of_c(Some(own), false), second, true),
            (&both, LEGACY_ENTRY, revocation_of_c(None, false), &both, true),
            // The administrator has run `ssh-copy-id`.
            (own, entry_written_by_ssh, revocation_of_c(Some(own), false), own, true),
            // The host was replaced: first with the same key (a new mainboard), then without it (a new disk).
            (own, LEGACY_ENTRY, revocation_of_c(Some(own), true), own, false),
            (own, LEGACY_ENTRY, revocation_of_c(None, true), "", false),
        ] {
            let mut files = files(before, known_hosts);
            assert_eq!(files.revoke(&revocation), may_remain, "{before} {revocation:?}");
            assert_eq!(remaining(&files), after, "{revocation:?}");
            // A later configuration push repeats the revocation without a key, and must not mistake the
            // administrator's line for a legacy line.
            files.revoke(&revocation_of_c(None, false));
            if !revocation.is_host_replaced {
                assert_eq!(remaining(&files), after, "{revocation:?}");
            }
        }
    }

    #[test]
    fn a_legacy_line_stays_while_this_host_uses_the_same_key() {
        let shared = "ssh-ed25519 AAAAall root@c\n";
        let mut files = SshFiles { own_key: Some(shared.to_owned()), ..files(shared, LEGACY_ENTRY) };
        assert!(files.revoke(&revocation_of_c(Some(shared), false)));
        assert_eq!(remaining(&files), shared);
    }

    #[test]
    fn legacy_line_is_found_through_the_known_hosts_backup() {
        let mut files =
            SshFiles { old_known_hosts: LEGACY_ENTRY.into(), ..files("ssh-ed25519 AAAAold root@c\n", "") };
        assert!(!files.revoke(&revocation_of_c(Some("ssh-ed25519 AAAAnew root@c"), true)));
        assert_eq!(remaining(&files), "");
    }
}
