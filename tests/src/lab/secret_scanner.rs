//! Checks that the hosts do not leak secrets (SAFE-6). The scanner searches the arguments and environment of
//! every process, where other users might read them, and can also search the files that a host writes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use super::error::{Context, Result};
use super::power;
use super::wait;

/// Short enough to catch even the most short-lived program.
const SCAN_INTERVAL: Duration = Duration::from_millis(1);

/// Pairs of a program's name and the description of a secret that the program exposed.
type Leaks = BTreeSet<(String, String)>;

/// Scans processes in a background thread until this value is dropped.
#[derive(Debug)]
pub struct SecretScanner {
    secrets: Vec<(String, String)>,
    findings: Arc<Mutex<Findings>>,
    should_stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Findings {
    leaks: Leaks,
    programs: BTreeSet<String>,
}

impl SecretScanner {
    /// Starts scanning all processes in `cgroups` and their descendants. Each secret is given as a
    /// description and a value.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(cgroups: Vec<PathBuf>, secrets: Vec<(String, String)>) -> Result<Self> {
        let (findings, should_stop) =
            (Arc::new(Mutex::new(Findings::default())), Arc::new(AtomicBool::new(false)));
        let scan_loop = {
            let (secrets, findings, should_stop) =
                (secrets.clone(), Arc::clone(&findings), Arc::clone(&should_stop));
            move || {
                let mut scanned_by_pid = BTreeMap::new();
                while !should_stop.load(Ordering::Relaxed) {
                    for cgroup in &cgroups {
                        scan_cgroup(cgroup, &secrets, &findings, &mut scanned_by_pid);
                    }
                    wait::pause(SCAN_INTERVAL);
                }
            }
        };
        let thread = std::thread::Builder::new().name("spy".into()).spawn(scan_loop).context("a thread")?;
        Ok(Self { secrets, findings, should_stop, thread: Some(thread) })
    }

    /// Returns the leaks found so far.
    #[must_use]
    pub fn leaks(&self) -> Leaks {
        self.findings.lock().map(|findings| findings.leaks.clone()).unwrap_or_default()
    }

    /// Returns the names of all programs scanned so far.
    #[must_use]
    pub fn scanned_programs(&self) -> BTreeSet<String> {
        self.findings.lock().map(|findings| findings.programs.clone()).unwrap_or_default()
    }

    /// Lists the files at or below `path` that contain a secret, each with the secret's description.
    #[must_use]
    pub fn files_with_secrets(&self, path: &Path) -> Vec<String> {
        if let Ok(entries) = fs::read_dir(path) {
            return entries
                .filter_map(|entry| Some(self.files_with_secrets(&entry.ok()?.path())))
                .flatten()
                .collect();
        }
        let bytes = fs::read(path).unwrap_or_default();
        let leaked = self.secrets.iter().filter(|(_, secret)| contains_secret(&bytes, secret));
        leaked.map(|(description, _)| format!("{}: {description}", path.display())).collect()
    }
}

impl Drop for SecretScanner {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Scans the processes of `cgroup` and its descendants once. `scanned_by_pid` caches the arguments and
/// environment by PID, so that a process is not searched again unless they have changed.
fn scan_cgroup(
    cgroup: &Path,
    secrets: &[(String, String)],
    findings: &Mutex<Findings>,
    scanned_by_pid: &mut BTreeMap<String, Vec<u8>>,
) {
    for pid in fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default().lines() {
        let read = |file: &str| fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
        let text = [read("cmdline"), read("environ")].concat();
        if scanned_by_pid.get(pid) == Some(&text) {
            continue;
        }
        // Read the name last. If the process calls `exec` in between, a leak in the new arguments is then
        // never blamed on the old program.
        let name = String::from_utf8_lossy(&read("comm")).trim().to_owned();
        if let Ok(mut findings) = findings.lock() {
            for (description, _) in secrets.iter().filter(|(_, secret)| contains_secret(&text, secret)) {
                findings.leaks.insert((name.clone(), description.clone()));
            }
            findings.programs.insert(name);
        }
        scanned_by_pid.insert(pid.to_owned(), text);
    }
    for child in power::child_cgroups(cgroup) {
        scan_cgroup(&child, secrets, findings, scanned_by_pid);
    }
}

fn contains_secret(bytes: &[u8], secret: &str) -> bool {
    bytes.windows(secret.len()).any(|window| window == secret.as_bytes())
}
