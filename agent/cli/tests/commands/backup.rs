//! Backups by the real restic, and by programs of the administrator.

use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use crate::backup_host::{Host, backup};

#[test]
#[ignore = "needs root and restic"]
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
    let said = host.refused("backup run shop --routine");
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
    let said = host.refused("backup run shop --routine");
    assert!(said.contains("workload db runs on host b"), "{said}");
    jobs.kill().unwrap();
    jobs.wait().unwrap();
}

#[test]
#[ignore = "needs root and restic"]
fn a_damaged_record_of_a_live_restore_holds_back_only_its_own_backup() {
    let host = Host::start(&backup("shop", "workload = \"db\"", "DIR/shop", "paths = [\"/run/shop\"], "));
    let records = "/var/lib/palisade/live-restores";
    host.shell(&format!("mkdir -p {records} && echo damaged >{records}/other.json"));
    let said = host.palisade("backup run shop --init");
    assert!(said.contains(" in snapshot "), "{said}");

    host.shell(&format!("mv {records}/other.json {records}/shop.json"));
    let said = host.refused("backup run shop");
    assert!(said.contains(&format!("cannot be read: {records}/shop.json")), "{said}");
}

#[test]
#[ignore = "needs root and restic"]
fn each_trouble_with_a_repository_is_named_and_the_next_run_goes_on() {
    let host = Host::start(&backup("shop", "workload = \"db\"", "DIR/shop", "paths = [\"/run/shop\"], "));
    host.create_repository("shop");
    host.palisade("backup run shop --routine");
    host.palisade("backup run shop --routine");
    let write = |path: &str, text: &str| std::fs::write(host.path(path), text).unwrap();
    write("/etc/palisade/b.pass", "other");
    assert!(
        host.refused("backup run shop --routine").contains("Check the password in file /etc/palisade/b.pass")
    );
    host.waits("shop", |row| row["cause"] == "password");
    // As an editor of Windows saves it.
    write("/etc/palisade/b.pass", "\u{feff}secret\r\n");

    // A backup that never ends holds a lock. Its host is called b, as a dead host of this cluster is.
    host.agent.says("dead", json!(["b"]));
    let repository = host.dir.path().join("shop");
    let script = format!(
        "hostname b && exec restic --no-cache --password-file /etc/palisade/b.pass --repo {} backup --stdin",
        repository.display()
    );
    let mut other = host.command("unshare", "--uts sh -c");
    let mut other = other.arg(script).stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    host.waits("shop", |_| palisade_testing::read_dir(repository.join("locks")).unwrap().count() > 0);
    let said = host.palisade("backup run shop --routine");
    assert!(said.contains("old backups were not deleted: the repository is locked by process"), "{said}");
    host.waits("shop", |row| row["cause"] == "locked");
    other.kill().unwrap();
    other.wait().unwrap();
    // As restic does after 30 min.
    for lock in palisade_testing::read_dir(repository.join("locks")).unwrap() {
        palisade_testing::remove_file(lock.unwrap().path()).unwrap();
    }
    let said = host.palisade("backup run shop --routine");
    assert!(!said.contains("warning"), "{said}");
    let kept: Vec<Value> = serde_json::from_str(&host.palisade("backup list shop --json")).unwrap();
    assert_eq!(kept.len(), 2);
}

