//! A real terminal for tests: tmux, with a server of its own. Nothing sleeps: the screen is looked at until it is so. And who
//! answers there in the place of an agent.

#![allow(dead_code, reason = "no test needs all of it")]

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

/// The longest wait for an expected change, on a busy machine too.
const LIMIT: Duration = Duration::from_secs(120);

/// A terminal of its own, gone with the test.
pub(crate) struct Terminal {
    socket: PathBuf,
}

impl Terminal {
    /// This command, in a window of 80x24.
    pub(crate) fn start(socket: &Path, command: &str) -> Self {
        let terminal = Self { socket: socket.to_owned() };
        terminal.tmux(&["-f", "/dev/null", "new-session", "-d", "-x", "80", "-y", "24", command]);
        terminal.tmux(&["set-option", "-g", "status", "off"]);
        terminal.tmux(&["resize-window", "-x", "80", "-y", "24"]);
        terminal
    }

    /// A shell in a mount namespace in which `run` is /run/palisade.
    pub(crate) fn shell(run: &Path) -> Self {
        let command = format!(
            "unshare -m sh -c 'mount -t tmpfs tmpfs /run && mkdir /run/palisade && mount --bind {} /run/palisade && PS1=ready: exec sh -i'",
            run.display()
        );
        let terminal = Self::start(&run.join("tmux"), &command);
        terminal.shows("ready:");
        terminal
    }

    /// Runs a command of tmux, and returns its output.
    pub(crate) fn tmux(&self, arguments: &[&str]) -> String {
        let mut tmux = Command::new("tmux");
        let output = tmux.arg("-S").arg(&self.socket).args(arguments).output().unwrap();
        assert!(output.status.success(), "tmux {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// The present text of the screen.
    pub(crate) fn screen(&self) -> String {
        self.tmux(&["capture-pane", "-p"])
    }

    /// The value of one of tmux's variables.
    pub(crate) fn about(&self, what: &str) -> String {
        self.tmux(&["display-message", "-p", what]).trim().to_owned()
    }

    /// A line, and the Enter key.
    pub(crate) fn types(&self, line: &str) {
        self.tmux(&["send-keys", "-l", line]);
        self.tmux(&["send-keys", "Enter"]);
    }

    /// The screen, once it is so.
    #[track_caller]
    pub(crate) fn waits(&self, what: &str, there: impl Fn(&str) -> bool) -> String {
        let end = Instant::now() + LIMIT;
        loop {
            let screen = self.screen();
            if there(&screen) {
                return screen;
            }
            assert!(Instant::now() < end, "not so: {what}\n{screen}");
        }
    }

    /// The screen, once this stands on it.
    #[track_caller]
    pub(crate) fn shows(&self, part: &str) -> String {
        self.waits(part, |screen| screen.contains(part))
    }

    /// The program in the terminal.
    pub(crate) fn program(&self) -> Option<String> {
        let shell = self.about("#{pane_pid}");
        let mut parents = vec![shell];
        while let Some(parent) = parents.pop() {
            let children =
                std::fs::read_to_string(format!("/proc/{parent}/task/{parent}/children")).unwrap_or_default();
            for child in children.split_whitespace() {
                let name = std::fs::read_to_string(format!("/proc/{child}/comm")).unwrap_or_default();
                if name.trim() == "palisade" {
                    return Some(child.to_owned());
                }
                parents.push(child.to_owned());
            }
        }
        None
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // Its server ends with it; one that is gone is no failure.
        drop(Command::new("tmux").arg("-S").arg(&self.socket).arg("kill-server").output());
    }
}

fn status() -> Value {
    json!({
        "cluster": "edge-7", "host": "a", "incarnation": "0123456789abcdef", "admitted": true, "quorate": true, "found": null,
        "coordinator": "a", "view": ["a", "b"], "electorate": ["a", "b"], "dead": [],
        "hosts": [
            { "name": "a", "id": 0, "state": "member", "incarnation": null, "heard_ms": 0, "health": "healthy" },
            { "name": "b", "id": 1, "state": "suspect", "incarnation": null, "heard_ms": 61000, "health": null },
        ],
        "workloads": [{ "name": "db", "id": 1, "desired": "running", "on": ["b"], "here": "stopped" }],
        "witness": { "configured": true, "proven_ms": 1200, "granting": false },
        "fence_paths": [{ "device": "bmc-b", "fences": "b", "proven_ms": 12345, "error": "no answer" }],
        "not_armed": [], "journal": { "ok": true, "error": null },
        "alarms": ["the fence path bmc-b does not work: no answer within 4000 ms, which is told at such length that no screen holds it"],
    })
}

/// The path of a request without its query, and its body.
fn request(stream: &std::os::unix::net::UnixStream) -> Option<(String, Option<Value>)> {
    let mut stream = BufReader::new(stream);
    let head: Vec<String> =
        stream.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let length =
        head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
    let body = serde_json::from_reader(stream.take(length.unwrap_or(0))).ok();
    Some((head.first()?.split([' ', '?']).nth(1)?.to_owned(), body))
}

/// A fake of the agent: keeps notes, and answers everything else with whatever the status is now.
pub(crate) struct Agent {
    socket: PathBuf,
    status: Arc<Mutex<Value>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Agent {
    pub(crate) fn start(socket: &Path) -> Self {
        let listener = UnixListener::bind(socket).unwrap();
        let (status, stop) = (Arc::new(Mutex::new(status())), Arc::new(AtomicBool::new(false)));
        let (told, stopped) = (Arc::clone(&status), Arc::clone(&stop));
        let thread = std::thread::spawn(move || {
            let mut notes = std::collections::BTreeMap::<String, Value>::new();
            for stream in listener.incoming() {
                if stopped.load(Ordering::Acquire) {
                    return;
                }
                let mut stream = stream.unwrap();
                let Some((path, sent)) = request(&stream) else { continue };
                let (code, body) = match (path.strip_prefix("/v1/notes"), sent) {
                    (None, _) => (200, told.lock().unwrap().clone()),
                    (Some(""), _) => (200, notes.values().map(|note| note["head"].clone()).collect()),
                    (Some(name), None) => {
                        notes.get(name).map_or((410, json!({})), |note| (200, note.clone()))
                    }
                    (Some(name), Some(write)) => {
                        notes.insert(name.to_owned(), write["note"].clone());
                        (200, json!(palisade_client::OrderResponse::Accepted { message: String::new() }))
                    }
                };
                let body = body.to_string();
                // A client that is gone is no failure of the test.
                drop(write!(stream, "HTTP/1.1 {code} OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()));
            }
        });
        Self { socket: socket.to_owned(), status, stop, thread: Some(thread) }
    }

    pub(crate) fn says(&self, name: &str, value: Value) {
        *self.status.lock().unwrap().get_mut(name).unwrap() = value;
    }

    pub(crate) fn stop(mut self) {
        self.stop.store(true, Ordering::Release);
        drop(std::os::unix::net::UnixStream::connect(&self.socket));
        self.thread.take().unwrap().join().unwrap();
        palisade_testing::remove_file(&self.socket).unwrap();
    }
}
