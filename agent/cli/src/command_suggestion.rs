//! The command that was meant, if no command has the name that was typed. The tips of the command line's own library mislead: it offers
//! `restore` for `stop`, and `enforce` for `fnece`.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, Error};
use palisade_config::closest_names;

/// Commands of other cluster software, and what does their work here.
const GUESSES: [(&str, &str); 19] = [
    ("reset,teardown,uninit,deinit", "to take the cluster apart and start over, run `palisade destroy`"),
    (
        "stop,disable",
        "to stop a workload, run `palisade workload stop NAME`. To take a host out, run `palisade maintenance on HOST`",
    ),
    ("enable", "to start a workload, run `palisade workload start NAME`"),
    (
        "upgrade,update,patch,host upgrade",
        "to update the packages of all hosts, run `palisade host update`. For a major version of PostgreSQL, begin with `palisade replica upgrade prepare`",
    ),
    (
        "log,logs,events,history,journal",
        "`palisade why` lists the incidents in the audit log. `journalctl -u palisade` shows the agent's log",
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
        "`palisade status` shows the cluster and its alarms",
    ),
    (
        "resource,resources,service,services",
        "services, containers and virtual machines are workloads: see `palisade workload`",
    ),
    (
        "migrate,promote,relocate,guest migrate,guest move,workload migrate,workload failover,replica promote",
        "to move a workload to another host, run `palisade failover NAME --to HOST`",
    ),
    ("reboot,host reboot", "`palisade status --before-reboot HOST` says whether it is safe to reboot a host"),
    ("snapshots,backup snapshots", "`palisade backup list NAME` lists the snapshots of a backup"),
    (
        "workload logs,workload reload",
        "use `journalctl -u UNIT` or `systemctl reload UNIT` on the host that runs the workload",
    ),
    ("vm,vms", "for virtual machines, see `palisade guest`"),
    ("vip,ip", "`palisade address list` shows the virtual IPs"),
    ("reinit,replica reinit", "to rebuild a replica, run `palisade replica rebuild NAME HOST`"),
    (
        "stonith,host fence",
        "to power a host off, run `palisade fence HOST`. To test the devices, run `palisade check fences`",
    ),
];

/// The error with the commands that were most likely meant. `typed` are the words after the program's name.
pub(crate) fn add_suggestions(mut error: Error, line: Command, typed: &[String]) -> Error {
    if let [first, name] = typed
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
    let (mut command, mut path) = (&line, String::new());
    for word in typed.iter().filter(|word| *word != "help") {
        let Some(inner) = command.find_subcommand(word) else { break };
        command = inner;
        path += &format!("{inner} ");
    }
    path += &name;
    if let Some((_, tip)) = GUESSES.iter().find(|(guesses, _)| guesses.split(',').any(|guess| guess == path))
    {
        return with_tip(error, (*tip).to_owned());
    }
    let near = similar(command, &name);
    if !near.is_empty() {
        drop(error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(near)));
    }
    error
}

fn with_tip(mut error: Error, tip: String) -> Error {
    drop(error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()])));
    error
}

/// The commands of this name one level down, or else those that begin with it, or else those that a slip leads to.
fn similar(command: &Command, name: &str) -> Vec<String> {
    let shown = || command.get_subcommands().filter(|inner| !inner.is_hide_set());
    let names = || shown().flat_map(Command::get_name_and_visible_aliases);
    let groups = shown().filter(|group| group.find_subcommand(name).is_some());
    let mut near: Vec<String> = groups.map(|group| format!("{group} {name}")).collect();
    if near.is_empty() {
        near.extend(names().filter(|known| known.starts_with(name)).map(str::to_owned));
    }
    if near.is_empty() {
        near.extend(closest_names(name, names()).into_iter().map(str::to_owned));
    }
    near
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, Parser as _};

    use super::*;
    use crate::commands::CommandLine;

    fn answer(typed: &str) -> String {
        let words: Vec<String> = typed.split(' ').map(str::to_owned).collect();
        let line = ["palisade".to_owned()].into_iter().chain(words.clone());
        add_suggestions(CommandLine::try_parse_from(line).unwrap_err(), CommandLine::command(), &words)
            .to_string()
    }

    #[test]
    fn a_guess_gets_its_tip_and_no_other() {
        for (guesses, tip) in GUESSES {
            for said in guesses.split(',').map(answer) {
                assert!(said.contains(tip) && said.matches("tip:").count() == 1, "{said}");
            }
        }
        assert!(answer("node standby b").contains("`palisade host drain HOST`"));
        assert!(answer("start db").contains("`palisade workload start db`"));
        assert!(!answer("remot").contains("'remote'"));
    }

    #[test]
    fn a_slip_in_a_command_offers_the_command_that_was_meant() {
        for (typed, meant) in [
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
            ("nodes", "'node'"),
            ("move db", "'workload move'"),
            ("restart db", "'workload restart'"),
            ("drain b", "'host drain'"),
            ("help fnece", "'fence'"),
        ] {
            let said = answer(typed);
            let offered = said.split("exist").nth(1).and_then(|after| after.split_once(": "));
            let first = offered.and_then(|(_, offered)| offered.split([',', '\n']).next());
            assert_eq!(first, Some(meant), "{typed}: {said}");
        }
    }
}
