//! Shared test helpers: a real terminal, and a fake agent.
//!
//! [`Terminal`] runs a private tmux server. Its `wait_*` methods poll the screen instead of sleeping for a
//! fixed time. [`FakeAgent`] serves a canned status on the agent's Unix socket.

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

/// How long to wait for an expected change. This is generous, because the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A tmux session, which is killed when this value is dropped.
pub(crate) struct Terminal {
    socket: PathBuf,
}

impl Terminal {
    /// Runs `command` in a window of 80x24. `socket` is the path for the socket of the tmux server.
    pub(crate) fn start(socket: &Path, command: &str) -> Self {
        let terminal = Self { socket: socket.to_owned() };
        terminal.tmux(&["-f", "/dev/null", "new-session", "-d", "-x", "80", "-y", "24", command]);
        terminal.tmux(&["set-option", "-g", "status", "off"]);
        terminal.tmux(&["resize-window", "-x", "80", "-y", "24"]);
        terminal
    }

    /// Starts a shell in a mount namespace in which `runtime_dir` is mounted at `/run/palisade`.
    pub(crate) fn shell(runtime_dir: &Path) -> Self {
        let command = format!(
            "unshare -m sh -c 'mount -t tmpfs tmpfs /run && mkdir /run/palisade && mount --bind {} /run/palisade && PS1=ready: exec sh -i'",
            runtime_dir.display()
        );
        let terminal = Self::start(&runtime_dir.join("tmux"), &command);
        terminal.wait_for_text("ready:");
        terminal
    }

    /// Runs a tmux command, and returns its output.
    pub(crate) fn tmux(&self, arguments: &[&str]) -> String {
        let mut tmux = Command::new("tmux");
        let output = tmux.arg("-S").arg(&self.socket).args(arguments).output().unwrap();
        assert!(output.status.success(), "tmux {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Returns the current text of the screen.
    pub(crate) fn screen(&self) -> String {
        self.tmux(&["capture-pane", "-p"])
    }

    /// Expands a tmux format string, such as `#{pane_pid}`.
    pub(crate) fn format_variables(&self, format: &str) -> String {
        self.tmux(&["display-message", "-p", format]).trim().to_owned()
    }

    /// Types a line and presses Enter.
    pub(crate) fn type_line(&self, line: &str) {
        self.tmux(&["send-keys", "-l", line]);
        self.tmux(&["send-keys", "Enter"]);
    }

    /// Waits until the screen satisfies `condition`, and returns the screen.
    #[track_caller]
    pub(crate) fn wait_until(&self, description: &str, condition: impl Fn(&str) -> bool) -> String {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let screen = self.screen();
            if condition(&screen) {
                return screen;
            }
            assert!(Instant::now() < deadline, "not so: {description}\n{screen}");
        }
    }

    /// Waits until the screen contains `text`, and returns the screen.
    #[track_caller]
    pub(crate) fn wait_for_text(&self, text: &str) -> String {
        self.wait_until(text, |screen| screen.contains(text))
    }

    /// Returns the process id of the `palisade` that runs in the terminal.
    pub(crate) fn palisade_pid(&self) -> Option<String> {
        let shell = self.format_variables("#{pane_pid}");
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
        // The server may already have exited, so errors are ignored.
        drop(Command::new("tmux").arg("-S").arg(&self.socket).arg("kill-server").output());
    }
}

fn initial_status() -> Value {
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

/// Reads an HTTP request. Returns its path without the query, and its JSON body.
fn read_request(stream: &std::os::unix::net::UnixStream) -> Option<(String, Option<Value>)> {
    let mut stream = BufReader::new(stream);
    let head: Vec<String> =
        stream.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let length =
        head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
    let body = serde_json::from_reader(stream.take(length.unwrap_or(0))).ok();
    Some((head.first()?.split([' ', '?']).nth(1)?.to_owned(), body))
}

/// A fake agent. It stores and serves notes (the JSON documents that jobs keep in the cluster), and answers
/// every other request with the current status.
pub(crate) struct FakeAgent {
    socket: PathBuf,
    status: Arc<Mutex<Value>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl FakeAgent {
    pub(crate) fn start(socket: &Path) -> Self {
        let listener = UnixListener::bind(socket).unwrap();
        let status = Arc::new(Mutex::new(initial_status()));
        let stop = Arc::new(AtomicBool::new(false));
        let served_status = Arc::clone(&status);
        let stop_requested = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let mut notes = std::collections::BTreeMap::<String, Value>::new();
            for stream in listener.incoming() {
                if stop_requested.load(Ordering::Acquire) {
                    return;
                }
                let mut stream = stream.unwrap();
                let Some((path, request_body)) = read_request(&stream) else { continue };
                let (code, body) = match (path.strip_prefix("/v1/notes"), request_body) {
                    (None, _) => (200, served_status.lock().unwrap().clone()),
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
                // The client may have disconnected, which is not a failure of the test.
                drop(write!(stream, "HTTP/1.1 {code} OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()));
            }
        });
        Self { socket: socket.to_owned(), status, stop, thread: Some(thread) }
    }

    pub(crate) fn set_status_field(&self, name: &str, value: Value) {
        *self.status.lock().unwrap().get_mut(name).unwrap() = value;
    }

    pub(crate) fn stop(mut self) {
        self.stop.store(true, Ordering::Release);
        // Wake the thread, which is blocked in `accept`.
        drop(std::os::unix::net::UnixStream::connect(&self.socket));
        self.thread.take().unwrap().join().unwrap();
        palisade_testing::remove_file(&self.socket).unwrap();
    }
}
