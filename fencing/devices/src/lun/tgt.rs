//! tgt: who may log in to a target, and who has, as `tgtadm --op show --mode target` prints it. Pure.
//!
//! A name that is bound may log in; an address that is bound lets in everybody who comes from there, whatever their name. Where
//! nothing is bound nobody may. A name that was taken away leaves a trace among the bound ones, under which nobody logs in.

use palisade_config::Lun;
use palisade_ladder::DeviceReading;

/// Without the LUNs, of which a target may have more than an answer holds.
const SHOW: &str = "shown=$(tgtadm --lld iscsi --op show --mode target) || return $?\n\
     printf '%s\\n' \"$shown\" | awk '/^Target / || /^    [^ ]/ { lun = ($0 == \"    LUN information:\") } !lun'";
/// Before the name of an initiator that was cut off.
const TRACE: &str = "palisade-cut:";

/// What one initiator may do at one target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TgtInitiatorAccess {
    /// The target's number.
    target: u32,
    bound: bool,
    traced: bool,
    /// Bound entries that let in whoever comes from somewhere.
    addresses: Vec<String>,
    /// Its sessions, each with its connections.
    sessions: Vec<(u64, Vec<u32>)>,
}

impl TgtInitiatorAccess {
    /// SAFE-4: off only if it was known here, has no right and no session, and nobody is let in without a name.
    pub(super) fn reading(&self) -> DeviceReading {
        match (self.bound, self.traced) {
            (true, _) => DeviceReading::On,
            (false, true) if self.sessions.is_empty() && self.addresses.is_empty() => DeviceReading::Off,
            (false, true | false) => DeviceReading::Unknown,
        }
    }

    pub(super) fn blocking_obstacle(&self, settings: &Lun) -> Option<String> {
        let Lun { iqn: target, initiator, .. } = settings;
        if let Some(address) = self.addresses.first() {
            return Some(format!(
                "{target} accepts any initiator at {address}. Bind initiator names instead of addresses"
            ));
        }
        (!self.bound && !self.traced).then(|| {
            format!(
                "the ACL of {target} does not list the initiator {initiator}. Bind this name to the target"
            )
        })
    }

    /// First no new session, then none at all.
    pub(super) fn block_script(&self, settings: &Lun) -> String {
        let (target, initiator) = (self.target, &settings.initiator);
        let mut lines = Vec::new();
        if !self.traced {
            lines.push(format!(
                "tgtadm --lld iscsi --op bind --mode target --tid {target} -Q {TRACE}{initiator}"
            ));
        }
        if self.bound {
            lines.push(format!("tgtadm --lld iscsi --op unbind --mode target --tid {target} -Q {initiator}"));
        }
        for (session, connections) in &self.sessions {
            lines.extend(connections.iter().map(|connection| {
                format!("tgtadm --lld iscsi --op delete --mode conn --tid {target} --sid {session} --cid {connection}")
            }));
        }
        lines.join(" &&\n")
    }

    pub(super) fn unblock_script(&self, settings: &Lun) -> String {
        let (target, initiator) = (self.target, &settings.initiator);
        if !self.traced {
            return "echo 'this initiator is not blocked' >&2; return 1".to_owned();
        }
        format!(
            "tgtadm --lld iscsi --op bind --mode target --tid {target} -Q {initiator} &&\n\
             tgtadm --lld iscsi --op unbind --mode target --tid {target} -Q {TRACE}{initiator}"
        )
    }
}

/// Whether it has the form of an iSCSI name.
fn is_name(text: &str) -> bool {
    ["iqn.", "eui.", "naa."].iter().any(|kind| text.strip_prefix(kind).is_some_and(|rest| !rest.is_empty()))
}

pub(super) fn query_script() -> String {
    SHOW.to_owned()
}

/// Reads who may log in to the target, and who has. Fails with what is missing.
pub(super) fn parse_access(answer: &str, settings: &Lun) -> Result<TgtInitiatorAccess, String> {
    let mut lines = answer.lines();
    let number = lines.by_ref().find_map(|line| {
        let (number, name) = line.strip_prefix("Target ")?.split_once(": ")?;
        (name == settings.iqn).then(|| number.parse::<u32>().ok())
    });
    let target = number.ok_or_else(|| format!("tgtadm: there is no target {}", settings.iqn))?;
    let target =
        target.ok_or_else(|| "tgtadm: the output does not show the target's number (tid)".to_owned())?;
    let mut rights = TgtInitiatorAccess {
        target,
        bound: false,
        traced: false,
        addresses: Vec::new(),
        sessions: Vec::new(),
    };
    let (mut section, mut sections, mut session) = ("", Vec::new(), None);
    for line in lines.take_while(|line| !line.starts_with("Target ")) {
        let text = line.trim();
        if !line.starts_with("     ") {
            section = text;
            sections.push(text);
        } else if section == "ACL information:" {
            let trace = text.strip_prefix(TRACE);
            let is_its = |name: &str| name.eq_ignore_ascii_case(&settings.initiator);
            rights.bound |= is_its(text);
            rights.traced |= trace.is_some_and(is_its);
            if !is_name(text) && trace.is_none() {
                rights.addresses.push(text.to_owned());
            }
        } else if section == "I_T nexus information:" {
            nexus(text, settings, &mut session, &mut rights.sessions)?;
        }
    }
    // The ACL stands last: an answer that breaks off has none.
    for needed in ["I_T nexus information:", "ACL information:"] {
        if sections.iter().filter(|section| **section == needed).count() != 1 {
            return Err(format!(
                "tgtadm: the output must have exactly one section `{needed}` for {}",
                settings.iqn
            ));
        }
    }
    Ok(rights)
}

