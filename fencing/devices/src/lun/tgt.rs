//! Generates the scripts that block and unblock an iSCSI initiator at a tgt target, and parses the output of
//! `tgtadm --op show --mode target`.
//!
//! A target's access control list (ACL) contains initiator names and network addresses. `tgtadm` calls adding
//! an entry *binding*. A bound address admits every initiator from that address. An empty ACL admits nobody.
//!
//! To block an initiator, the script replaces its name in the ACL with a *block marker*, which is the same
//! name with a prefix. The marker distinguishes a blocked initiator from one that was never in the ACL.

use palisade_config::Lun;
use palisade_ladder::DeviceReading;

/// Lists the targets. The LUNs are filtered out, because a target with many of them could exceed the output
/// limit.
const QUERY_SCRIPT: &str = "shown=$(tgtadm --lld iscsi --op show --mode target) || return $?\n\
     printf '%s\\n' \"$shown\" | awk '/^Target / || /^    [^ ]/ { lun = ($0 == \"    LUN information:\") } !lun'";
const BLOCK_MARKER_PREFIX: &str = "palisade-cut:";

/// The access of one initiator to one tgt target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TgtInitiatorAccess {
    /// The ID by which `tgtadm` identifies the target (`--tid`).
    target_id: u32,
    /// Whether the ACL contains the initiator's name.
    is_bound: bool,
    has_block_marker: bool,
    /// The network addresses in the ACL, each of which admits any initiator.
    bound_addresses: Vec<String>,
    /// The initiator's open sessions.
    sessions: Vec<Session>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Session {
    id: u64,
    connection_ids: Vec<u32>,
}

impl TgtInitiatorAccess {
    /// Returns `Off` if the initiator is blocked, and `On` if its name is in the ACL.
    ///
    /// SAFE-4: the initiator counts as blocked only if its name was replaced with the block marker, it has no
    /// session, and no bound address lets it log in again.
    pub(super) fn reading(&self) -> DeviceReading {
        if self.is_bound {
            DeviceReading::On
        } else if self.has_block_marker && self.sessions.is_empty() && self.bound_addresses.is_empty() {
            DeviceReading::Off
        } else {
            DeviceReading::Unknown
        }
    }

    /// Returns the reason why unbinding the initiator would not reliably block the host, if there is one.
    pub(super) fn blocking_obstacle(&self, settings: &Lun) -> Option<String> {
        let Lun { iqn: target, initiator, .. } = settings;
        if let Some(address) = self.bound_addresses.first() {
            return Some(format!(
                "{target} accepts any initiator at {address}. Bind initiator names instead of addresses"
            ));
        }
        if !self.is_bound && !self.has_block_marker {
            return Some(format!(
                "the ACL of {target} does not list the initiator {initiator}. Bind this name to the target"
            ));
        }
        None
    }

    /// Returns the script that blocks the initiator. The script unbinds the name before it closes the
    /// connections, so that the initiator cannot reconnect.
    pub(super) fn block_script(&self, settings: &Lun) -> String {
        let target_id = self.target_id;
        let initiator = &settings.initiator;
        let mut commands = Vec::new();
        if !self.has_block_marker {
            commands.push(format!(
                "tgtadm --lld iscsi --op bind --mode target --tid {target_id} -Q {BLOCK_MARKER_PREFIX}{initiator}"
            ));
        }
        if self.is_bound {
            commands.push(format!(
                "tgtadm --lld iscsi --op unbind --mode target --tid {target_id} -Q {initiator}"
            ));
        }
        for Session { id, connection_ids } in &self.sessions {
            for connection_id in connection_ids {
                commands.push(format!(
                    "tgtadm --lld iscsi --op delete --mode conn --tid {target_id} --sid {id} --cid {connection_id}"
                ));
            }
        }
        commands.join(" &&\n")
    }

    /// Returns the script that binds the initiator again. Without the block marker, the script fails, so that
    /// it never admits an initiator that had no access before.
    pub(super) fn unblock_script(&self, settings: &Lun) -> String {
        let target_id = self.target_id;
        let initiator = &settings.initiator;
        if !self.has_block_marker {
            return "echo 'this initiator is not blocked' >&2; return 1".to_owned();
        }
        format!(
            "tgtadm --lld iscsi --op bind --mode target --tid {target_id} -Q {initiator} &&\n\
             tgtadm --lld iscsi --op unbind --mode target --tid {target_id} -Q {BLOCK_MARKER_PREFIX}{initiator}"
        )
    }

