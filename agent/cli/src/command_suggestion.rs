//! Suggests the intended command when the operator types an unknown one.
//!
//! clap's own suggestions can be dangerous here: it offers `restore` for `stop`, and `enforce` for `fnece`.
//! This module replaces them, and adds tips for commands that people know from other cluster software.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, Error};
use palisade_config::closest_names;

use crate::help::preferred_name;

/// Each entry has a comma-separated list of commands from other cluster software, and a tip on Palisade's
/// equivalent.
const FOREIGN_COMMAND_TIPS: [(&str, &str); 19] = [
    ("reset,teardown,uninit,deinit", "to remove the cluster and start over, run `palisade destroy`"),
    (
        "stop,disable",
        "to stop a workload, run `palisade workload stop NAME`. To take a host out of the cluster, run `palisade maintenance on HOST`",
    ),
    ("enable", "to start a workload, run `palisade workload start NAME`"),
    (
        "upgrade,update,patch,host upgrade",
        "to update the packages of all hosts, run `palisade host update`. For a major version of PostgreSQL, begin with `palisade replica upgrade prepare`",
    ),
    (
        "log,logs,events,history,journal",
        "to list recent incidents, run `palisade why`. For the agent's log, run `journalctl -u palisade`",
    ),
    ("standby,evacuate,host standby", "to move all workloads off a host, run `palisade host drain HOST`"),
    ("unstandby,host unstandby", "to let a host run workloads again, run `palisade host undrain HOST`"),
    (
        "pause,resume,freeze,unmanage,manage",
        "see `palisade workload unmanage` and `palisade workload manage` for work on a workload, `palisade maintenance` for work on a host, and `palisade disarm` and `palisade arm` for work on the network",
    ),
    (
        "config,configure,edit,apply",
        "edit /etc/palisade/cluster.toml, then run `palisade check config` and `palisade push`",
    ),
    (
        "alarm,alarms,alerts,state,show,cluster,quorum,witness,host status,workload status",
        "to see the state of the cluster and its alarms, run `palisade status`",
    ),
    (
        "resource,resources,service,services",
        "services, containers and virtual machines are workloads: see `palisade workload`",
    ),
    (
        "migrate,promote,relocate,guest migrate,guest move,workload migrate,workload failover,replica promote",
        "to move a workload to another host, run `palisade workload move NAME --to HOST`",
    ),
    (
        "reboot,host reboot",
        "to check whether a host can be rebooted safely, run `palisade status --before-reboot HOST`",
    ),
    ("snapshots,backup snapshots", "to list the snapshots of a backup, run `palisade backup list NAME`"),
    (
        "workload logs,workload reload",
        "use `journalctl -u UNIT` or `systemctl reload UNIT` on the host that runs the workload",
    ),
    ("vm,vms", "for virtual machines, see `palisade guest`"),
    ("vip,ip", "to list the virtual IPs, run `palisade address list`"),
    ("reinit,replica reinit", "to rebuild a replica, run `palisade replica rebuild NAME HOST`"),
    (
        "stonith,host fence",
        "to power a host off, run `palisade fence HOST`. To test the devices, run `palisade check fences`",
    ),
];

