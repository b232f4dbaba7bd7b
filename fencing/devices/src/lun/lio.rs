//! Generates the scripts that block and unblock an iSCSI initiator at a LIO target, and parses the target's
//! state.
//!
//! LIO is configured through configfs, where each permitted initiator has an access control list (ACL) below
//! the target's portal group. Removing the ACL also ends the initiator's sessions. The kernel keeps showing
//! the ACL until all pending commands and logins have finished.
//!
//! Before the ACL is removed, its settings and LUN mappings are backed up, so that it can be restored. The
//! backup is in `/run`, so it disappears at a reboot, like the contents of configfs.
//!
//! In *demo mode*, LIO admits initiators without an ACL, so removing one would not block anything.

use palisade_config::Lun;
use palisade_ladder::DeviceReading;

const TARGETS_DIR: &str = "/sys/kernel/config/target/iscsi";
const BACKUP_DIR: &str = "/run/palisade-lun";
/// The size of the buffer in which the kernel lists the sessions that were opened in demo mode. Sessions that
/// do not fit are omitted.
const PAGE_SIZE: usize = 4096;

/// The access of one initiator to one LIO target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LioInitiatorAccess {
    /// The number of portal groups of the target.
    portal_groups: u32,
    /// Whether a portal group admits unknown initiators, or initiators that were cached while demo mode was
    /// enabled.
    allows_demo_mode: bool,
    /// The number of LUNs in the initiator's ACL, or `None` if the initiator has no ACL.
    mapped_luns: Option<u32>,
    /// Whether a backup of the initiator's ACL exists.
    has_backup: bool,
    /// Whether the initiator has a session that was opened in demo mode, or the kernel's list of such
    /// sessions may be truncated.
    may_have_demo_session: bool,
}

impl LioInitiatorAccess {
    /// Returns `Off` if the initiator is blocked, and `On` if it has access.
    ///
    /// SAFE-4: the initiator counts as blocked only if its ACL was backed up and removed, and it cannot log
    /// in without one. If both the ACL and a backup exist, a block or unblock was interrupted, so the state
    /// is unknown.
    pub(super) fn reading(&self) -> DeviceReading {
        let acl_is_required =
            self.portal_groups == 1 && !self.allows_demo_mode && !self.may_have_demo_session;
        match self.mapped_luns {
            Some(1..) if !self.has_backup => DeviceReading::On,
            None if self.has_backup && acl_is_required => DeviceReading::Off,
            Some(_) | None => DeviceReading::Unknown,
        }
    }

    /// Returns the reason why removing the ACL would not reliably block the host, if there is one.
    pub(super) fn blocking_obstacle(&self, settings: &Lun) -> Option<String> {
        let Lun { iqn: target, initiator, .. } = settings;
        if self.portal_groups != 1 {
            return Some(format!("{target} must have exactly one portal group, not {}", self.portal_groups));
        }
        if self.allows_demo_mode || self.may_have_demo_session {
            return Some(format!(
                "{target} accepts initiators without an ACL (demo mode). Set generate_node_acls=0 and cache_dynamic_acls=0, then end the sessions of these initiators"
            ));
        }
        if self.has_backup {
            return None;
        }
        match self.mapped_luns {
            None => Some(format!("{target} has no ACL for {initiator}. Add the ACL, or correct `initiator`")),
            Some(0) => Some(format!(
                "the ACL of {target} for {initiator} has no LUN. Add the LUNs that the host uses"
            )),
            Some(1..) => None,
        }
    }