    fn add_acl_entry(&mut self, entry: &str, initiator: &str) {
        let blocked_name = entry.strip_prefix(BLOCK_MARKER_PREFIX);
        self.is_bound |= entry.eq_ignore_ascii_case(initiator);
        self.has_block_marker |= blocked_name.is_some_and(|name| name.eq_ignore_ascii_case(initiator));
        if !is_iscsi_name(entry) && blocked_name.is_none() {
            self.bound_addresses.push(entry.to_owned());
        }
    }
}

fn is_iscsi_name(text: &str) -> bool {
    ["iqn.", "eui.", "naa."]
        .iter()
        .any(|prefix| text.strip_prefix(prefix).is_some_and(|rest| !rest.is_empty()))
}

pub(super) fn query_script() -> String {
    QUERY_SCRIPT.to_owned()
}

/// Parses the ACL and the sessions of the configured target from the output of [`query_script`].
pub(super) fn parse_access(output: &str, settings: &Lun) -> Result<TgtInitiatorAccess, String> {
    let mut lines = output.lines();
    let mut access = TgtInitiatorAccess {
        target_id: skip_to_target(&mut lines, &settings.iqn)?,
        is_bound: false,
        has_block_marker: false,
        bound_addresses: Vec::new(),
        sessions: Vec::new(),
    };
    let mut current_section = "";
    let mut seen_sections = Vec::new();
    let mut current_session = None;
    for line in lines.take_while(|line| !line.starts_with("Target ")) {
        let text = line.trim();
        // A section heading is indented by four spaces, and the section's contents by more.
        if !line.starts_with("     ") {
            current_section = text;
            seen_sections.push(text);
        } else if current_section == "ACL information:" {
            access.add_acl_entry(text, &settings.initiator);
        } else if current_section == "I_T nexus information:" {
            parse_session_line(text, &settings.initiator, &mut current_session, &mut access.sessions)?;
        }
    }
    // The ACL is the last section, so requiring it also detects output that was truncated earlier.
    for required in ["I_T nexus information:", "ACL information:"] {
        if seen_sections.iter().filter(|section| **section == required).count() != 1 {
            return Err(format!(
                "tgtadm: the output must have exactly one section `{required}` for {}",
                settings.iqn
            ));
        }
    }
    Ok(access)
}

/// Advances `lines` past the heading `Target <id>: <iqn>`, and returns the id.
fn skip_to_target(lines: &mut std::str::Lines<'_>, iqn: &str) -> Result<u32, String> {
    for line in lines {
        if let Some((id, name)) = line.strip_prefix("Target ").and_then(|rest| rest.split_once(": "))
            && name == iqn
        {
            return id
                .parse()
                .map_err(|_| "tgtadm: the output does not show the target's number (tid)".to_owned());
        }
    }
    Err(format!("tgtadm: there is no target {iqn}"))
}

/// The session whose lines are being parsed. tgt calls a session an "I_T nexus".
struct CurrentSession {
    id: u64,
    belongs_to_initiator: bool,
}

