//! Rejects DRBD settings that could lose acknowledged writes, or that would let DRBD decide by itself which
//! host's data to discard.
//!
//! The settings are taken from the output of `drbdadm --dry-run`, so DRBD's configuration files are never
//! parsed.

/// The command that `drbd.conf` must name as its `fence-peer` handler.
pub(super) const FENCE_PEER_COMMAND: &str = "palisade drbd-fence-peer";

/// Checks the commands that `drbdadm` would run to bring the resource up, to call the `fence-peer` handler,
/// and to promote the resource at boot. The error explains the first unsafe setting.
pub(super) fn check(
    up_commands: &str,
    handler_command: &str,
    boot_commands: &str,
    host_count: usize,
) -> Result<(), String> {
    let option = |name: &str| {
        let name = format!("--{name}=");
        up_commands.split_whitespace().find_map(|word| word.strip_prefix(name.as_str()))
    };

    if host_count != 2 {
        return Err(format!("its configuration names {host_count} hosts, but DRBD 8.4 supports only two"));
    }
    if option("fencing") != Some("resource-and-stonith") {
        return Err(
            "DRBD would keep writing when it loses its peer. Add `fencing resource-and-stonith;` to the `disk` section".to_owned(),
        );
    }
    // The dry run quotes the space for the shell.
    if !handler_command.replace('\\', "").contains(FENCE_PEER_COMMAND) {
        return Err(format!(
            "DRBD does not ask Palisade before it continues without its peer. Add `fence-peer \"/usr/bin/{FENCE_PEER_COMMAND}\";` to the `handlers` section"
        ));
    }
    if boot_commands.contains(" primary ") {
        return Err(
            "DRBD promotes it at boot. Remove `become-primary-on` from the `startup` section".to_owned()
        );
    }

    // For each of these options, the safe value is also DRBD's default.
    for (name, safe_value, risk) in [
        ("protocol", "C", "DRBD would acknowledge writes that only one host has"),
        ("allow-two-primaries", "no", "two hosts could write at the same time"),
        ("on-congestion", "block", "DRBD would acknowledge writes that only one host has"),
        ("after-sb-0pri", "disconnect", "DRBD would decide on its own which data to discard"),
        ("after-sb-1pri", "disconnect", "DRBD would decide on its own which data to discard"),
        ("after-sb-2pri", "disconnect", "DRBD would decide on its own which data to discard"),
        ("rr-conflict", "disconnect", "DRBD would decide on its own which data to discard"),
    ] {
        if let Some(value) = option(name).filter(|value| *value != safe_value) {
            return Err(format!(
                "with `{name} {value}`, {risk}. Remove this setting from the `net` section of the resource or of `common`"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The inputs are taken from `drbdadm` 9.22 with DRBD 8.4.
    #[test]
    fn settings_that_could_lose_writes_are_refused() {
        let up_with = |disk_options: &str, net_options: &str| {
            format!(
                "drbdsetup-84 attach 0 /dev/vda /dev/vda internal {disk_options}\ndrbdsetup-84 connect shop ipv4:10.0.0.1:7789 ipv4:10.0.0.2:7789 {net_options}\n"
            )
        };
        let fencing = "--fencing=resource-and-stonith";
        let palisade_handler = "/bin/sh -c /usr/bin/palisade\\ drbd-fence-peer\n";
        for net_options in
            ["", "--protocol=C --allow-two-primaries=no --after-sb-0pri=disconnect --max-buffers=8000"]
        {
            assert_eq!(check(&up_with(fencing, net_options), palisade_handler, "", 2), Ok(()));
        }
        for (disk_options, net_options, handler_command, boot_commands, host_count, expected_error) in [
            (fencing, "", palisade_handler, "", 3, "names 3 hosts"),
            ("", "", palisade_handler, "", 2, "`fencing resource-and-stonith;`"),
            ("--fencing=resource-only", "", palisade_handler, "", 2, "`fencing resource-and-stonith;`"),
            (fencing, "", "", "", 2, "`fence-peer \"/usr/bin/palisade drbd-fence-peer\";`"),
            (fencing, "", "/bin/sh -c /usr/lib/drbd/crm-fence-peer.sh", "", 2, "does not ask Palisade"),
            (fencing, "", palisade_handler, "drbdsetup-84 primary 0\n", 2, "`become-primary-on`"),
            (fencing, "--protocol=A", palisade_handler, "", 2, "`protocol A`"),
            (fencing, "--allow-two-primaries=yes", palisade_handler, "", 2, "`allow-two-primaries yes`"),
            (fencing, "--on-congestion=pull-ahead", palisade_handler, "", 2, "`on-congestion pull-ahead`"),
            (
                fencing,
                "--after-sb-1pri=discard-secondary",
                palisade_handler,
                "",
                2,
                "`after-sb-1pri discard-secondary`",
            ),
            (fencing, "--rr-conflict=violently", palisade_handler, "", 2, "`rr-conflict violently`"),
        ] {
            let error =
                check(&up_with(disk_options, net_options), handler_command, boot_commands, host_count)
                    .unwrap_err();
            assert!(error.contains(expected_error), "{error}");
        }
    }
}
