//! Sets up and revokes SSH keys that let root log in from each host to the others. Live migration, plans
//! (runbooks) and the update of a returning host need these logins.
//!
//! Keys are added only after the operator has confirmed it. Whenever a host installs a new configuration, it
//! removes the keys of hosts that are no longer in it. The configuration of sshd is never changed.

mod key_lines;
pub(crate) mod local_files;

pub(crate) use key_lines::KeyRevocation;
use palisade_client::join_with_and;
use palisade_config::Cluster;

use super::login::SudoMode;
use super::{HostConnections, TargetHost, require_all_ok, run_in_parallel, ssh_host_name};
use crate::command::{CommandError, print};
use crate::host_facts::HostFacts;
use crate::{host_names, remote_tasks, terminal};

/// A shell script that prints root's public key, creating it if necessary, followed by the SSH host keys.
const PRINT_KEYS_SCRIPT: &str = r#"set -e; umask 077; mkdir -p ~root/.ssh; cd ~root/.ssh
    [ -e id_ed25519 ] || ssh-keygen -q -t ed25519 -N '' -f id_ed25519
    cat id_ed25519.pub /etc/ssh/ssh_host_*_key.pub"#;
/// A shell script that appends each line of standard input that is not yet in `~root/.ssh/$1`, after
/// completing an unterminated last line.
const APPEND_LINES_SCRIPT: &str = r#"set -e; umask 077; cd ~root/.ssh; touch "$1"; [ -z "$(tail -c 1 "$1")" ] || echo >>"$1"
    while read -r line; do grep -qxF -- "$line" "$1" || printf '%s\n' "$line" >>"$1"; done"#;

/// Offers to exchange root's keys if some host could only be reached through sudo. With `--yes` there is no
/// offer, because granting root access needs an explicit answer.
pub(crate) fn offer_root_logins(
    hosts: &HostConnections,
    facts: &[HostFacts],
    assume_yes: bool,
) -> Result<(), CommandError> {
    let is_root = |host: &TargetHost| matches!(hosts.login(host.destination()).sudo, SudoMode::NotNeeded);
    if assume_yes || hosts.all().iter().all(is_root) {
        return Ok(());
    }
    let names: Vec<&str> = hosts.all().iter().map(|host| host.name.as_str()).collect();
    let question = format!(
        "With ssh keys for root, later commands need no passwords, and VMs can migrate live.\nType yes to let root log in between {}: ",
        join_with_and(&names)
    );
    if !terminal::confirm_optional(&question)? {
        return Ok(());
    }
    exchange_keys(hosts, facts)?;
    warn_about_failing_logins(hosts);
    Ok(())
}

/// Tries to log in as root from every host to every other host.
fn warn_about_failing_logins(hosts: &HostConnections) {
    for host in hosts.all() {
        let others = hosts.all().iter().filter(|other| *other != host);
        let log_in = |other: &TargetHost| {
            hosts.run(
                host,
                &[
                    "sh",
                    "-c",
                    r#"ssh -o BatchMode=yes -o ConnectTimeout=10 -- "$1" true || exit 1"#,
                    "sh",
                    &other.name,
                ],
                b"",
            )
        };
        for (other, result) in run_in_parallel(others, log_in) {
            let Err(reason) = result else { continue };
            print(&format!(
                "warning: root on {0} still cannot run `ssh {1}` ({reason}). Check that {0} can resolve this name, and check `PermitRootLogin` on {1}\n",
                host.name, other.name
            ));
        }
    }
}

/// Removes one host's key from all `hosts`. Warns if a line that Palisade did not write may still let that
/// host in.
pub(crate) fn revoke(hosts: &HostConnections, revocation: &KeyRevocation) -> Result<(), CommandError> {
    let remaining = hosts.ask_all(&remote_tasks::revoke_root_logins(std::slice::from_ref(revocation)))?;
    let still_accessible = hosts.all().iter().zip(remaining).filter(|(_, remaining)| !remaining.is_empty());
    let still_accessible: Vec<&str> = still_accessible.map(|(host, _)| host.name.as_str()).collect();
    if !still_accessible.is_empty() {
        let machine = if revocation.is_host_replaced { "the old machine of " } else { "" };
        print(&format!(
            "warning: {machine}{} may still be able to log in as root on {}, through a line in root's authorized_keys that Palisade does not recognize as its own. Delete that line by hand\n",
            revocation.host,
            join_with_and(&still_accessible)
        ));
    }
    Ok(())
}

/// Returns a revocation for each host of `cluster`, including root's public key if the host is connected.
pub(crate) fn revocations_for_all(
    hosts: &HostConnections,
    cluster: Option<&Cluster>,
) -> Result<Vec<KeyRevocation>, CommandError> {
    let keys = hosts.ask_all(&remote_tasks::root_public_key())?;
    let revocation = |name: &String| {
        let connected_host = hosts.all().iter().zip(&keys).find(|(host, _)| host.name == *name);
        KeyRevocation {
            host: name.clone(),
            public_key: connected_host.and_then(|(_, key)| key.clone()),
            is_host_replaced: false,
        }
    };
    Ok(cluster.iter().flat_map(|cluster| &cluster.hosts).map(|host| revocation(&host.name)).collect())
}

/// Makes `hosts` remove the old keys of replaced hosts. They still have these keys if they were off during
/// `palisade host replace`.
pub(crate) fn drop_stale_keys(hosts: &HostConnections) -> Result<(), CommandError> {
    let revocations = local_files::stale_key_revocations()?;
    // Revoking keys needs SSH, because the agents relay only the steps of a configuration push.
    if revocations.is_empty() || hosts.sends_via_agents() {
        return Ok(());
    }
    hosts.ask_all(&remote_tasks::revoke_root_logins(&revocations)).map(drop)
}

/// Adds root's public key and the host keys of every host to `authorized_keys` and `known_hosts` on every
/// host.
fn exchange_keys(hosts: &HostConnections, facts: &[HostFacts]) -> Result<(), CommandError> {
    let keys = require_all_ok(hosts.run_on_each(hosts.all(), &["sh", "-c", PRINT_KEYS_SCRIPT]))?;
    let mut authorized_keys = String::new();
    let mut known_hosts = String::new();
    for ((host, facts), keys) in hosts.all().iter().zip(facts).zip(keys) {
        let mut names = vec![host.name.clone(), facts.name.clone(), ssh_host_name(host.destination())];
        names.extend(facts.addresses.iter().map(|(address, _)| address.to_string()));
        names.dedup();
        let keys = String::from_utf8_lossy(&keys);
        let mut keys = keys.lines();
        let login = keys.next().and_then(|key| {
            key_lines::authorized_key_line(
                key,
                &host_names::configured_name(host, facts),
                &facts.machine_uuid,
            )
        });
        authorized_keys.extend(login.map(|line| line + "\n"));
        known_hosts
            .extend(keys.filter_map(|key| key_lines::known_hosts_line(&names, key)).map(|line| line + "\n"));
    }
    for (file, lines) in [("authorized_keys", authorized_keys), ("known_hosts", known_hosts)] {
        require_all_ok(run_in_parallel(hosts.all(), |host| {
            hosts.run(host, &["sh", "-c", APPEND_LINES_SCRIPT, "sh", file], lines.as_bytes())
        }))?;
    }
    Ok(())
}
