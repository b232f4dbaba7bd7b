//! Lets root log in from each host to the others by a key, as live migration, plans and the update of a returning host need it.
//!
//! Only an operator's yes adds a login. The configuration decides how long it lasts: whenever a host gets a new one, it removes the logins
//! of the hosts that are gone. No setting of sshd changes.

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

/// Prints root's public key, which it makes if there is none, and then the keys of the host.
const KEYS: &str = r#"set -e; umask 077; mkdir -p ~root/.ssh; cd ~root/.ssh
    [ -e id_ed25519 ] || ssh-keygen -q -t ed25519 -N '' -f id_ed25519
    cat id_ed25519.pub /etc/ssh/ssh_host_*_key.pub"#;
/// Adds the lines that the file `$1` lacks. Its last line may have no end.
const ADD: &str = r#"set -e; umask 077; cd ~root/.ssh; touch "$1"; [ -z "$(tail -c 1 "$1")" ] || echo >>"$1"
    while read -r line; do grep -qxF -- "$line" "$1" || printf '%s\n' "$line" >>"$1"; done"#;

/// Makes the offer if a host was reached through sudo. `--yes` skips the question, and gives no login.
pub(crate) fn offer_root_logins(
    hosts: &HostConnections,
    seen: &[HostFacts],
    yes: bool,
) -> Result<(), CommandError> {
    let is_root = |host: &TargetHost| matches!(hosts.login(host.destination()).sudo, SudoMode::NotNeeded);
    if yes || hosts.all().iter().all(is_root) {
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
    exchange(hosts, seen)?;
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
        for (other, why) in
            run_in_parallel(others, log_in).into_iter().filter_map(|(other, done)| Some((other, done.err()?)))
        {
            print(&format!(
                "warning: root on {0} still cannot run `ssh {1}` ({why}). Check that {0} knows this name, and `PermitRootLogin` on {1}\n",
                host.name, other.name
            ));
        }
    }
    Ok(())
}

/// Takes the login of `host` away on all `hosts`, and names those where a line of an administrator may still let it in.
pub(crate) fn revoke(hosts: &HostConnections, revocation: &KeyRevocation) -> Result<(), CommandError> {
    let remaining = hosts.ask_all(&remote_tasks::revoke_root_logins(std::slice::from_ref(revocation)))?;
    let open = hosts.all().iter().zip(remaining).filter(|(_, remaining)| !remaining.is_empty());
    let open: Vec<&str> = open.map(|(host, _)| host.name.as_str()).collect();
    if !open.is_empty() {
        let machine = if revocation.is_host_replaced { "the old machine of " } else { "" };
        print(&format!(
            "warning: {machine}{} may still log in as root on {}, by a line in root's authorized_keys that is not known to be Palisade's. Delete that line by hand\n",
            revocation.host,
            join_with_and(&open)
        ));
    }
    Ok(())
}

/// One revocation for each host of a cluster, with the keys of those that are reached.
pub(crate) fn revocations_for_all(
    hosts: &HostConnections,
    cluster: Option<&Cluster>,
) -> Result<Vec<KeyRevocation>, CommandError> {
    let keys = hosts.ask_all(&remote_tasks::root_public_key())?;
    let revocation = |name: &String| {
        let reached = hosts.all().iter().zip(&keys).find(|(host, _)| host.name == *name);
        KeyRevocation {
            host: name.clone(),
            public_key: reached.and_then(|(_, key)| key.clone()),
            is_host_replaced: false,
        }
    };
    Ok(cluster.iter().flat_map(|cluster| &cluster.hosts).map(|host| revocation(&host.name)).collect())
}

/// Has `hosts`, which were off during a `palisade host replace`, drop the keys that this host no longer has.
pub(crate) fn drop_stale_keys(hosts: &HostConnections) -> Result<(), CommandError> {
    let current = local_files::stale_key_revocations()?;
    // The agents pass on only the steps of a push.
    if current.is_empty() || hosts.sends_via_agents() {
        return Ok(());
    }
    hosts.ask_all(&remote_tasks::revoke_root_logins(&current)).map(drop)
}

fn exchange(hosts: &HostConnections, seen: &[HostFacts]) -> Result<(), CommandError> {
    let keys = require_all_ok(hosts.run_on_each(hosts.all(), &["sh", "-c", KEYS]))?;
    let mut authorized = String::new();
    let mut known = String::new();
    for ((host, seen), keys) in hosts.all().iter().zip(seen).zip(keys) {
        let mut names = vec![host.name.clone(), seen.name.clone(), ssh_host_name(host.destination())];
        names.extend(seen.addresses.iter().map(|(address, _)| address.to_string()));
        names.dedup();
        let keys = String::from_utf8_lossy(&keys);
        let mut keys = keys.lines();
        let login = keys.next().and_then(|key| {
            key_lines::authorized_key_line(key, &host_names::configured_name(host, seen), &seen.machine_uuid)
        });
        authorized.extend(login.map(|line| line + "\n"));
        known.extend(keys.filter_map(|key| key_lines::known_hosts_line(&names, key)).map(|line| line + "\n"));
    }
    for (file, lines) in [("authorized_keys", authorized), ("known_hosts", known)] {
        require_all_ok(run_in_parallel(hosts.all(), |host| {
            hosts.run(host, &["sh", "-c", ADD, "sh", file], lines.as_bytes())
        }))?;
    }
    Ok(())
}
