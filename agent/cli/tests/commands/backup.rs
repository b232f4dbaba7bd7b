//! Backups by the real restic, and by programs of the administrator.

use std::process::Stdio;

use serde_json::{Value, json};

use crate::backup_host::{Host, backup};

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
