//! Tests the front page of the help, the full list, and that second names of commands work without being shown.

use std::process::Command;

/// Each entry has a group, a second name in that group, and the command that it stands for.
const SECOND_NAMES: [(&str, &str, &str); 9] = [
    ("", "failover", "workload move"),
    ("", "switchover", "workload move"),
    ("", "copy", "replica"),
    ("", "node", "host"),
    ("workload", "switchover", "workload move"),
    ("workload", "home", "failback"),
    ("backup", "restore", "restore"),
    ("backup", "prove", "backup test"),
    ("drill", "list", "drill report"),
];

/// Runs `palisade`, checks its exit status, and returns all of its output.
fn run(line: &str, exit_status: i32) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_palisade")).args(line.split_whitespace()).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(exit_status), "{line}: {text}");
    text
}

#[test]
fn front_page_fits_on_one_screen() {
    let page = run("--help", 0);
    // The last of the 24 rows is for the shell's prompt.
    assert!(page.lines().count() < 24 && page.lines().all(|line| line.len() <= 80), "{page}");
    assert!(page.contains("\n  status ") && page.contains("`palisade help --all`"), "{page}");
    for (line, exit_status) in [("-h", 0), ("help", 0), ("", 2)] {
        assert_eq!(run(line, exit_status), page, "{line}");
    }
}

#[test]
fn each_command_in_the_full_list_has_help() {
    let page = run("help --all", 0);
    assert_eq!(run("--help --all", 0), page);
    let names = page.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let names: Vec<&str> = names.filter(|name| name.starts_with(char::is_alphabetic)).collect();
    assert!(names.len() > 40, "{page}");
    for name in names {
        assert!(run(&format!("help {name}"), 0).contains(&format!("Usage: palisade {name}")), "{name}");
    }
}

#[test]
fn second_names_work_but_are_not_listed() {
    for (group, name, preferred) in SECOND_NAMES {
        let list = run(&format!("help {}", if group.is_empty() { "--all" } else { group }), 0);
        assert!(!list.contains(&format!("\n  {name} ")) && !list.contains("[alias"), "{name}: {list}");

        let without_usage = |line: String| -> Vec<String> {
            run(&line, 0).lines().filter(|line| !line.starts_with("Usage: ")).map(str::to_owned).collect()
        };
        let expected = without_usage(format!("help {preferred}"));
        assert_eq!(without_usage(format!("help {group} {name}")), expected);
        assert_eq!(without_usage(format!("{group} {name} --help")), expected);
    }
}

#[test]
fn completions_and_man_pages_have_the_commands_that_the_help_omits() {
    let script = run("completions fish", 0);
    for name in SECOND_NAMES.map(|(_, name, _)| name).into_iter().chain(["rotate-keys"]) {
        assert!(script.contains(&format!("-a \"{name}\"")), "{name}");
    }
    assert!(script.contains("-l all -d 'List all commands'"));

    let folder = tempfile::tempdir().unwrap();
    run(&format!("man {}", folder.path().display()), 0);
    for page in ["failover", "workload-move", "workload-home", "backup-restore", "rotate-keys"] {
        assert!(folder.path().join(format!("palisade-{page}.1")).exists(), "{page}");
    }
}