/// Replaces the suggestions in `error` with better ones. `arguments` excludes the program name.
pub(crate) fn add_suggestions(mut error: Error, root: Command, arguments: &[String]) -> Error {
    if let [first, name] = arguments
        && first == "start"
        && !name.starts_with('-')
    {
        return with_tip(error, format!("to start a workload, run `palisade workload start {name}`"));
    }
    let Some(ContextValue::String(name)) = error.get(ContextKind::InvalidSubcommand).cloned() else {
        return error;
    };
    if error.kind() != ErrorKind::InvalidSubcommand {
        return error;
    }
    drop(error.remove(ContextKind::SuggestedSubcommand));

    // Follow the valid subcommands to find the group in which the unknown name was typed.
    let mut command = &root;
    let mut path = String::new();
    for word in arguments.iter().filter(|word| *word != "help") {
        let Some(subcommand) = command.find_subcommand(word) else { break };
        command = subcommand;
        path += &format!("{subcommand} ");
    }
    let group = path.clone();
    path += &name;
    if let Some((_, tip)) = FOREIGN_COMMAND_TIPS
        .iter()
        .find(|(foreign_commands, _)| foreign_commands.split(',').any(|foreign| foreign == path))
    {
        return with_tip(error, (*tip).to_owned());
    }
    let mut suggestions: Vec<String> = Vec::new();
    for similar in similar_commands(command, &name) {
        // Suggest the name that the help shows, unless that command belongs to another group.
        let path = format!("{group}{similar}");
        let suggestion = preferred_name(&path).strip_prefix(&group).unwrap_or(&similar).to_owned();
        if !suggestions.contains(&suggestion) {
            suggestions.push(suggestion);
        }
    }
    if !suggestions.is_empty() {
        drop(error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(suggestions)));
    }
    error
}

fn with_tip(mut error: Error, tip: String) -> Error {
    drop(error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()])));
    error
}

/// Returns suggestions for the unknown subcommand `name` of `command`. Nested commands with exactly that name
/// are preferred, such as `host drain` for `drain`. Failing that, returns the subcommands that start with
/// `name`, and finally those with a similar spelling.
fn similar_commands(command: &Command, name: &str) -> Vec<String> {
    let visible = || command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
    let names = || visible().flat_map(Command::get_name_and_visible_aliases);
    let groups = visible().filter(|group| group.find_subcommand(name).is_some());
    let mut suggestions: Vec<String> = groups.map(|group| format!("{group} {name}")).collect();
    if suggestions.is_empty() {
        suggestions.extend(names().filter(|known| known.starts_with(name)).map(str::to_owned));
    }
    if suggestions.is_empty() {
        suggestions.extend(closest_names(name, names()).into_iter().map(str::to_owned));
    }
    suggestions
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, Parser as _};

    use super::*;
    use crate::commands::CommandLine;

    fn error_message(arguments: &str) -> String {
        let words: Vec<String> = arguments.split(' ').map(str::to_owned).collect();
        let line = ["palisade".to_owned()].into_iter().chain(words.clone());
        add_suggestions(CommandLine::try_parse_from(line).unwrap_err(), CommandLine::command(), &words)
            .to_string()
    }

    #[test]
    fn foreign_command_gets_exactly_one_tip() {
        for (foreign_commands, tip) in FOREIGN_COMMAND_TIPS {
            for message in foreign_commands.split(',').map(error_message) {
                assert!(message.contains(tip) && message.matches("tip:").count() == 1, "{message}");
            }
        }
        assert!(error_message("node standby b").contains("`palisade host drain HOST`"));
        assert!(error_message("start db").contains("`palisade workload start db`"));
        assert!(!error_message("remot").contains("'remote'"));
    }

    #[test]
    fn typo_suggests_the_intended_command_first() {
        for (arguments, intended) in [
            ("fnece b", "'fence'"),
            ("fence-b", "'fence'"),
            ("stauts", "'status'"),
            ("Status", "'status'"),
            ("hosts", "'host'"),
            ("conifrm b", "'confirm'"),
            ("unfense b", "'unfence'"),
            ("maintenance no a", "'on'"),
            ("maintenance Off a", "'off'"),
            ("workload mvoe db", "'move'"),
            ("check confg", "'config'"),
            ("stat", "'status'"),
            ("nodes", "'host'"),
            ("swichover db", "'workload move'"),
            ("backup porve db", "'test'"),
            ("move db", "'workload move'"),
            ("restart db", "'workload restart'"),
            ("drain b", "'host drain'"),
            ("help fnece", "'fence'"),
        ] {
            let message = error_message(arguments);
            let offered = message.split("exist").nth(1).and_then(|after| after.split_once(": "));
            let first = offered.and_then(|(_, offered)| offered.split([',', '\n']).next());
            assert_eq!(first, Some(intended), "{arguments}: {message}");
        }
    }
}
