//! Tests the shell completions in a real bash on a real terminal, and the manual pages with the real `man`.

#![allow(clippy::unwrap_used, reason = "clippy knows a test only inside #[test]")]

use std::path::Path;
use std::process::Command;

use common::Terminal;

use crate::common;

const PALISADE: &str = env!("CARGO_BIN_EXE_palisade");

#[test]
#[ignore = "needs tmux"]
fn bash_completes_commands_and_options() {
    let dir = tempfile::tempdir().unwrap();
    let program_dir = Path::new(PALISADE).parent().unwrap().display();
    let bash = format!("env PATH={program_dir}:$PATH PS1=ready: bash --norc --noprofile -i");
    let terminal = Terminal::start(&dir.path().join("tmux"), &bash);
    terminal.wait_for_text("ready:");
    terminal.type_line("source <(palisade completions bash); echo sourced-$?");
    terminal.wait_for_text("\nsourced-0");
    terminal.tmux(&["send-keys", "-l", "palisade fe"]);
    terminal.tmux(&["send-keys", "Tab"]);
    terminal.wait_for_text("palisade fence");
    terminal.tmux(&["send-keys", "-l", "--", "--without"]);
    terminal.tmux(&["send-keys", "Tab"]);
    terminal.wait_for_text("palisade fence --without-quorum");
    // Ctrl-U clears the line. Ctrl-C would send a signal, which bash might handle only after the next keys
    // have arrived.
    terminal.tmux(&["send-keys", "C-u"]);
    terminal.tmux(&["send-keys", "-l", "palisade audit ver"]);
    terminal.tmux(&["send-keys", "Tab"]);
    terminal.wait_for_text("palisade audit verify");
}

#[test]
fn every_shell_has_a_script() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let output = Command::new(PALISADE).args(["completions", shell]).output().unwrap();
        let script = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success() && script.contains("without-quorum"), "{shell}");
    }
}

#[test]
#[ignore = "needs man-db"]
fn each_manual_page_renders_without_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let pages = dir.path().join("man1");
    assert!(Command::new(PALISADE).arg("man").arg(&pages).status().unwrap().success());
    let files: Vec<_> =
        palisade_testing::read_dir(&pages).unwrap().map(|page| page.unwrap().path()).collect();
    // Render a page with the options that Debian's lintian uses, and return any warnings.
    let warnings = |page: &std::path::Path| {
        let mut man = Command::new("man");
        man.env("LC_ALL", "C.UTF-8").env("MANROFFSEQ", "").env("MANWIDTH", "80");
        let output =
            man.args(["--warnings", "-E", "UTF-8", "-l", "-Tutf8", "-Z"]).arg(page).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        let is_clean = output.status.success() && stderr.is_empty();
        if is_clean { None } else { Some(format!("{}: {stderr}", page.display())) }
    };
    // Starting `man` takes longer than rendering a page, so all pages are concatenated and rendered in one
    // run.
    let all_pages = dir.path().join("all.1");
    std::fs::write(
        &all_pages,
        files.iter().map(|page| std::fs::read(page).unwrap()).collect::<Vec<_>>().concat(),
    )
    .unwrap();
    if let Some(combined_warnings) = warnings(&all_pages) {
        panic!("{}", files.iter().find_map(|page| warnings(page)).unwrap_or(combined_warnings));
    }
    let names: Vec<_> = files.iter().map(|page| page.file_name().unwrap().to_str().unwrap()).collect();
    for name in
        ["palisade.1", "palisade-fence.1", "palisade-audit-verify.1", "palisade-why.1", "palisade.toml.5"]
    {
        assert!(names.contains(&name), "{name}: {names:?}");
    }
    let mut man = Command::new("man");
    man.env("LC_ALL", "C.UTF-8").env("MANWIDTH", "80").env("MANPAGER", "cat");
    let output = man.args(["--nh", "--nj", "-l"]).arg(pages.join("palisade-fence.1")).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    for part in ["palisade-fence - Fence a host", "palisade fence", "--without-quorum"] {
        assert!(text.contains(part), "{part}\n{text}");
    }
}
