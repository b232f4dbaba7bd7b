//! Tests of making and testing backups, with the real restic and with an administrator's own backup programs.
//!
//! `backup prove` runs a restore test: it restores a backup into a sandbox, and runs a check program there.

use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use crate::backup_host::{Host, backup_table};

#[test]
#[ignore = "needs root and restic"]
fn backup_runs_only_on_the_host_of_its_workload() {
    let for_workload_db = "workload = \"db\"";
    let host = Host::start(
        &[
            backup_table("shop", for_workload_db, "DIR/shop", "paths = [\"/run/shop\"], "),
            backup_table("hosts", "cluster = true", "DIR/shop", ""),
            backup_table("gone", for_workload_db, "DIR/shop", "paths = [\"/run/shop\", \"/run/gone\"], "),
            backup_table("beside", for_workload_db, "/run/repository", "paths = [\"/run/shop\"], "),
        ]
        .concat(),
    );
    let output = host.palisade_fails("backup run shop --routine");
    assert!(output.contains("run `palisade backup run shop --init`"), "{output}");
    let output = host.palisade("backup run shop --init");
    assert!(output.contains("saved 0.0 KiB in snapshot "), "{output}");
    let output = host.palisade_fails("backup run gone");
    assert!(output.contains("nothing was saved: /run/gone is missing"), "{output}");
    let output = host.palisade_fails("backup run beside");
    assert!(output.contains("the repository /run/repository is on the same disk as /run/shop"), "{output}");

    let mut jobs = host.command(env!("CARGO_BIN_EXE_palisade-jobs"), "").spawn().unwrap();
    // A backup that has never run is due at once. The backup `hosts` belongs to no workload, so every host
    // runs it.
    host.wait_for_backup("hosts", |row| row["succeeded_ms"].is_u64());
    host.set_workload_host("b");
    host.wait_for_backup("shop", |row| row["not_here"] == "workload db is running on host b");
    let output = host.palisade_fails("backup run shop --routine");
    assert!(output.contains("workload db is running on host b"), "{output}");
    jobs.kill().unwrap();
    jobs.wait().unwrap();
}

#[test]
#[ignore = "needs root and restic"]
fn damaged_live_restore_record_blocks_only_its_own_backup() {
    let host =
        Host::start(&backup_table("shop", "workload = \"db\"", "DIR/shop", "paths = [\"/run/shop\"], "));
    let records = "/var/lib/palisade/live-restores";
    host.shell(&format!("mkdir -p {records} && echo damaged >{records}/other.json"));
    let output = host.palisade("backup run shop --init");
    assert!(output.contains(" in snapshot "), "{output}");

    host.shell(&format!("mv {records}/other.json {records}/shop.json"));
    let output = host.palisade_fails("backup run shop");
    assert!(output.contains(&format!("cannot be read: {records}/shop.json")), "{output}");
}

#[test]
#[ignore = "needs root and restic"]
fn wrong_password_and_locked_repository_are_reported() {
    let host =
        Host::start(&backup_table("shop", "workload = \"db\"", "DIR/shop", "paths = [\"/run/shop\"], "));
    host.create_repository("shop");
    host.palisade("backup run shop --routine");
    host.palisade("backup run shop --routine");
    let write = |path: &str, text: &str| std::fs::write(host.path(path), text).unwrap();
    write("/etc/palisade/b.pass", "other");
    assert!(
        host.palisade_fails("backup run shop --routine")
            .contains("Check the password in file /etc/palisade/b.pass")
    );
    host.wait_for_backup("shop", |row| row["cause"] == "password");
    // The correct password, with the byte order mark and the line ending of a Windows editor.
    write("/etc/palisade/b.pass", "\u{feff}secret\r\n");

    // Hold a lock with a backup that never ends. The lock carries the host name `b`, and this cluster's host
    // `b` is dead. Palisade must still not remove the lock, because another machine may have the same name.
    host.agent.set_status_field("dead", json!(["b"]));
    let repository = host.dir.path().join("shop");
    let script = format!(
        "hostname b && exec restic --no-cache --password-file /etc/palisade/b.pass --repo {} backup --stdin",
        repository.display()
    );
    let mut lock_holder = host.command("unshare", "--uts sh -c");
    let mut lock_holder =
        lock_holder.arg(script).stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    host.wait_for_backup("shop", |_| {
        palisade_testing::read_dir(repository.join("locks")).unwrap().count() > 0
    });
    let output = host.palisade("backup run shop --routine");
    assert!(output.contains("old backups were not deleted: the repository is locked by process"), "{output}");
    host.wait_for_backup("shop", |row| row["cause"] == "locked");
    lock_holder.kill().unwrap();
    lock_holder.wait().unwrap();
    // Remove the stale lock, which restic would treat as expired after 30 min.
    for lock in palisade_testing::read_dir(repository.join("locks")).unwrap() {
        palisade_testing::remove_file(lock.unwrap().path()).unwrap();
    }
    let output = host.palisade("backup run shop --routine");
    assert!(!output.contains("warning"), "{output}");
    let kept: Vec<Value> = serde_json::from_str(&host.palisade("backup list shop --json")).unwrap();
    assert_eq!(kept.len(), 2);
}