    /// Returns the script that backs up and removes the ACL. The backup is complete before anything is
    /// removed, so an interrupted run loses nothing.
    pub(super) fn block_script(&self, settings: &Lun) -> String {
        format!(
            "{}[ -d \"$acl\" ] || return 0
umask 077
mkdir -p \"$kept/luns\" \"$kept/settings/attrib\" \"$kept/settings/auth\" || return 1
# Files that cannot be written cannot be restored either.
for file in $(find \"$acl/cmdsn_depth\" \"$acl/tag\" \"$acl/attrib\" \"$acl/auth\" -type f -perm -200); do
    value=
    IFS= read -r value <\"$file\"
    # An empty value was never set, and writing an empty value back could have an effect.
    [ -z \"$value\" ] || printf '%s\\n' \"$value\" >\"$kept/settings/${{file#\"$acl/\"}}\" || return 1
done
for lun in \"$acl\"/lun_*; do
    [ -d \"$lun\" ] || continue
    for link in \"$lun\"/*; do
        [ -L \"$link\" ] || continue
        to=$(readlink -f \"$link\") || return 1
        echo \"$(cat \"$lun/write_protect\" 2>/dev/null) $to\" >\"$kept/luns/${{lun##*/}}\" || return 1
    done
done
for lun in \"$acl\"/lun_*; do
    [ -d \"$lun\" ] || continue
    for link in \"$lun\"/*; do [ ! -L \"$link\" ] || rm \"$link\" || return 1; done
    rmdir \"$lun\" || return 1
done
rmdir \"$acl\"",
            script_preamble(settings)
        )
    }

    /// Returns the script that restores the ACL from its backup, and then deletes the backup.
    pub(super) fn unblock_script(&self, settings: &Lun) -> String {
        format!(
            "{}[ -d \"$kept\" ] || {{ echo 'this initiator is not blocked' >&2; return 1; }}
[ -d \"$acl\" ] || mkdir \"$acl\" || return 1
for file in \"$kept\"/settings/* \"$kept\"/settings/*/*; do
    [ -f \"$file\" ] || continue
    value= told=
    IFS= read -r value <\"$file\"
    file=$acl/${{file#\"$kept/settings/\"}}
    IFS= read -r told <\"$file\"
    # The value is written without a line end, which would become part of a password.
    [ \"$told\" = \"$value\" ] || printf %s \"$value\" >\"$file\" || return 1
done
for lun in \"$kept\"/luns/lun_*; do
    [ -f \"$lun\" ] || continue
    read -r protected to <\"$lun\"
    [ -d \"$acl/${{lun##*/}}\" ] || mkdir \"$acl/${{lun##*/}}\" || return 1
    # A removal that was interrupted has left this link in place, with its own name.
    linked=
    for link in \"$acl/${{lun##*/}}\"/*; do [ ! -L \"$link\" ] || linked=1; done
    [ -n \"$linked\" ] || ln -s \"$to\" \"$acl/${{lun##*/}}/palisade\" || return 1
    [ -z \"$protected\" ] || echo \"$protected\" >\"$acl/${{lun##*/}}/write_protect\" || return 1
done
rm -r \"$kept\"",
            script_preamble(settings)
        )
    }
}

/// Returns shell code that sets `$acl` to the directory of the ACL, and `$kept` to the directory of its
/// backup.
fn script_preamble(Lun { iqn: target, initiator, .. }: &Lun) -> String {
    format!(
        "cd {TARGETS_DIR}/{target} || return 1\nset -- tpgt_*\n[ -d \"$1\" ] && [ $# = 1 ] || \
         {{ echo 'the target does not have exactly one portal group' >&2; return 1; }}\n\
         acl=$PWD/$1/acls/{initiator} kept={BACKUP_DIR}/{target},{initiator}\n"
    )
}

/// Returns the script that prints the target's state, as these lines:
///
/// - `group <generate_node_acls> <cache_dynamic_acls>` for each portal group,
/// - `dynamic <initiator>` for each session that was opened in demo mode,
/// - `acl` if the initiator has an ACL, followed by `lun` for each LUN in it,
/// - `kept` if a backup of the ACL exists,
/// - `end`, which shows that the output is complete.
pub(super) fn query_script(Lun { iqn: target, initiator, .. }: &Lun) -> String {
    format!(
        "cd {TARGETS_DIR}/{target} || return 1
for group in tpgt_*; do
    [ -d \"$group\" ] || continue
    # In demo mode, the kernel remembers the initiators that it admits, and admits them again after demo mode is off.
    demo=$(cat \"$group/attrib/generate_node_acls\") && cached=$(cat \"$group/attrib/cache_dynamic_acls\") || return 1
    echo \"group $demo $cached\"
    if [ -e \"$group/dynamic_sessions\" ]; then
        while read -r name; do printf 'dynamic %s\\n' \"$name\"; done <\"$group/dynamic_sessions\" || return 1
    fi
    acl=$group/acls/{initiator}
    [ -d \"$acl\" ] || continue
    echo acl
    for link in \"$acl\"/lun_*/*; do [ ! -L \"$link\" ] || echo lun; done
done
[ ! -d {BACKUP_DIR}/{target},{initiator} ] || echo kept
echo end"
    )
}

/// Parses the output of [`query_script`].
pub(super) fn parse_access(output: &str, settings: &Lun) -> Result<LioInitiatorAccess, String> {
    let mut access = LioInitiatorAccess {
        portal_groups: 0,
        allows_demo_mode: false,
        mapped_luns: None,
        has_backup: false,
        may_have_demo_session: false,
    };
    let mut is_complete = false;
    let mut session_list_bytes: usize = 0;
    for line in output.lines().filter(|line| !line.trim().is_empty()) {
        if is_complete {
            return Err(format!(
                "LIO: the storage host's response has an unexpected line after the line `end`: {line}"
            ));
        }
        match (line, line.split_once(' ')) {
            ("acl", _) => access.mapped_luns = Some(access.mapped_luns.unwrap_or(0)),
            ("lun", _) => {
                let count = access.mapped_luns.ok_or(
                    "LIO: the storage host's response is not valid, because it names a LUN before the ACL \
                     that the LUN belongs to",
                )?;
                access.mapped_luns = Some(count.saturating_add(1));
            }
            ("kept", _) => access.has_backup = true,
            ("end", _) => is_complete = true,
            (_, Some(("group", demo_mode_flags))) => {
                access.portal_groups = access.portal_groups.saturating_add(1);
                access.allows_demo_mode |= demo_mode_flags != "0 0";
            }
            (_, Some(("dynamic", name))) => {
                session_list_bytes = session_list_bytes.saturating_add(session_entry_bytes(name));
                let may_be_omitted =
                    session_list_bytes.saturating_add(session_entry_bytes(&settings.initiator)) > PAGE_SIZE;
                access.may_have_demo_session |=
                    may_be_omitted || name.eq_ignore_ascii_case(&settings.initiator);
            }
            (_, Some(_) | None) => {
                return Err(format!("LIO: the storage host's response has an unexpected line: {line}"));
            }
        }
    }
    if !is_complete {
        return Err("LIO: the storage host's response is incomplete".to_owned());
    }
    Ok(access)
}

/// Returns the space that an initiator takes in the kernel's list of sessions: its name, a newline and a NUL
/// byte.
fn session_entry_bytes(initiator: &str) -> usize {
    initiator.len() + 2
}

#[cfg(test)]
mod tests {
    use super::super::example_settings;
    use super::*;

    /// Returns the output for a target on which other initiators still have sessions that were opened in demo
    /// mode. With 132 such sessions, the kernel's list is full, so a session of the blocked initiator would
    /// not appear in it.
    fn output_with_demo_sessions(sessions: usize) -> String {
        format!("group 0 0\n{}kept\nend\n", "dynamic iqn.2026-01.example:others-24\n".repeat(sessions))
    }

    /// SAFE-4: a missing ACL alone does not show that the initiator is blocked.
    #[test]
    fn off_requires_a_removed_acl_and_no_demo_mode() {
        for (output, reading, has_obstacle) in [
            ("group 0 0\nkept\nend\n", DeviceReading::Off, false),
            ("group 0 0\ndynamic iqn.2026-01.example:c\nkept\nend\n", DeviceReading::Off, false),
            ("group 0 0\nacl\nlun\nlun\nend\n", DeviceReading::On, false),
            ("group 0 0\nacl\nlun\nkept\nend\n", DeviceReading::Unknown, false),
            ("group 0 0\nacl\nkept\nend\n", DeviceReading::Unknown, false),
            ("group 0 0\nacl\nend\n", DeviceReading::Unknown, true),
            ("group 0 0\nend\n", DeviceReading::Unknown, true),
            ("group 1 0\nkept\nend\n", DeviceReading::Unknown, true),
            ("group 0 1\nkept\nend\n", DeviceReading::Unknown, true),
            ("group 0 0\ndynamic iqn.2026-01.example:b\nkept\nend\n", DeviceReading::Unknown, true),
            ("group 0 0\ngroup 0 0\nkept\nend\n", DeviceReading::Unknown, true),
            ("kept\nend\n", DeviceReading::Unknown, true),
            (&output_with_demo_sessions(131), DeviceReading::Off, false),
            (&output_with_demo_sessions(132), DeviceReading::Unknown, true),
        ] {
            let access = parse_access(output, &example_settings()).unwrap();
            assert_eq!(
                (access.reading(), access.blocking_obstacle(&example_settings()).is_some()),
                (reading, has_obstacle),
                "{output}"
            );
        }
        for output in
            ["", "group 0 0\nkept\n", "group 0 0\nlun\nend\n", "group 0 0\nkept\nend\nacl\n", "what\nend\n"]
        {
            assert!(parse_access(output, &example_settings()).is_err(), "{output}");
        }
    }
}