/// Parses one line of the list of sessions, and adds the sessions and connections of `initiator` to
/// `sessions`.
fn parse_session_line(
    line: &str,
    initiator: &str,
    current: &mut Option<CurrentSession>,
    sessions: &mut Vec<Session>,
) -> Result<(), String> {
    let unexpected_line = || format!("tgtadm: the output has an unexpected line about a session: {line}");
    if let Some(id) = line.strip_prefix("I_T nexus: ") {
        let id = id.parse().map_err(|_| unexpected_line())?;
        *current = Some(CurrentSession { id, belongs_to_initiator: false });
    } else if let Some(rest) = line.strip_prefix("Initiator: ") {
        let name = rest.split_once(" alias:").map_or(rest, |(name, _)| name).trim();
        let Some(current) = current else { return Err(unexpected_line()) };
        current.belongs_to_initiator = name.eq_ignore_ascii_case(initiator);
        if current.belongs_to_initiator {
            sessions.push(Session { id: current.id, connection_ids: Vec::new() });
        }
    } else if let Some(id) = line.strip_prefix("Connection: ")
        && current.as_ref().is_some_and(|current| current.belongs_to_initiator)
    {
        let Some(session) = sessions.last_mut() else { return Err(unexpected_line()) };
        session.connection_ids.push(id.parse().map_err(|_| unexpected_line())?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::example_settings;
    use super::*;

    /// Returns output in the format of tgtadm 1.0.85, with the given sessions and ACL entries.
    fn tgtadm_output(sessions: &str, acl: &[&str]) -> String {
        let acl: String = acl.iter().map(|entry| format!("        {entry}\n")).collect();
        let other = "Target 1: iqn.2026-01.example:other\n    I_T nexus information:\n    ACL information:\n        ALL\n";
        format!(
            "{other}Target 2: iqn.2026-01.example:store\n    System information:\n        Driver: iscsi\n        State: ready\n    I_T nexus information:\n\
             {sessions}    LUN information:\n        LUN: 0\n            Type: controller\n    Account information:\n    ACL information:\n{acl}"
        )
    }

    const SESSIONS: &str = "        I_T nexus: 7\n            Initiator: iqn.2026-01.example:c alias: none\n            Connection: 0\n                IP Address: 10.0.0.3\n\
                            \x20       I_T nexus: 8\n            Initiator: iqn.2026-01.example:b alias: none\n            Connection: 0\n                IP Address: 10.0.0.2\n\
                            \x20           Connection: 1\n                IP Address: 10.0.0.2\n";
    const INITIATOR: &str = "iqn.2026-01.example:b";
    const BLOCK_MARKER: &str = "palisade-cut:iqn.2026-01.example:b";

    /// SAFE-4: a name that is missing from the ACL does not by itself show that the initiator is blocked.
    #[test]
    fn off_requires_that_no_access_remains() {
        let reading = |sessions: &str, acl: &[&str]| {
            parse_access(&tgtadm_output(sessions, acl), &example_settings()).unwrap().reading()
        };
        assert_eq!(reading("", &[BLOCK_MARKER]), DeviceReading::Off);
        assert_eq!(reading("", &["iqn.2026-01.example:c", BLOCK_MARKER]), DeviceReading::Off);
        assert_eq!(reading("", &[INITIATOR, BLOCK_MARKER]), DeviceReading::On);
        assert_eq!(reading(SESSIONS, &[INITIATOR]), DeviceReading::On);
        assert_eq!(
            reading(SESSIONS, &[BLOCK_MARKER]),
            DeviceReading::Unknown,
            "the initiator still has a session"
        );
        for (acl, address) in
            [(vec![BLOCK_MARKER, "ALL"], "ALL"), (vec!["10.0.0.0/24", BLOCK_MARKER], "10.0.0.0/24")]
        {
            assert_eq!(reading("", &acl), DeviceReading::Unknown);
            let obstacle = parse_access(&tgtadm_output("", &acl), &example_settings())
                .unwrap()
                .blocking_obstacle(&example_settings());
            assert!(obstacle.unwrap().contains(&format!("accepts any initiator at {address}")));
        }
        let unknown =
            parse_access(&tgtadm_output("", &["iqn.2026-01.example:c"]), &example_settings()).unwrap();
        assert_eq!(
            unknown.reading(),
            DeviceReading::Unknown,
            "an initiator that the target does not know must not read as off"
        );
        assert!(
            unknown.blocking_obstacle(&example_settings()).unwrap().contains("does not list the initiator")
        );
        assert!(unknown.unblock_script(&example_settings()).contains("return 1"));
    }

    #[test]
    fn the_block_script_unbinds_before_it_closes_connections() {
        let script = parse_access(
            &tgtadm_output(SESSIONS, &[INITIATOR, "iqn.2026-01.example:c"]),
            &example_settings(),
        )
        .unwrap()
        .block_script(&example_settings());
        let commands: Vec<&str> = script.lines().collect();
        assert_eq!(commands.len(), 4, "{script}");
        assert!(commands[0].contains(&format!("--op bind --mode target --tid 2 -Q {BLOCK_MARKER}")));
        assert!(commands[1].contains(&format!("--op unbind --mode target --tid 2 -Q {INITIATOR}")));
        assert!(
            commands[2].contains("--tid 2 --sid 8 --cid 0")
                && commands[3].contains("--tid 2 --sid 8 --cid 1")
        );
    }

    #[test]
    fn truncated_or_malformed_output_never_reads_as_off() {
        let complete = tgtadm_output(SESSIONS, &[BLOCK_MARKER]);
        assert!(parse_access("", &example_settings()).is_err());
        for (end, _) in complete.char_indices() {
            let result = parse_access(&complete[..end], &example_settings()).map(|access| access.reading());
            assert_ne!(result, Ok(DeviceReading::Off), "{}", &complete[..end]);
        }
        for (from, to) in
            [("I_T nexus: 8", "I_T nexus: x"), ("Connection: 1", "Connection: x"), ("Target 2", "Target x")]
        {
            assert!(parse_access(&complete.replacen(from, to, 1), &example_settings()).is_err(), "{to}");
        }
    }
}