/// The backup program is the manual's example script. This test also checks that a killed restore test leaves
/// no process and no files behind.
#[test]
#[ignore = "needs root and restic"]
fn custom_programs_support_backups_and_sandboxed_restore_tests() {
    let example = include_str!("../../../manual/examples/tar-backup");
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
        host.palisade_fails("backup run shop --routine")
            .contains("exited without an error, but `/bin/sh /run/tar list` shows no new backup")
    );
    write("/run/tar", &example.replace("srv/shop", "run/shop"));
    host.palisade("backup run shop --routine");
    // The check program can use the restored files and a private loopback interface. The sandbox must keep it
    // away from the live data, the repository, the agent, and the servers on the host.
    let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let attempts = [
        "echo spoiled >/run/shop/orders".to_owned(),
        format!("rm {}/*.tar", host.dir.path().display()),
        "mount -o remount,rw /run".to_owned(),
        "echo spoiled >/proc/1/root/run/shop/orders".to_owned(),
        format!("kill -0 {}", std::process::id()),
        "curl --unix-socket /run/palisade/agent.sock http://agent/v1/status".to_owned(),
        format!("bash -c 'echo >/dev/tcp/127.0.0.1/{}'", server.local_addr().unwrap().port()),
    ];
    let attempts = attempts
        .map(|attempt| format!("if ({attempt}) 2>/dev/null; then echo \"could: {attempt}\"; exit 1; fi\n"))
        .concat();
    write(
        "/run/check",
        &format!(
            "{attempts}grep first $PALISADE_FOLDER/run/shop/orders >own-file && mktemp && ip -o address | grep 127.0.0.1"
        ),
    );
    assert!(host.palisade("backup prove shop").starts_with("restored snapshot "));
    assert!(host.palisade("backup list shop").contains("DATA AGE"));
    host.palisade("backup verify shop");

    // The check program's output resembles a timeout and a full disk. Palisade must not derive the cause of
    // the failure from that output.
    write("/run/check", "echo 'table session_timeout is empty: no space left on device' >&2; exit 1");
    assert!(host.palisade_fails("backup prove shop").contains("session_timeout"));
    let record = std::fs::read(host.path("/var/lib/palisade/jobs/prove-shop.json")).unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&record).unwrap()["ended"]["cause"], "other");

    // A file system that the host unmounts must disappear from the sandbox too. A file system that the host
    // mounts later must be read-only in the sandbox.
    host.shell("mount --make-shared /run; mkdir /run/old /run/new; mount -t tmpfs tmpfs /run/old; mkfifo /run/old/pipe");
    write(
        "/run/check",
        "touch ready; while grep -q /run/old /proc/mounts || ! grep -q '/run/new tmpfs ro' /proc/mounts; do sleep 0.05; done\n\
         setsid flock lock sh -c 'touch begun; sleep 1000' & wait",
    );
    let mut restore_test =
        host.command(env!("CARGO_BIN_EXE_palisade-jobs"), "run prove-shop").spawn().unwrap();
    host.wait_for_backup("shop", |_| host.path("/run/scratch/.palisade-prove-shop/ready").exists());
    host.shell("umount /run/old; mount -t tmpfs tmpfs /run/new");
    host.wait_for_backup("shop", |_| host.path("/run/scratch/.palisade-prove-shop/begun").exists());
    let lock = std::fs::File::open(host.path("/run/scratch/.palisade-prove-shop/lock")).unwrap();
    restore_test.kill().unwrap();
    restore_test.wait().unwrap();
    host.wait_for_backup("shop", |row| {
        row["jobs"][0]["failure"].to_string().contains("the last run was interrupted")
            && lock.try_lock().is_ok()
    });
    let mut jobs = host.command(env!("CARGO_BIN_EXE_palisade-jobs"), "").spawn().unwrap();
    host.wait_for_backup("shop", |row| {
        !host.path("/run/scratch/.palisade-prove-shop").exists() && row["jobs"][1]["progress"].is_null()
    });
    jobs.kill().unwrap();
    jobs.wait().unwrap();

    // Retention keeps two of the three earlier backups: the one that passed its restore test, and the one
    // that Palisade did not make.
    host.palisade("backup run shop --routine");
    host.shell("tar -cf DIR/2020-01-01T00:00:00Z.tar /run/shop");
    write("/run/shop/large", &"x".repeat(2 << 20));
    host.palisade("backup run shop --routine");
    assert_eq!(host.palisade("backup list shop --json").matches("\"id\"").count(), 3);
    let output = host.palisade_fails("backup prove shop");
    assert!(
        output.contains("no room: the restored copy needs at least 2.0 MiB, but the limit is 1.0 MiB"),
        "{output}"
    );
    assert!(!host.path("/run/scratch/.palisade-prove-shop").exists());
}

