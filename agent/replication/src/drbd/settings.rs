//! Settings of DRBD with which acknowledged writes could be lost, or with which DRBD itself could decide which data is lost.

/// The words that `drbd.conf` has for the handler.
pub(super) const HANDLER: &str = "palisade drbd-fence-peer";

/// Checks the commands that `drbdadm` would run to bring the resource up, to call the handler, and to promote it at boot.
pub(super) fn check(commands: &str, handler: &str, autostart: &str, hosts: usize) -> Result<(), String> {
    let option = |name: &str| {
        let name = format!("--{name}=");
        commands.split_whitespace().find_map(|word| word.strip_prefix(name.as_str()))
    };
    if hosts != 2 {
        return Err(format!("its configuration names {hosts} hosts, and DRBD 8.4 connects two"));
    }
    if option("fencing") != Some("resource-and-stonith") {
        return Err(
            "without its replica, DRBD would go on writing at once. Write `fencing resource-and-stonith;` into the section `disk`".to_owned(),
        );
    }
    // The dry run quotes the space for the shell.
    if !handler.replace('\\', "").contains(HANDLER) {
        return Err(format!(
            "DRBD does not ask Palisade before it goes on without its replica. Write `fence-peer \"/usr/bin/{HANDLER}\";` into the section `handlers`"
        ));
    }
    if autostart.contains(" primary ") {
        return Err(
            "DRBD promotes it at boot. Remove `become-primary-on` from the section `startup`".to_owned()
        );
    }
    // Each option with its safe value, which is also what DRBD does without the option.
    for (name, safe, why) in [
        ("protocol", "C", "DRBD would acknowledge writes that only one host has"),
        ("allow-two-primaries", "no", "two hosts could write at the same time"),
        ("on-congestion", "block", "DRBD would acknowledge writes that only one host has"),
        ("after-sb-0pri", "disconnect", "DRBD would choose by itself which data is lost"),
        ("after-sb-1pri", "disconnect", "DRBD would choose by itself which data is lost"),
        ("after-sb-2pri", "disconnect", "DRBD would choose by itself which data is lost"),
        ("rr-conflict", "disconnect", "DRBD would choose by itself which data is lost"),
    ] {
        if let Some(value) = option(name).filter(|value| *value != safe) {
            return Err(format!(
                "with `{name} {value}`, {why}. Remove this setting from the section `net` of the resource or of `common`"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The words are those of `drbdadm` 9.22 with DRBD 8.4.
    #[test]
    fn settings_that_could_lose_writes_are_refused() {
        let up = |disk: &str, net: &str| {
            format!(
                "drbdsetup-84 attach 0 /dev/vda /dev/vda internal {disk}\ndrbdsetup-84 connect shop ipv4:10.0.0.1:7789 ipv4:10.0.0.2:7789 {net}\n"
            )
        };
        let fencing = "--fencing=resource-and-stonith";
        let ours = "/bin/sh -c /usr/bin/palisade\\ drbd-fence-peer\n";
        for net in ["", "--protocol=C --allow-two-primaries=no --after-sb-0pri=disconnect --max-buffers=8000"]
        {
            assert_eq!(check(&up(fencing, net), ours, "", 2), Ok(()));
        }
        for (disk, net, handler, autostart, hosts, why) in [
            (fencing, "", ours, "", 3, "names 3 hosts"),
            ("", "", ours, "", 2, "`fencing resource-and-stonith;`"),
            ("--fencing=resource-only", "", ours, "", 2, "`fencing resource-and-stonith;`"),
            (fencing, "", "", "", 2, "`fence-peer \"/usr/bin/palisade drbd-fence-peer\";`"),
            (fencing, "", "/bin/sh -c /usr/lib/drbd/crm-fence-peer.sh", "", 2, "does not ask Palisade"),
            (fencing, "", ours, "drbdsetup-84 primary 0\n", 2, "`become-primary-on`"),
            (fencing, "--protocol=A", ours, "", 2, "`protocol A`"),
            (fencing, "--allow-two-primaries=yes", ours, "", 2, "`allow-two-primaries yes`"),
            (fencing, "--on-congestion=pull-ahead", ours, "", 2, "`on-congestion pull-ahead`"),
            (fencing, "--after-sb-1pri=discard-secondary", ours, "", 2, "`after-sb-1pri discard-secondary`"),
            (fencing, "--rr-conflict=violently", ours, "", 2, "`rr-conflict violently`"),
        ] {
            let refused = check(&up(disk, net), handler, autostart, hosts).unwrap_err();
            assert!(refused.contains(why), "{refused}");
        }
    }
}