/// The example of the manual.
#[test]
#[ignore = "needs root and restic"]
fn own_programs_save_and_restore_and_nothing_outlasts_a_killed_proof() {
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
        host.refused("backup run shop --routine")
            .contains("has ended without an error, but `/bin/sh /run/tar list` shows no new backup")
    );
    write("/run/tar", &example.replace("srv/shop", "run/shop"));
    host.palisade("backup run shop --routine");
    // The check has the restored files and a loopback of its own. It reaches neither the live data, the repository, the agent nor a server.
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
    assert!(host.palisade("backup list shop").contains("AGE OF THE DATA"));
    host.palisade("backup verify shop");

    // The words of an administrator's program never decide the cause.
    write("/run/check", "echo 'table session_timeout is empty: no space left on device' >&2; exit 1");
    assert!(host.refused("backup prove shop").contains("session_timeout"));
    let record = std::fs::read(host.path("/var/lib/palisade/jobs/prove-shop.json")).unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&record).unwrap()["ended"]["cause"], "other");

    // A file system that the host unmounts does not stay mounted in the sandbox, and a new one is read-only there.
    host.shell("mount --make-shared /run; mkdir /run/old /run/new; mount -t tmpfs tmpfs /run/old; mkfifo /run/old/pipe");
    write(
        "/run/check",
        "touch ready; while grep -q /run/old /proc/mounts || ! grep -q '/run/new tmpfs ro' /proc/mounts; do sleep 0.05; done\n\
         setsid flock lock sh -c 'touch begun; sleep 1000' & wait",
    );
    let mut proof = host.command(env!("CARGO_BIN_EXE_palisade-jobs"), "run prove-shop").spawn().unwrap();
    host.waits("shop", |_| host.path("/run/scratch/.palisade-prove-shop/ready").exists());
    host.shell("umount /run/old; mount -t tmpfs tmpfs /run/new");
    host.waits("shop", |_| host.path("/run/scratch/.palisade-prove-shop/begun").exists());
    let lock = std::fs::File::open(host.path("/run/scratch/.palisade-prove-shop/lock")).unwrap();
    proof.kill().unwrap();
    proof.wait().unwrap();
    host.waits("shop", |row| {
        row["jobs"][0]["failure"].to_string().contains("the last run was interrupted")
            && lock.try_lock().is_ok()
    });
    let mut jobs = host.command(env!("CARGO_BIN_EXE_palisade-jobs"), "").spawn().unwrap();
    host.waits("shop", |row| {
        !host.path("/run/scratch/.palisade-prove-shop").exists() && row["jobs"][1]["progress"].is_null()
    });
    jobs.kill().unwrap();
    jobs.wait().unwrap();

    // Of the three earlier backups, the proven one stays, and the one that Palisade has not made.
    host.palisade("backup run shop --routine");
    host.shell("tar -cf DIR/2020-01-01T00:00:00Z.tar /run/shop");
    write("/run/shop/large", &"x".repeat(2 << 20));
    host.palisade("backup run shop --routine");
    assert_eq!(host.palisade("backup list shop --json").matches("\"id\"").count(), 3);
    let said = host.refused("backup prove shop");
    assert!(
        said.contains("no room: the restored copy needs at least 2.0 MiB, and may take 1.0 MiB"),
        "{said}"
    );
    assert!(!host.path("/run/scratch/.palisade-prove-shop").exists());
}

#[test]
#[ignore = "needs root and restic"]
fn programs_run_around_a_backup_and_only_a_file_that_cannot_be_read_makes_it_incomplete() {
    let around = "workload = \"db\"\nexclude = [\"*.tmp\"]\nbefore = [\"/bin/sh\", \"/run/before\"]\n\
                  after = [\"/bin/sh\", \"-c\", \"echo $PALISADE_RESULT >>/run/results\"]";
    let host =
        Host::start(&backup("shop", around, "DIR/shop", "paths = [\"/run/shop\", \"/run/shop/empty\"], "));
    host.create_repository("shop");
    host.shell("echo 'echo no room >&2; exit 1' >/run/before; touch /run/shop/cache.tmp; cd /run/shop/empty; seq -f %g.a 2000 | xargs touch");
    assert!(
        host.refused("backup run shop --routine")
            .contains("nothing was saved, because `before` has failed: /bin/sh: no room")
    );
    host.shell("echo 'kill -KILL $PPID' >/run/before");
    assert!(host.refused("backup run shop --routine").contains("the last run was interrupted"));

    // The repository is there only after `before`. A service replaces its session files all the time.
    host.shell("mv DIR/shop DIR/asleep; echo 'echo rows >/run/shop/dump; ! test -e DIR/asleep || mv DIR/asleep DIR/shop' >/run/before");
    let (sessions, is_done) = (host.path("/run/shop/empty"), AtomicBool::new(false));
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
    let said = host.refused("backup run shop --routine");
    assert!(said.contains("the backup is incomplete: ") && said.contains("/run/shop/broken"), "{said}");
    let said = host.palisade("restore shop --as /run/copy --yes");
    assert!(
        said.contains("is passed over, because it is incomplete")
            && said.contains("the copy of /run/shop is /run/copy/run/shop"),
        "{said}"
    );
    assert_eq!(host.shell("ls /run/copy/run/shop"), "dump\nempty\norders\n");
}
