//! A host with a mount namespace of its own, for backups and restores. The agent is a fake.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::Agent;

/// The longest wait for an expected change, on a busy machine too.
const LIMIT: Duration = Duration::from_secs(120);

/// A host whose data is in memory, and whose repositories are on the disk of this machine.
pub(crate) struct Host {
    pub(crate) dir: TempDir,
    /// Its mount namespace lasts as long as this process.
    first: Child,
    pub(crate) agent: Agent,
}

impl Host {
    pub(crate) fn start(backups: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().display();
        let settings = format!(
            "[cluster]\nname = \"t\"\nkeys = [ {{ id = 1, file = \"/etc/palisade/cluster.key\" }} ]\n\
             [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:1\"]\n\
             [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:2\"]\n\
             [[workload]]\nid = 1\nname = \"db\"\nhosts = [\"a\", \"b\"]\nsystemd = {{ unit = \"db.service\" }}\n{}",
            backups.replace("DIR", &at.to_string())
        );
        let script = format!(
            "mount -t tmpfs tmpfs /run && mkdir -p /run/palisade /run/etc /run/var/journal /run/shop/empty /var/lib/palisade /etc/palisade && \
             mount --bind {at} /run/palisade && mount --bind /run/etc /etc/palisade && mount --bind /run/var /var/lib/palisade && \
             echo secret >/etc/palisade/b.pass && echo key >/etc/palisade/cluster.key && chmod 600 /etc/palisade/* && \
             echo first >/run/shop/orders && echo ready && exec sleep 1000"
        );
        let mut first = Command::new("unshare");
        let mut first = first.args(["-m", "sh", "-c", &script]).stdout(Stdio::piped()).spawn().unwrap();
        let mut ready = String::new();
        BufReader::new(first.stdout.take().unwrap()).read_line(&mut ready).unwrap();
        assert_eq!(ready, "ready\n");
        let agent = Agent::start(&dir.path().join("agent.sock"));
        let host = Self { dir, first, agent };
        host.runs_workload("a");
        std::fs::write(host.path("/etc/palisade/cluster.toml"), settings).unwrap();
        host
    }

    pub(crate) fn runs_workload(&self, on: &str) {
        let here = if on == "a" { "running" } else { "stopped" };
        self.agent.says(
            "workloads",
            json!([{ "name": "db", "id": 1, "desired": "running", "on": [on], "here": here }]),
        );
    }

    /// Makes an empty repository of restic below `DIR`, which opens faster than one that restic has made.
    pub(crate) fn create_repository(&self, name: &str) {
        let sample = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/backups/quick-restic");
        self.shell(&format!(
            "cp -r {sample} DIR/{name} && cd DIR/{name} && mkdir data index locks snapshots"
        ));
    }

    /// The output of a script that must succeed. Its restic has the password.
    #[track_caller]
    pub(crate) fn shell(&self, script: &str) -> String {
        let script = script.replace("DIR", &self.dir.path().to_string_lossy());
        let output =
            self.command("sh", "-ec").arg(&script).env("RESTIC_PASSWORD", "secret").output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// A path of the host, as this process reaches it.
    pub(crate) fn path(&self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.first.id()).into()
    }

    pub(crate) fn command(&self, program: &str, arguments: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["-m", "-t", &self.first.id().to_string(), program]).args(arguments.split_whitespace());
        command.env("RESTIC_CACHE_DIR", self.dir.path().join("cache"));
        command
    }

    /// The output of a command that must succeed.
    #[track_caller]
    pub(crate) fn palisade(&self, arguments: &str) -> String {
        let Output { status, stdout, stderr } =
            self.command(env!("CARGO_BIN_EXE_palisade"), arguments).output().unwrap();
        assert!(status.success(), "{arguments}: {}", String::from_utf8_lossy(&stderr));
        String::from_utf8(stdout).unwrap()
    }

    /// The message of a command that must fail.
    #[track_caller]
    pub(crate) fn refused(&self, arguments: &str) -> String {
        let output = self.command(env!("CARGO_BIN_EXE_palisade"), arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{arguments}: {}", String::from_utf8_lossy(&output.stdout));
        String::from_utf8(output.stderr).unwrap()
    }

    /// What `palisade backup list` says of a backup, once it is so.
    #[track_caller]
    pub(crate) fn waits(&self, name: &str, there: impl Fn(&Value) -> bool) {
        let end = Instant::now() + LIMIT;
        loop {
            let rows: Vec<Value> = serde_json::from_str(&self.palisade("backup list --json")).unwrap();
            let row = rows.iter().find(|row| row["name"] == name).unwrap();
            if there(row) {
                return;
            }
            assert!(Instant::now() < end, "{row}");
        }
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        drop(self.first.kill());
        drop(self.first.wait());
    }
}

pub(crate) fn backup(name: &str, saves: &str, repository: &str, paths: &str) -> String {
    format!(
        "[[backup]]\nname = \"{name}\"\n{saves}\nevery = \"1h\"\nkeep = {{ last = 2 }}\nverify = false\nprove = {{ every = \"never\" }}\n\
         restic = {{ repository = \"{repository}\", {paths}password = {{ file = \"/etc/palisade/b.pass\" }} }}\n"
    )
}
