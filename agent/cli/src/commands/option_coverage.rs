//! Checks that each option of each command is used by a test that runs the real program.
//!
//! The check searches the sources of the system tests and the command tests, and the manual pages that tests
//! execute. Examples that are only parsed do not count. Neither do comments, or commands that are quoted in
//! an expected message.

use std::collections::BTreeSet;
use std::path::Path;

use clap::{Command, CommandFactory};

use super::CommandLine;

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
/// The folders with tests that run the real program. The manual counts because `tests/links.py` checks that a
/// test executes each command on these pages.
const TEST_FOLDERS: [&str; 4] = ["tests", "agent/cli/tests", "agent/manual/guide", "agent/manual/how-to"];
/// The folders to skip, because they contain only recorded data or tests that never run the program.
const EXCLUDED_FOLDERS: [&str; 2] = ["tests/fuzz", "tests/simulation"];
/// Commands that exist under two names, with the same options and the same code. A test of either name counts
/// for both.
const SYNONYMS: [(&str, &str); 3] = [
    ("palisade workload move", "palisade failover"),
    ("palisade workload home", "palisade failback"),
    ("palisade backup restore", "palisade restore"),
];
/// The options that clap implements.
const BUILT_IN: [&str; 2] = ["help", "version"];

#[test]
fn each_option_is_used_by_a_test() {
    let program = CommandLine::command();
    let mut used = BTreeSet::new();
    for folder in TEST_FOLDERS {
        collect_uses(&program, &Path::new(REPOSITORY).join(folder), &mut used);
    }
    let unused: Vec<String> =
        all_options(&program, "palisade").into_iter().filter(|option| !used.contains(option)).collect();
    assert!(unused.is_empty(), "no test runs the program with these options:\n{}", unused.join("\n"));
}

#[test]
fn quoted_and_commented_commands_do_not_count_as_uses() {
    let program = CommandLine::command();
    let uses = |file: &str, text: &str| Vec::from_iter(uses_in(&program, Path::new(file), text));
    for (file, text) in [
        ("steps", "on a run \"palisade node drain b --yes && grep --dry-run\""),
        ("steps", "expect palisade host drain b --yes on a exits 0 with \"palisade fence b --direct\""),
        ("page.md", "Run `palisade fence b --direct`:\n```console\na# palisade host drain b \\\n --yes\n```"),
        ("test.rs", "// palisade fence b --direct\nhost.palisade(\"host drain b --yes\");"),
        (
            "test.rs",
            "run([\"host\", \"drain\",\n\"b\", \"--yes\"]); has(\"Run `palisade fence b --direct`\");",
        ),
    ] {
        assert_eq!(uses(file, text), ["palisade host drain --yes"], "{text}");
    }
    assert_eq!(uses("steps", "# palisade fence b --direct\ngrep 'palisade fence b --direct'"), [""; 0]);
    assert_eq!(uses("README.md", "```sh\npalisade fence b --direct\n```"), [""; 0]);
}

/// Returns the options of a command and of its subcommands, each with the full name of its command. Hidden
/// commands are left out, because only Palisade itself runs them.
fn all_options(command: &Command, name: &str) -> Vec<String> {
    let own_options =
        command.get_arguments().filter_map(clap::Arg::get_long).filter(|long| !BUILT_IN.contains(long));
    let mut all: Vec<String> = own_options.map(|long| format!("{name} --{long}")).collect();
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        all.extend(all_options(subcommand, &full_name(name, subcommand)));
    }
    all
}

fn full_name(parent: &str, command: &Command) -> String {
    let name = format!("{parent} {}", command.get_name());
    SYNONYMS
        .iter()
        .find(|(synonym, _)| *synonym == name)
        .map_or(name, |(_, canonical)| (*canonical).to_owned())
}

fn collect_uses(program: &Command, folder: &Path, used: &mut BTreeSet<String>) {
    for entry in palisade_testing::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if !path.is_dir() {
            used.extend(uses_in(program, &path, &String::from_utf8_lossy(&std::fs::read(&path).unwrap())));
        } else if !EXCLUDED_FOLDERS.iter().any(|excluded| path.ends_with(excluded)) {
            collect_uses(program, &path, used);
        }
    }
}

