//! Tests of the command line as a whole: valid and invalid invocations, the examples in the help, and the
//! commands that messages suggest.

use std::path::{Path, PathBuf};

use clap::CommandFactory;

use super::*;

#[test]
fn valid_invocations_parse_and_invalid_ones_do_not() {
    CommandLine::command().debug_assert();
    for line in [
        "palisade agent --config /x",
        "palisade status --json",
        "palisade fence b",
        "palisade fence b --dry-run",
        "palisade enforce",
        "palisade drill host b",
        "palisade switchover db --to b",
        "palisade node list",
        "palisade backup restore shop --replace",
        "palisade drill list",
        "palisade version",
        "palisade reload",
        "palisade reload --yes",
        "palisade status --watch --interval 500ms",
        "palisade fence b --reason broken --yes",
        "palisade fence b --direct --without-quorum --reason broken --config /x --journal /y",
        "palisade workload list --json",
        "palisade address list --json",
        "palisade confirm b --reason burnt --checked unplugged",
        "palisade confirm --site north --reason burnt --checked unplugged",
        "palisade site status --json",
        "palisade site check north",
        "palisade site away north --reason storm --yes",
        "palisade site back north",
        "palisade site remove north --yes",
        "palisade drill site north --cut --wait --reason audit",
        "palisade init shop a b c d --site north=a,b --site south=c,d --witness w --power-from-site",
        "palisade init shop a b c --no-bmc --independent-links",
        "palisade host add d --site north",
        "palisade host add d",
        "palisade host update",
        "palisade host update b --reason patches --dry-run",
        "palisade workload home",
        "palisade workload home db --host a --yes",
        "palisade copy restart shop --standby b",
        "palisade report --local --out r.tar.gz",
        "palisade check hardware --out report.md --record bmcs",
        "palisade host add root@d --bmc admin@10.0.0.104 --yes",
        "palisade host replace b --bmc b=admin --yes",
        "palisade host remove b --yes",
        "palisade host drain b --reason upgrade",
        "palisade host drain b --reason upgrade --yes",
        "palisade host undrain b --reason done",
        "palisade host undrain b",
        "palisade maintenance off b",
        "palisade maintenance on b --reason board",
        "palisade maintenance on b --for 2days --reason board --yes",
        "palisade maintenance off b --reason done",
        "palisade order make fence b --cluster edge-a --to a --reason hangs --key k --out b.order",
        "palisade order make disarm --cluster edge-a --to a --for 1h --counts 10min --reason switch --key k",
        "palisade order sign b.order --key k",
        "palisade order send b.order --config /x --wait 5s",
        "palisade disarm --reason switch",
        "palisade disarm --for 30min --reason switch --yes",
        "palisade arm --reason done",
        "palisade workload stop db --reason upgrade --yes",
        "palisade workload start db --reason done",
        "palisade workload move db --reason board",
        "palisade workload move db --to b --reason board",
        "palisade workload start db --accept-loss --reason burnt --yes",
        "palisade guest add --all",
        "palisade guest add erp mail --state /srv/state --yes",
        "palisade guest list --json",
        "palisade guest add erp --copy --with b --volume-group vg0",
        "palisade guest grow erp vda 40G",
        "palisade guest add-disk erp 100G --yes",
        "palisade guest remove erp --to /srv/images",
        "palisade guest define erp",
        "palisade guest ignore test lab",
        "palisade guest ignore test --undo",
        "palisade workload move erp --to b --restart --reason upgrade",
        "palisade copy list",
        "palisade copy list db --json",
        "palisade copy setup shop",
        "palisade copy setup shop --cluster 15/main --with b --yes",
        "palisade copy rebuild db b --reason room --yes",
        "palisade copy origin shop",
        "palisade copy restart shop --in-place --reason upgrade --yes",
        "palisade copy reload shop",
        "palisade copy upgrade prepare shop --to 17",
        "palisade copy upgrade back shop --accept-loss",
        "palisade backup list",
        "palisade backup list shop --json",
        "palisade backup guests /mnt/vms --except scratch --except test --password-file /p --environment-file /e --yes",
        "palisade backup run shop --init",
        "palisade backup pin shop --note upgrade",
        "palisade backup unpin shop 4e1f0a2b",
        "palisade backup files erp /etc --filesystem /dev/sda1 --as /root/copy",
        "palisade backup prove shop",
        "palisade backup verify shop --live",
        "palisade notify list --json",
        "palisade notify ack",
        "palisade notify test night",
        "palisade drill host b --dry-run",
        "palisade drill link b --reason audit --yes --no-wait",
        "palisade drill workload db --reason audit",
        "palisade drill stop",
        "palisade notify mute --for 2h --reason rewiring",
        "palisade notify unmute",
        "palisade drill report --since 90d --html /x",
        "palisade drill report 7 --certificate /x",
        "palisade plan list",
        "palisade plan show power-down --html /x",
        "palisade plan check",
        "palisade plan run power-down --reason ups --yes --join",
        "palisade plan answer power-down --question 4.2.0 Skip",
        "palisade plan stop power-down --reason done",
        "palisade rotate-keys --reason yearly --witness board",
        "palisade restore shop",
        "palisade restore shop --replace --no-start",
        "palisade restore erp --to /srv/new",
        "palisade restore erp --replace --to /srv/new",
        "palisade restore shop --at 2026-12-24T15:30+01:00 --only /srv/shop/a --as /srv/b --yes",
        "palisade restore shop --at yesterday --proven --repository second --cluster paris --reason test",
        "palisade backup accept shop --reason tidied --yes",
        "palisade backup adopt shop --snapshot 4e1f0a2b --snapshot 9c3d77aa",
        "palisade web",
        "palisade web --listen [::]:443 --name ha.example.org --new-certificate",
        "palisade web --certificate /x --key /y --broker mqtts://b --broker-ca /z --broker-user u --broker-password-file /p",
        "palisade web token anna --role operate --valid 30days",
        "palisade web tokens",
        "palisade web revoke anna",
        "palisade web off",
        "palisade why",
        "palisade why b --json --all",
        "palisade why 17 --journal /x --journal /y --config /z",
        "palisade audit export b --out /x --journal /y",
        "palisade audit verify /x /y --config /z --operator anna.pub --operator bert.pub",
        "palisade replay",
        "palisade replay /x --set suspect=2s --set grace=5s --json",
        "palisade check config",
        "palisade check config /x",
        "palisade check config --config /x",
        "palisade check fences /x",
        "palisade check fences --config /x",
        "palisade describe",
        "palisade describe 10.0.0.2 fd00::2 --id 1 --name a --make-login",
        "palisade import pacemaker cib.xml",
        "palisade import pacemaker - --out /x",
        "palisade keygen",
        "palisade init edge-a a root@b 10.0.0.3 --workload db=db.service --witness w --broker-user u --bmc a=admin@10.0.0.101 --bmc b=admin",
        "palisade start",
        "palisade start --shadow --yes",
        "palisade destroy --witness w --yes",
        "palisade destroy --local",
        "palisade push",
        "palisade push --yes",
        "palisade enforce --reason tested --yes",
        "palisade remote stage",
        "palisade completions zsh",
        "palisade man /x",
        "palisade keygen witness --out /x --config /y",
    ] {
        CommandLine::try_parse_from(line.split(' ')).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
    for line in [
        "palisade",
        "palisade fence b --reason x --without-quorum",
        "palisade fence",
        "palisade keygen other",
        "palisade init edge-a",
        "palisade init edge-a a --workload db",
        "palisade init edge-a a --bmc a",
        "palisade destroy --local --witness w",
        "palisade check",
        "palisade web --key /y",
        "palisade web token anna --role root",
        "palisade restore shop --at 24.12.2026",
        "palisade backup run shop --anew",
        "palisade restore shop --as /srv/b --replace",
        "palisade restore erp --to /srv/new --only vda",
        "palisade restore erp --to /srv/new --as /srv/b",
    ] {
        assert_eq!(CommandLine::try_parse_from(line.split(' ')).unwrap_err().exit_code(), 2, "{line}");
    }
    for line in ["palisade help", "palisade help fence", "palisade fence --help"] {
        assert_eq!(CommandLine::try_parse_from(line.split(' ')).unwrap_err().exit_code(), 0, "{line}");
    }
}

/// Returns `command` and all of its subcommands, recursively.
fn self_and_subcommands(command: &clap::Command) -> Vec<&clap::Command> {
    [command].into_iter().chain(command.get_subcommands().flat_map(self_and_subcommands)).collect()
}

#[test]
fn no_command_requires_a_reason() {
    for command in self_and_subcommands(&CommandLine::command()) {
        let mut options = command.get_arguments();
        assert!(!options.any(|option| option.get_id() == "reason" && option.is_required_set()), "{command}");
    }
}

#[test]
fn common_commands_have_examples_that_parse() {
    let program = CommandLine::command();
    for command in program.get_subcommands().take_while(|command| command.get_name() != "address") {
        assert!(command.get_after_help().is_some(), "{command} has no example");
    }
    for help in self_and_subcommands(&program).into_iter().filter_map(clap::Command::get_after_help) {
        for example in help.to_string().strip_prefix("Examples:\n").unwrap().lines() {
            let parts = example.split('\'').zip([false, true].into_iter().cycle());
            let words =
                parts.flat_map(
                    |(part, is_quoted)| {
                        if is_quoted { vec![part] } else { part.split_whitespace().collect() }
                    },
                );
            CommandLine::try_parse_from(words).unwrap_or_else(|error| panic!("{example}: {error}"));
        }
    }
}

/// Alarms and errors suggest commands, and operators paste them into a shell.
#[test]
fn commands_quoted_in_messages_parse() {
    let mut folders = vec![PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))];
    let mut command_count = 0;
    while let Some(folder) = folders.pop() {
        for entry in palisade_testing::read_dir(&folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() && !path.ends_with("tests") {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs")
                && !path.ends_with("tests.rs")
                && !path.ends_with("manual.rs")
            {
                command_count += check_quoted_commands(&path);
            }
        }
    }
    assert!(command_count > 30, "{command_count}");
}

/// Checks the commands that the strings of a source file quote in backticks, and returns their number.
fn check_quoted_commands(path: &Path) -> usize {
    let text = std::fs::read_to_string(path).unwrap();
    let text = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let code: String = text
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"))
        .fold(String::new(), |code, line| code.trim_end_matches('\\').to_owned() + line.trim_start());
    let commands: Vec<&str> =
        code.split('`').filter(|part| part.starts_with("palisade ") && !part.contains('"')).collect();
    for command in &commands {
        let words: Vec<&str> = command.split(' ').collect();
        let find_subcommand = |parent: &clap::Command, word: &str| parent.find_subcommand(word).cloned();
        let exact_subcommand = words
            .iter()
            .skip(1)
            .try_fold(CommandLine::command(), |parent, word| find_subcommand(&parent, word));
        // A message may mention a subcommand without its arguments. `keep-copy` and `keep-guests` are
        // internal commands with a separate parser, and clap reports `help` as an error.
        if exact_subcommand.is_none()
            && !matches!(words[..], [_, "keep-copy" | "keep-guests"] | [_, "help", ..])
            && let Err(error) = CommandLine::try_parse_from(&words)
        {
            panic!("{}: `{command}`: {error}", path.display());
        }
    }
    commands.len()
}
