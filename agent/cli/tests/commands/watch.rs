//! `palisade status --watch` on a real terminal (tmux): what it shows, and that the terminal is as before, whatever ended it.

#![allow(clippy::unwrap_used, reason = "clippy knows a test only inside #[test]")]

use std::process::Command;

use common::{Agent, Terminal};
use serde_json::json;

use crate::common;

/// The terminal is the shell's again: its own screen, a cursor, lines and echo, and how the program ended.
#[track_caller]
fn is_as_before(terminal: &Terminal, round: &str) {
    terminal.shows(&format!("ended {round} with 0"));
    assert_eq!(terminal.about("#{alternate_on} #{cursor_flag}"), "0 1");
    terminal.types(&format!(
        "stty -a | tr ';' '\\n' | grep -wo -e '-*icanon' -e '-*echo' | tr '\\n' ' '; echo seen-{round}"
    ));
    let screen = terminal.shows(&format!("\nicanon echo seen-{round}"));
    assert!(screen.contains("ready:"), "{screen}");
}

#[test]
#[ignore = "needs tmux"]
fn a_live_view_follows_the_agent_the_terminals_size_and_gives_the_terminal_back() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("agent.sock");
    let agent = Agent::start(&socket);
    let terminal = Terminal::shell(dir.path());
    let watch = |round: &str| {
        let palisade = env!("CARGO_BIN_EXE_palisade");
        terminal
            .types(&format!("{palisade} status --watch --interval 100ms; echo \"ended {round} with $?\""));
        terminal.waits("its own screen", |screen| {
            screen.contains("q quits") && terminal.about("#{alternate_on}") == "1"
        })
    };
    watch("first");
    // A screen may be seen while it is drawn: what is on it comes to stand there.
    for part in [
        "edge-7 seen by a: quorate; coordinator a; witness 1.2 s ago",
        "b     suspect  1 min ago",
        "bmc-b",
        "ALARM: the fence",
    ] {
        terminal.shows(part);
    }
    let screen =
        terminal.waits("a whole screen", |screen| !screen.contains("waiting for the agent's answer"));
    assert_eq!((screen.lines().count(), terminal.about("#{cursor_flag}")), (24, "0".to_owned()), "{screen}");
    assert!(screen.lines().all(|line| line.chars().count() <= 80), "{screen}");

    agent.says("quorate", json!(false));
    terminal.shows("NOT quorate");
    terminal.tmux(&["resize-window", "-x", "60", "-y", "12"]);
    let small = terminal.waits("a small screen", |screen| {
        screen.lines().count() == 12 && screen.lines().last().is_some_and(|line| line.contains("q quits"))
    });
    assert!(small.lines().all(|line| line.chars().count() <= 60), "{small}");
    // The worst problem is never left out.
    terminal.shows("DOWN: quorum");
    terminal.tmux(&["resize-window", "-x", "100", "-y", "30"]);
    terminal.waits("a large screen", |screen| {
        screen.lines().nth(29).is_some_and(|line| line.contains("q quits"))
    });

    agent.stop();
    // The first of several reasons may be that the connection broke off.
    terminal.waits("the silence and why", |screen| {
        ["THE AGENT HAS NOT ANSWERED since ", "; last answer at ", "no agent runs on this host"]
            .iter()
            .all(|part| screen.contains(part))
    });
    let agent = Agent::start(&socket);
    terminal.waits("it answers again", |screen| {
        !screen.contains("HAS NOT ANSWERED") && screen.contains(": quorate")
    });

    terminal.tmux(&["send-keys", "q"]);
    is_as_before(&terminal, "first");
    watch("second");
    terminal.tmux(&["send-keys", "C-c"]);
    is_as_before(&terminal, "second");
    watch("third");
    let program = terminal.program().unwrap();
    assert!(Command::new("kill").args(["-TERM", &program]).status().unwrap().success());
    is_as_before(&terminal, "third");
    agent.stop();
}

#[test]
fn without_a_terminal_it_says_what_to_ask_for() {
    let output = Command::new(env!("CARGO_BIN_EXE_palisade")).args(["status", "--watch"]).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(2) && said.contains("palisade status --json"), "{said}");
}
