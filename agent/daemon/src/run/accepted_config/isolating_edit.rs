//! Keeps an edit that was never pushed from cutting this host off from the others.
//!
//! An edit is *isolating* if a host that uses it may be unable to talk to a host that does not. Such a host
//! cannot learn from the others that they lack the edit. So the agent of a member marks the file on disk as
//! soon as it sees the edit, and the next boot ignores a marked file.
//!
//! An operator applies such an edit on purpose with a push, or by stopping the agent and starting it again.

use std::path::Path;

use palisade_config::{Cluster, ConfigWithText, Host};
use palisade_os::config_file::accepted;

use super::StartupConfig;
use crate::contact;
use crate::run::AgentSetup;
use crate::run::start::load_previous_state;

/// Marks the file whose content is `text` if it has an isolating edit, and otherwise removes the mark.
pub(in crate::run) fn update_mark(in_use: &ConfigWithText, text: &str) {
    let has_isolating_edit = text != in_use.text()
        && Cluster::parse(text, "").is_ok_and(|edited| is_isolating(in_use.cluster(), &edited));
    let result = if !has_isolating_edit {
        accepted::clear_unpushed()
    } else if is_member() {
        accepted::mark_unpushed(text)
    } else {
        // The edit may be the repair that lets this host join.
        Ok(())
    };
    if let Err(error) = result {
        tracing::warn!(%error, "cannot record whether the configuration file may be used at the next boot");
    }
}

/// Chooses between the valid `file` and the last accepted configuration, if no configuration is active.
pub(super) fn choose_after_boot_or_stop(file: AgentSetup, path: &Path) -> StartupConfig {
    let has_run_since_boot = load_previous_state().is_some();
    if !has_run_since_boot
        && accepted::is_marked_unpushed(file.config.text())
        && let Some(previous) = accepted::fallback_for(path)
        && is_isolating(previous.cluster(), &file.cluster)
        && !has_moved_to_new_addresses(previous.cluster(), &file)
    {
        return prefer_previous(file, previous, path);
    }
    StartupConfig { setup: file, file_error: None }
}

/// Chooses between the valid `file` and the `active` configuration. For a member, the caller has checked all
/// isolating edits except those of the keys.
pub(super) fn choose_after_restart(file: AgentSetup, active: &ConfigWithText, path: &Path) -> StartupConfig {
    let must_keep_active = if is_member() {
        !have_compatible_keys(active.cluster(), &file.cluster)
    } else {
        accepted::is_marked_unpushed(file.config.text()) && is_isolating(active.cluster(), &file.cluster)
    };
    if must_keep_active {
        return prefer_previous(file, active.clone(), path);
    }
    StartupConfig { setup: file, file_error: None }
}

/// Returns `previous`, unless it is no longer usable, for example because its key has been deleted.
fn prefer_previous(file: AgentSetup, previous: ConfigWithText, path: &Path) -> StartupConfig {
    let Ok(setup) = AgentSetup::from_config(previous, path) else {
        return StartupConfig { setup: file, file_error: None };
    };
    let file_error = format!(
        "{} has an edit that was not pushed, and that could cut this host off from the others",
        path.display()
    );
    tracing::error!("still using the previous configuration: {file_error}");
    StartupConfig { setup, file_error: Some(file_error) }
}

fn is_member() -> bool {
    load_previous_state().is_some_and(|state| state.admitted && !state.has_left)
}

/// Whether the change from `old` to `new` is an isolating edit. A higher revision comes from a push, so the
/// other hosts have it too.
fn is_isolating(old: &Cluster, new: &Cluster) -> bool {
    let stays_reachable = |host: &Host| {
        new.host(host.id).is_some_and(|new_host| {
            new_host.machine_id == host.machine_id
                && new_host.link_addresses.iter().any(|link| host.link_addresses.contains(link))
        })
    };
    let keeps_contact = new.check_reload_from(old).is_ok()
        && have_compatible_keys(old, new)
        && old.hosts.iter().all(stays_reachable);
    new.revision <= old.revision && !keeps_contact
}

/// Whether each configuration can decrypt the packets of the other, as in every step of a key rotation.
fn have_compatible_keys(old: &Cluster, new: &Cluster) -> bool {
    let can_read = |receiver: &Cluster, sender: &Cluster| {
        sender.keys.first().is_some_and(|key| receiver.keys.contains(key))
    };
    can_read(old, new) && can_read(new, old)
}

/// Whether this machine has an address from `file`, and none from `previous`. The operator has then prepared
/// the file for a move to another network.
fn has_moved_to_new_addresses(previous: &Cluster, file: &AgentSetup) -> bool {
    let has_address_from = |cluster: &Cluster| {
        let mut links = cluster.host(file.me).into_iter().flat_map(|host| &host.link_addresses);
        links.any(|link| contact::has_address(*link))
    };
    !has_address_from(previous) && has_address_from(&file.cluster)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST_B: &str = "[[host]]\nid = 2\nname = 'b'\nmachine = '4c4c4544-0051-3510-8052-b4c04f4d3132'\n\
                          links = ['10.0.0.2:7411']\n";

    #[test]
    fn only_an_edit_that_breaks_contact_is_isolating() {
        let text = format!(
            "[cluster]\nname = 'lab'\nkeys = [{{ id = 1, file = '/k' }}]\n\
             [[host]]\nid = 1\nname = 'a'\nmachine = '4c4c4544-0051-3510-8052-b4c04f4d3131'\n\
             links = ['10.0.0.1:7411']\n{HOST_B}"
        );
        let old = Cluster::parse(&text, "cluster.toml").unwrap();
        for (from, to, expected) in [
            ("'lab'", "'shop'", true),
            ("'lab'", "'lab'\nprofile = 'wan'", true),
            ("'/k'", "'/new'", true),
            ("[{ id = 1", "[{ id = 2, file = '/new' }, { id = 1", true),
            ("'/k' }", "'/k' }, { id = 2, file = '/new' }", false),
            ("10.0.0.2", "10.0.0.3", true),
            ("'10.0.0.2:7411'", "'10.0.0.2:7411', '10.0.1.2:7411'", false),
            ("3132", "3133", true),
            (HOST_B, "", true),
            ("'lab'", "'shop'\nrevision = 1", false),
            ("[cluster]", "[timing]\nfence_delay = '10s'\n[cluster]", false),
        ] {
            let new = Cluster::parse(&text.replace(from, to), "cluster.toml").unwrap();
            assert_eq!(is_isolating(&old, &new), expected, "{from} -> {to}");
        }
    }
}
