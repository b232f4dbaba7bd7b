//! Tests `palisade status --watch` on a real terminal (tmux). The view must follow the agent's status and the
//! window size, and must restore the terminal no matter how the program is ended.

#![allow(clippy::unwrap_used, reason = "clippy knows a test only inside #[test]")]

use std::process::Command;

use common::{FakeAgent, Terminal};
use serde_json::json;

use crate::common;

/// Asserts that the program exited with status 0, and that the normal screen, the cursor, line buffering and
/// echo are back.
#[track_caller]
fn assert_terminal_restored(terminal: &Terminal, round: &str) {
    terminal.wait_for_text(&format!("ended {round} with 0"));
    assert_eq!(terminal.format_variables("#{alternate_on} #{cursor_flag}"), "0 1");
    terminal.type_line(&format!(
        "stty -a | tr ';' '\\n' | grep -wo -e '-*icanon' -e '-*echo' | tr '\\n' ' '; echo seen-{round}"
    ));
    let screen = terminal.wait_for_text(&format!("\nicanon echo seen-{round}"));
    assert!(screen.contains("ready:"), "{screen}");
}

#[test]
#[ignore = "needs tmux"]
fn live_view_updates_and_restores_the_terminal() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("agent.sock");
    let agent = FakeAgent::start(&socket);
    let terminal = Terminal::shell(dir.path());
    let start_watch = |round: &str| {
        let palisade = env!("CARGO_BIN_EXE_palisade");
        terminal.type_line(&format!(
            "{palisade} status --watch --interval 100ms; echo \"ended {round} with $?\""
        ));
        terminal.wait_until("its own screen", |screen| {
            screen.contains("q quits") && terminal.format_variables("#{alternate_on}") == "1"
        })
    };
    start_watch("first");
    // A capture may show a half-drawn frame, so wait for each text separately.
    for part in [
        "edge-7 seen by a: quorate; coordinator a; witness 1.2 s ago",
        "b     suspect  1 min ago",
        "bmc-b",
        "ALARM: the fence",
    ] {
        terminal.wait_for_text(part);
    }
    let screen =
        terminal.wait_until("a whole screen", |screen| !screen.contains("waiting for the agent's answer"));
    assert_eq!(
        (screen.lines().count(), terminal.format_variables("#{cursor_flag}")),
        (24, "0".to_owned()),
        "{screen}"
    );
    assert!(screen.lines().all(|line| line.chars().count() <= 80), "{screen}");

    agent.set_status_field("quorate", json!(false));
    terminal.wait_for_text("NOT quorate");
    terminal.tmux(&["resize-window", "-x", "60", "-y", "12"]);
    let small = terminal.wait_until("a small screen", |screen| {
        screen.lines().count() == 12 && screen.lines().last().is_some_and(|line| line.contains("q quits"))
    });
    assert!(small.lines().all(|line| line.chars().count() <= 60), "{small}");
    // Even the small screen must show the worst problem.
    terminal.wait_for_text("DOWN: quorum");
    terminal.tmux(&["resize-window", "-x", "100", "-y", "30"]);
    terminal.wait_until("a large screen", |screen| {
        screen.lines().nth(29).is_some_and(|line| line.contains("q quits"))
    });

    agent.stop();
    // The first error may be a broken connection, so wait until the final one is shown.
    terminal.wait_until("the silence and why", |screen| {
        ["THE AGENT HAS NOT ANSWERED since ", "; last answer at ", "no agent runs on this host"]
            .iter()
            .all(|part| screen.contains(part))
    });
    let agent = FakeAgent::start(&socket);
    terminal.wait_until("it answers again", |screen| {
        !screen.contains("HAS NOT ANSWERED") && screen.contains(": quorate")
    });

    terminal.tmux(&["send-keys", "q"]);
    assert_terminal_restored(&terminal, "first");
    start_watch("second");
    terminal.tmux(&["send-keys", "C-c"]);
    assert_terminal_restored(&terminal, "second");
    start_watch("third");
    let pid = terminal.palisade_pid().unwrap();
    assert!(Command::new("kill").args(["-TERM", &pid]).status().unwrap().success());
    assert_terminal_restored(&terminal, "third");
    agent.stop();
}

#[test]
fn watch_without_a_terminal_suggests_json() {
    let output = Command::new(env!("CARGO_BIN_EXE_palisade")).args(["status", "--watch"]).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(2) && stderr.contains("palisade status --json"), "{stderr}");
}