/// One line on the sessions; `session` is the one that is being told, and whether it is the initiator's.
fn nexus(
    line: &str,
    settings: &Lun,
    session: &mut Option<(u64, bool)>,
    sessions: &mut Vec<(u64, Vec<u32>)>,
) -> Result<(), String> {
    let strange = || format!("tgtadm: the output has an unexpected line about a session: {line}");
    if let Some(number) = line.strip_prefix("I_T nexus: ") {
        *session = Some((number.parse().map_err(|_| strange())?, false));
    } else if let Some(rest) = line.strip_prefix("Initiator: ") {
        let name = rest.split_once(" alias:").map_or(rest, |(name, _)| name).trim();
        let Some((number, its)) = session else { return Err(strange()) };
        *its = name.eq_ignore_ascii_case(&settings.initiator);
        if *its {
            sessions.push((*number, Vec::new()));
        }
    } else if let (Some(number), Some((_, true))) = (line.strip_prefix("Connection: "), *session) {
        let Some((_, connections)) = sessions.last_mut() else { return Err(strange()) };
        connections.push(number.parse().map_err(|_| strange())?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::example_settings;
    use super::*;

    /// What tgtadm 1.0.85 prints, without the LUNs.
    fn shown(sessions: &str, acl: &[&str]) -> String {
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
    const B: &str = "iqn.2026-01.example:b";
    const CUT: &str = "palisade-cut:iqn.2026-01.example:b";

    /// SAFE-4
    #[test]
    fn off_is_no_right_no_session_and_nobody_without_a_name() {
        let reading = |sessions: &str, acl: &[&str]| {
            parse_access(&shown(sessions, acl), &example_settings()).unwrap().reading()
        };
        assert_eq!(reading("", &[CUT]), DeviceReading::Off);
        assert_eq!(reading("", &["iqn.2026-01.example:c", CUT]), DeviceReading::Off);
        assert_eq!(reading("", &[B, CUT]), DeviceReading::On);
        assert_eq!(reading(SESSIONS, &[B]), DeviceReading::On);
        assert_eq!(reading(SESSIONS, &[CUT]), DeviceReading::Unknown, "its session goes on");
        for (open, shown) in [(vec![CUT, "ALL"], "ALL"), (vec!["10.0.0.0/24", CUT], "10.0.0.0/24")] {
            assert_eq!(reading("", &open), DeviceReading::Unknown);
            let hindrance = parse_access(&self::shown("", &open), &example_settings())
                .unwrap()
                .blocking_obstacle(&example_settings());
            assert!(hindrance.unwrap().contains(&format!("accepts any initiator at {shown}")));
        }
        let unknown = parse_access(&shown("", &["iqn.2026-01.example:c"]), &example_settings()).unwrap();
        assert_eq!(unknown.reading(), DeviceReading::Unknown, "a mistyped one was never cut off");
        assert!(
            unknown.blocking_obstacle(&example_settings()).unwrap().contains("does not list the initiator")
        );
        assert!(unknown.unblock_script(&example_settings()).contains("return 1"));
    }

    #[test]
    fn its_own_connections_are_ended_after_its_right() {
        let script = parse_access(&shown(SESSIONS, &[B, "iqn.2026-01.example:c"]), &example_settings())
            .unwrap()
            .block_script(&example_settings());
        let acts: Vec<&str> = script.lines().collect();
        assert_eq!(acts.len(), 4, "{script}");
        assert!(acts[0].contains(&format!("--op bind --mode target --tid 2 -Q {CUT}")));
        assert!(acts[1].contains(&format!("--op unbind --mode target --tid 2 -Q {B}")));
        assert!(acts[2].contains("--tid 2 --sid 8 --cid 0") && acts[3].contains("--tid 2 --sid 8 --cid 1"));
    }

    #[test]
    fn half_an_answer_is_none() {
        let whole = shown(SESSIONS, &[CUT]);
        assert!(parse_access("", &example_settings()).is_err());
        for (end, _) in whole.char_indices() {
            let read = parse_access(&whole[..end], &example_settings()).map(|rights| rights.reading());
            assert_ne!(read, Ok(DeviceReading::Off), "{}", &whole[..end]);
        }
        for (from, to) in
            [("I_T nexus: 8", "I_T nexus: x"), ("Connection: 1", "Connection: x"), ("Target 2", "Target x")]
        {
            assert!(parse_access(&whole.replacen(from, to, 1), &example_settings()).is_err(), "{to}");
        }
    }
}
