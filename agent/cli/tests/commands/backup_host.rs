//! A simulated host for tests of backups and restores.
//!
//! The host is a mount namespace with its own `/run`, `/etc/palisade` and `/var/lib/palisade`, and with a
//! fake agent. Its live data is in `/run/shop`. In configurations and scripts, the word `DIR` is replaced by
//! a temporary directory outside the namespace, which holds the repositories.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::FakeAgent;

/// How long to wait for an expected change. This is generous, because the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A host whose data is in memory, and whose repositories are on the disk of this machine.
pub(crate) struct Host {
    pub(crate) dir: TempDir,
    /// A sleeping process that keeps the mount namespace alive.
    namespace_holder: Child,
    pub(crate) agent: FakeAgent,
}

impl Host {
    /// Starts host `a` of a two-host cluster, running the workload `db`. `backups` is appended to its
    /// configuration.
    pub(crate) fn start(backups: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let dir_path = dir.path().display();
        let settings = format!(
            "[cluster]\nname = \"t\"\nkeys = [ {{ id = 1, file = \"/etc/palisade/cluster.key\" }} ]\n\
             [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:1\"]\n\
             [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:2\"]\n\
             [[workload]]\nid = 1\nname = \"db\"\nhosts = [\"a\", \"b\"]\nsystemd = {{ unit = \"db.service\" }}\n{}",
            backups.replace("DIR", &dir_path.to_string())
        );
        let script = format!(
            "mount -t tmpfs tmpfs /run && mkdir -p /run/palisade /run/etc /run/var/journal /run/shop/empty /var/lib/palisade /etc/palisade && \
             mount --bind {dir_path} /run/palisade && mount --bind /run/etc /etc/palisade && mount --bind /run/var /var/lib/palisade && \
             echo secret >/etc/palisade/b.pass && echo key >/etc/palisade/cluster.key && chmod 600 /etc/palisade/* && \
             echo first >/run/shop/orders && echo ready && exec sleep 1000"
        );
        let mut namespace_holder = Command::new("unshare");
        let mut namespace_holder =
            namespace_holder.args(["-m", "sh", "-c", &script]).stdout(Stdio::piped()).spawn().unwrap();
        let mut ready = String::new();
        BufReader::new(namespace_holder.stdout.take().unwrap()).read_line(&mut ready).unwrap();
        assert_eq!(ready, "ready\n");
        let agent = FakeAgent::start(&dir.path().join("agent.sock"));
        let host = Self { dir, namespace_holder, agent };
        host.set_workload_host("a");
        std::fs::write(host.path("/etc/palisade/cluster.toml"), settings).unwrap();
        host
    }

    /// Makes the fake agent report that the workload `db` runs on `host`.
    pub(crate) fn set_workload_host(&self, host: &str) {
        let local_state = if host == "a" { "running" } else { "stopped" };
        self.agent.set_status_field(
            "workloads",
            json!([{ "name": "db", "id": 1, "desired": "running", "on": [host], "here": local_state }]),
        );
    }

    /// Creates an empty restic repository at `DIR/name`. It is copied from a sample that opens much faster
    /// than a repository from `restic init`.
    pub(crate) fn create_repository(&self, name: &str) {
        let sample = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/backups/quick-restic");
        self.shell(&format!(
            "cp -r {sample} DIR/{name} && cd DIR/{name} && mkdir data index locks snapshots"
        ));
    }

    /// Runs a script on the host, asserts that it succeeds, and returns its output. The restic password is
    /// set in its environment.
    #[track_caller]
    pub(crate) fn shell(&self, script: &str) -> String {
        let script = script.replace("DIR", &self.dir.path().to_string_lossy());
        let output =
            self.command("sh", "-ec").arg(&script).env("RESTIC_PASSWORD", "secret").output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Translates a path inside the host's namespace into one that the test process can open.
    pub(crate) fn path(&self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.namespace_holder.id()).into()
    }

    pub(crate) fn command(&self, program: &str, arguments: &str) -> Command {
        let mut command = Command::new("nsenter");
        command
            .args(["-m", "-t", &self.namespace_holder.id().to_string(), program])
            .args(arguments.split_whitespace());
        command.env("RESTIC_CACHE_DIR", self.dir.path().join("cache"));
        command
    }

    /// Runs `palisade`, asserts that it succeeds, and returns its standard output.
    #[track_caller]
    pub(crate) fn palisade(&self, arguments: &str) -> String {
        let Output { status, stdout, stderr } =
            self.command(env!("CARGO_BIN_EXE_palisade"), arguments).output().unwrap();
        assert!(status.success(), "{arguments}: {}", String::from_utf8_lossy(&stderr));
        String::from_utf8(stdout).unwrap()
    }

    /// Runs `palisade`, asserts that it exits with status 1, and returns its standard error.
    #[track_caller]
    pub(crate) fn palisade_fails(&self, arguments: &str) -> String {
        let output = self.command(env!("CARGO_BIN_EXE_palisade"), arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{arguments}: {}", String::from_utf8_lossy(&output.stdout));
        String::from_utf8(output.stderr).unwrap()
    }

    /// Waits until the backup's row in `palisade backup list --json` satisfies `condition`.
    #[track_caller]
    pub(crate) fn wait_for_backup(&self, name: &str, condition: impl Fn(&Value) -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let rows: Vec<Value> = serde_json::from_str(&self.palisade("backup list --json")).unwrap();
            let row = rows.iter().find(|row| row["name"] == name).unwrap();
            if condition(row) {
                return;
            }
            assert!(Instant::now() < deadline, "{row}");
        }
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        drop(self.namespace_holder.kill());
        drop(self.namespace_holder.wait());
    }
}

/// Formats a `[[backup]]` table for restic. `restic_settings` must be empty or end with a comma.
pub(crate) fn backup_table(
    name: &str,
    extra_settings: &str,
    repository: &str,
    restic_settings: &str,
) -> String {
    format!(
        "[[backup]]\nname = \"{name}\"\n{extra_settings}\nevery = \"1h\"\nkeep = {{ last = 2 }}\nverify = false\nprove = {{ every = \"never\" }}\n\
         restic = {{ repository = \"{repository}\", {restic_settings}password = {{ file = \"/etc/palisade/b.pass\" }} }}\n"
    )
}