/// Returns the options that a file passes to the program, in the form `palisade COMMAND --OPTION`.
fn uses_in(program: &Command, file: &Path, text: &str) -> BTreeSet<String> {
    let text = text.replace("\\\n", " ");
    let command_lines = match file.extension().and_then(|extension| extension.to_str()) {
        Some("md") => commands_in_markdown(&text),
        Some("rs") => commands_in_rust(&text),
        _ => commands_in_script(&text),
    };
    let mut used = BTreeSet::new();
    for command_line in command_lines.iter().flat_map(|line| line.split(['|', '&', ';'])) {
        let is_separator = |character: char| character.is_whitespace() || "\"'()[],".contains(character);
        let words: Vec<&str> = command_line.split(is_separator).filter(|word| !word.is_empty()).collect();
        let mut from_program = words.into_iter().skip_while(|word| !is_program(word) && *word != "grep");
        if from_program.next().is_some_and(is_program) {
            used.extend(uses_in_arguments(program, from_program));
        }
    }
    used
}

fn is_program(word: &str) -> bool {
    word == "palisade" || word == "{palisade}" || word.ends_with("bin/palisade")
}

/// Returns the options in `arguments`, in the form that [`all_options`] uses. Aliases of commands and options
/// are resolved.
fn uses_in_arguments<'a>(program: &Command, arguments: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut command = program;
    let mut name = "palisade".to_owned();
    let mut used = Vec::new();
    for argument in arguments {
        if let Some(subcommand) = command.find_subcommand(argument) {
            command = subcommand;
            name = full_name(&name, command);
        } else if command.get_name() == program.get_name() {
            // No subcommand follows the word `palisade`, so it is the name of a systemd unit or a package
            // here.
            break;
        } else if let Some(typed) = argument.strip_prefix("--").and_then(|rest| rest.split('=').next()) {
            let matches_typed_name = |option: &&clap::Arg| {
                option.get_long() == Some(typed)
                    || option.get_all_aliases().unwrap_or_default().contains(&typed)
            };
            let long = command.get_arguments().find(matches_typed_name).and_then(clap::Arg::get_long);
            used.extend(long.map(|long| format!("{name} --{long}")));
        }
    }
    used
}

/// Returns the commands that a manual page shows after a prompt such as `a#`.
fn commands_in_markdown(page: &str) -> Vec<String> {
    let command = |line: &str| {
        let (prompt, command) = line.split_once(' ')?;
        let host = prompt.strip_suffix(['#', '$'])?;
        let is_prompt = !host.is_empty() && host.chars().all(char::is_alphanumeric);
        if is_prompt { Some(command.to_owned()) } else { None }
    };
    page.lines().filter_map(command).collect()
}

/// Returns the lines of a shell script or a system test scenario, without comments and without expected
/// output (`with "..."`).
fn commands_in_script(script: &str) -> Vec<String> {
    let code = script.lines().filter(|line| !line.trim_start().starts_with('#'));
    code.map(|line| without_quoted_commands(line.split(" with \"").next().unwrap_or_default())).collect()
}

/// Returns the command lines that the string literals in `source` might form. Rust tests omit the program's
/// name, and pass the arguments in one string or in several, so each literal is also tried with `palisade` in
/// front and the following single words appended.
fn commands_in_rust(source: &str) -> Vec<String> {
    let code: Vec<&str> = source.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let mut lines = Vec::new();
    for statement in code.join("\n").replace("\\\"", "'").replace("); ", ");\n").split(";\n") {
        let literals: Vec<String> =
            statement.split('"').skip(1).step_by(2).map(without_quoted_commands).collect();
        for (position, literal) in literals.iter().enumerate() {
            lines.extend(literal.lines().map(str::to_owned));
            let single_words = literals.iter().skip(position + 1).take_while(|next| !next.contains(' '));
            lines.push(single_words.fold(format!("palisade {literal}"), |line, word| line + " " + word));
        }
    }
    lines
}

/// Removes the text between backticks, which is how messages quote commands.
fn without_quoted_commands(text: &str) -> String {
    text.split('`').step_by(2).collect()
}