#[test]
#[ignore = "needs root and restic"]
fn hooks_run_and_only_an_unreadable_file_makes_a_backup_incomplete() {
    let hook_settings = "workload = \"db\"\nexclude = [\"*.tmp\"]\nbefore = [\"/bin/sh\", \"/run/before\"]\n\
                  after = [\"/bin/sh\", \"-c\", \"echo $PALISADE_RESULT >>/run/results\"]";
    let host = Host::start(&backup_table(
        "shop",
        hook_settings,
        "DIR/shop",
        "paths = [\"/run/shop\", \"/run/shop/empty\"], ",
    ));
    host.create_repository("shop");
    host.shell("echo 'echo no room >&2; exit 1' >/run/before; touch /run/shop/cache.tmp; cd /run/shop/empty; seq -f %g.a 2000 | xargs touch");
    assert!(
        host.palisade_fails("backup run shop --routine")
            .contains("nothing was saved, because the `before` hook failed: /bin/sh: no room")
    );
    host.shell("echo 'kill -KILL $PPID' >/run/before");
    assert!(host.palisade_fails("backup run shop --routine").contains("the last run was interrupted"));

    // The repository appears only when the `before` hook runs. During the backup, a thread keeps renaming
    // files, like a service that replaces its session files.
    host.shell("mv DIR/shop DIR/asleep; echo 'echo rows >/run/shop/dump; ! test -e DIR/asleep || mv DIR/asleep DIR/shop' >/run/before");
    let sessions = host.path("/run/shop/empty");
    let is_done = AtomicBool::new(false);
    let saved = std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in (1..1_000_000).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                palisade_testing::rename(
                    sessions.join(format!("{number}.a")),
                    sessions.join(format!("{}.a", number + 2000)),
                )
                .unwrap();
            }
        });
        let saved =
            host.command(env!("CARGO_BIN_EXE_palisade"), "backup run shop --routine").output().unwrap();
        is_done.store(true, Ordering::Relaxed);
        saved
    });
    assert!(saved.status.success(), "{}", String::from_utf8_lossy(&saved.stderr));
    assert_eq!(host.shell("cat /run/results"), "failed\ninterrupted\nsaved\n");

    // Each read of this file fails, as on a broken disk.
    host.shell(&format!(
        "touch /run/shop/broken; mount --bind /proc/{}/mem /run/shop/broken",
        std::process::id()
    ));
    let output = host.palisade_fails("backup run shop --routine");
    assert!(output.contains("the backup is incomplete: ") && output.contains("/run/shop/broken"), "{output}");
    let output = host.palisade("restore shop --as /run/copy --yes");
    assert!(
        output.contains("was skipped, because it is incomplete")
            && output.contains("/run/shop was restored to /run/copy/run/shop"),
        "{output}"
    );
    assert_eq!(host.shell("ls /run/copy/run/shop"), "dump\nempty\norders\n");
}
