//! Backups by the real restic, on a host with a mount namespace of its own. The agent's answers are simulated.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::Agent;

/// The longest wait for an expected change, on a busy machine too.
const LIMIT: Duration = Duration::from_secs(30);

/// A host whose data is in memory, and whose repositories are on the disk of this machine.
struct Host {
    dir: TempDir,
    /// Its mount namespace lasts as long as this process.
    first: Child,
    agent: Agent,
}

impl Host {
    fn start(backups: &str) -> Self {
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

    fn runs_workload(&self, on: &str) {
        let here = if on == "a" { "running" } else { "stopped" };
        self.agent.says(
            "workloads",
            json!([{ "name": "db", "id": 1, "desired": "running", "on": [on], "here": here }]),
        );
    }

    /// A path of the host, as this process reaches it.
    fn path(&self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.first.id()).into()
    }

    fn command(&self, program: &str, arguments: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["-m", "-t", &self.first.id().to_string(), program]).args(arguments.split_whitespace());
        command.env("RESTIC_CACHE_DIR", self.dir.path().join("cache"));
        command
    }

    /// The output of a command that must succeed.
    #[track_caller]
    fn palisade(&self, arguments: &str) -> String {
        let Output { status, stdout, stderr } =
            self.command(env!("CARGO_BIN_EXE_palisade"), arguments).output().unwrap();
        assert!(status.success(), "{arguments}: {}", String::from_utf8_lossy(&stderr));
        String::from_utf8(stdout).unwrap()
    }

    /// The message of a command that must fail.
    #[track_caller]
    fn refused(&self, arguments: &str) -> String {
        let output = self.command(env!("CARGO_BIN_EXE_palisade"), arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{arguments}: {}", String::from_utf8_lossy(&output.stdout));
        String::from_utf8(output.stderr).unwrap()
    }

    /// What `palisade backup list` says of a backup, once it is so.
    #[track_caller]
    fn waits(&self, name: &str, there: impl Fn(&Value) -> bool) {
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

fn backup(name: &str, saves: &str, repository: &str, paths: &str) -> String {
    format!(
        "[[backup]]\nname = \"{name}\"\n{saves}\nevery = \"1h\"\nkeep = {{ last = 2 }}\nverify = false\nprove = {{ every = \"never\" }}\n\
         restic = {{ repository = \"{repository}\", {paths}password = {{ file = \"/etc/palisade/b.pass\" }} }}\n"
    )
}

#[test]
fn a_backup_is_made_on_the_host_that_runs_the_workload() {
    let of_db = "workload = \"db\"";
    let host = Host::start(
        &[
            backup("shop", of_db, "DIR/shop", "paths = [\"/run/shop\"], "),
            backup("hosts", "cluster = true", "DIR/shop", ""),
            backup("gone", of_db, "DIR/shop", "paths = [\"/run/shop\", \"/run/gone\"], "),
            backup("beside", of_db, "/run/repository", "paths = [\"/run/shop\"], "),
        ]
        .concat(),
    );
    let said = host.refused("backup run shop");
    assert!(said.contains("run `palisade backup run shop --init`"), "{said}");
    let said = host.palisade("backup run shop --init");
    assert!(said.contains("saved 0.0 KiB in snapshot "), "{said}");
    let said = host.refused("backup run gone");
    assert!(said.contains("nothing was saved: /run/gone is missing"), "{said}");
    let said = host.refused("backup run beside");
    assert!(said.contains("the repository /run/repository is on the same disk as /run/shop"), "{said}");

    let mut jobs = host.command(env!("CARGO_BIN_EXE_palisade-jobs"), "").spawn().unwrap();
    // A backup that was never made is due, and each host saves itself under a name of its own.
    host.waits("hosts", |row| row["succeeded_ms"].is_u64());
    host.runs_workload("b");
    host.waits("shop", |row| row["not_here"] == "workload db runs on host b");
    let said = host.refused("backup run shop");
    assert!(said.contains("workload db runs on host b"), "{said}");
    jobs.kill().unwrap();
    jobs.wait().unwrap();
}

#[test]
fn a_restore_overwrites_nothing() {
    let host = Host::start(&backup("shop", "workload = \"db\"", "DIR/shop", "paths = [\"/run/shop\"], "));
    host.palisade("backup run shop --init");
    let read = |path: &str| std::fs::read_to_string(host.path(path)).unwrap_or_default();
    std::fs::write(host.path("/run/shop/orders"), "second").unwrap();

    host.runs_workload("b");
    let said = host.refused("restore shop --replace --yes");
    assert!(said.contains("workload db is running on b. Run this command there"), "{said}");
    host.palisade("restore shop --as /run/other --yes");
    assert_eq!([read("/run/other/run/shop/orders"), read("/run/shop/orders")], ["first\n", "second"]);
    let said = host.refused("restore shop --as /run/other --yes");
    assert!(
        said.contains("/run/other/run/shop exists, and was not changed. Choose an empty directory"),
        "{said}"
    );

    host.agent.says("workloads", json!([]));
    let said = host.refused("restore shop --yes");
    assert!(said.contains("/run/shop exists, and was not changed"), "{said}");
    let said = host.refused("restore shop --yes --replace --at 2020-01-01T00:00Z");
    assert!(said.contains("the oldest backup is from 20"), "{said}");
    let said = host.refused("restore shop --yes --replace --only /run/else");
    assert!(said.contains("/run/else is not a part of the backup, which has /run/shop"), "{said}");
    for arguments in ["--only /run/shop/orders", ""] {
        std::fs::write(host.path("/run/shop/orders"), "second").unwrap();
        let said = host.palisade(&format!("restore shop --replace --yes {arguments}"));
        assert_eq!(read("/run/shop/orders"), "first\n");
        let kept =
            said.lines().find_map(|line| line.trim().strip_prefix("The present files are kept as ")).unwrap();
        assert!(read(kept) == "second" || read(&format!("{kept}/orders")) == "second", "{said}");
        assert!(host.path("/run/shop/empty").is_dir());
    }
    // A mount point stays where it is.
    assert!(host.command("mount", "-t tmpfs tmpfs /run/shop").status().unwrap().success());
    std::fs::write(host.path("/run/shop/orders"), "third").unwrap();
    let said = host.palisade("restore shop --replace --yes");
    let kept =
        said.lines().find_map(|line| line.trim().strip_prefix("The present files are kept as ")).unwrap();
    assert_eq!([read("/run/shop/orders"), read(&format!("{kept}/orders"))], ["first\n", "third"]);
    let left = std::fs::read_dir(host.path("/run/shop")).unwrap().count();
    assert_eq!(left, 3, "orders, empty, and what was there before");
}

#[test]
fn each_trouble_with_a_repository_is_named_and_the_next_run_goes_on() {
    let host = Host::start(&backup("shop", "workload = \"db\"", "DIR/shop", "paths = [\"/run/shop\"], "));
    host.palisade("backup run shop --init");
    let write = |path: &str, text: &str| std::fs::write(host.path(path), text).unwrap();
    write("/etc/palisade/b.pass", "other");
    assert!(host.refused("backup run shop").contains("Check the password in file /etc/palisade/b.pass"));
    host.waits("shop", |row| row["cause"] == "password");
    // As an editor of Windows saves it.
    write("/etc/palisade/b.pass", "\u{feff}secret\r\n");

    // A backup of host b, which never ends, holds a lock.
    let repository = host.dir.path().join("shop");
    let script = format!(
        "hostname b && exec restic --no-cache --password-file /etc/palisade/b.pass --repo {} backup --stdin",
        repository.display()
    );
    let mut other = host.command("unshare", "--uts sh -c");
    let mut other = other.arg(script).stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    host.waits("shop", |_| std::fs::read_dir(repository.join("locks")).unwrap().count() > 0);
    let said = host.palisade("backup run shop");
    assert!(said.contains("old backups were not deleted: the repository is locked by process"), "{said}");
    host.waits("shop", |row| row["cause"] == "locked");
    other.kill().unwrap();
    other.wait().unwrap();
    host.agent.says("dead", json!(["b"]));
    let said = host.palisade("backup run shop");
    assert!(!said.contains("warning"), "{said}");
    let kept: Vec<Value> = serde_json::from_str(&host.palisade("backup list shop --json")).unwrap();
    assert_eq!(kept.len(), 2);
}

/// The example of the manual.
#[test]
fn own_programs_save_and_restore_and_nothing_outlasts_a_killed_proof() {
    let manual = include_str!("../../../BACKUPS.md");
    let example = manual.split("```sh\n#!/bin/sh\n").nth(1).unwrap().split("```").next().unwrap();
    let programs = ["save", "list", "restore", "delete", "verify"]
        .map(|verb| format!("{verb} = [\"/bin/sh\", \"/run/tar\", \"{verb}\"]"));
    let host = Host::start(&format!(
        "[[backup]]\nname = \"shop\"\nworkload = \"db\"\nkeep = {{ last = 1 }}\n\
         prove = {{ check = [\"/bin/sh\", \"/run/check\"], space = \"1MiB\", folder = \"/run/scratch\" }}\n\
         command = {{ repository = \"DIR\", paths = [\"/run/shop\"], {} }}\n",
        programs.join(", ")
    ));
    let write = |path: &str, text: &str| std::fs::write(host.path(path), text).unwrap();
    write("/run/tar", "exit 0");
    assert!(
        host.refused("backup run shop")
            .contains("has ended without an error, but `/bin/sh /run/tar list` shows no new backup")
    );
    write("/run/tar", &example.replace("srv/shop", "run/shop"));
    host.palisade("backup run shop");
    // The check has the restored files, and no network but its own loopback.
    write(
        "/run/check",
        "grep first $PALISADE_FOLDER/run/shop/orders && test $(ip -o link | wc -l) = $(ip -o link | grep -c 'lo:\\|state DOWN')",
    );
    assert!(host.palisade("backup prove shop").starts_with("restored snapshot "));
    assert!(host.palisade("backup list shop").contains("AGE OF THE DATA"));
    host.palisade("backup verify shop");

    write("/run/check", "setsid sleep 1000 & echo $! >/run/child; kill -KILL $PPID");
    assert!(host.refused("backup prove shop").contains("the last run was interrupted"));
    assert!(host.path("/run/scratch/prove-shop/run/shop/orders").exists());
    let child = format!("/proc/{}/environ", std::fs::read_to_string(host.path("/run/child")).unwrap().trim());
    let mut jobs = host.command(env!("CARGO_BIN_EXE_palisade-jobs"), "").spawn().unwrap();
    host.waits("shop", |_| {
        !host.path("/run/scratch/prove-shop").exists() && std::fs::read(&child).unwrap_or_default().is_empty()
    });
    jobs.kill().unwrap();
    jobs.wait().unwrap();

    write("/run/shop/large", &"x".repeat(2 << 20));
    host.palisade("backup run shop");
    assert_eq!(host.palisade("backup list shop --json").matches("\"id\"").count(), 1);
    let said = host.refused("backup prove shop");
    assert!(
        said.contains("no room: the restored copy needs at least 2.0 MiB, and may take 1.0 MiB"),
        "{said}"
    );
    assert!(!host.path("/run/scratch/prove-shop").exists());
}
