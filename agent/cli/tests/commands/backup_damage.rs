//! Tests with a damaged restic repository, and with a repository that is all that remains of a cluster.
//!
//! A backup is *proven* if it has passed a restore test (`backup prove`). It has *shrunk* if it holds much
//! less data than the one before. Both marks are stored in the repository, so that a new machine can read
//! them.

use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::backup_host::{Host, backup_table};

/// Starts a host whose restore test runs the shell command `check`. With `repository`, the host uses the
/// repository in another host's directory, as a rebuilt machine would.
fn start_host(repository: Option<&Path>, check: &str) -> Host {
    let host = Host::start(&format!(
        "[[backup]]\nname = 'shop'\nworkload = 'db'\nbandwidth = '1GiB'\nprocesses = 2\nprove = {{ folder = '/run/scratch', check = ['/bin/sh', '-c', '{check}'] }}\n\
         restic = {{ repository = '{}/first', paths = ['/run/shop'], password = {{ file = '/etc/palisade/b.pass' }} }}\n",
        repository.unwrap_or(Path::new("DIR")).display()
    ));
    host.create_repository("first");
    host.shell("head -c 3M /dev/urandom >/run/shop/orders; echo kept >/run/shop/note");
    host
}

fn host_with_proven_backup() -> Host {
    let host = start_host(None, "test ! -e /etc/palisade/fails");
    host.palisade("backup run shop");
    host.palisade("backup prove shop");
    host
}

/// Runs `palisade`, and returns its standard output if it succeeds.
fn try_palisade(host: &Host, arguments: &str) -> Option<Vec<u8>> {
    let output = host.command(env!("CARGO_BIN_EXE_palisade"), arguments).output().unwrap();
    if output.status.success() { Some(output.stdout) } else { None }
}

fn proven_backup_ids(host: &Host) -> Vec<String> {
    let backups: Vec<Value> = try_palisade(host, "backup list shop --json")
        .map_or_else(Vec::new, |backups| serde_json::from_slice(&backups).unwrap());
    backups
        .iter()
        .filter(|backup| backup["proven"] == true)
        .map(|backup| backup["id"].as_str().unwrap().to_owned())
        .collect()
}

/// Flips one bit in the first file that `list_command` prints when run in the repository.
fn corrupt_first_file(host: &Host, list_command: &str, seed: usize) {
    let path = host
        .dir
        .path()
        .join("first")
        .join(host.shell(&format!("cd DIR/first; {list_command}")).lines().next().unwrap());
    let mut bytes = fs::read(&path).unwrap();
    let index = seed.wrapping_mul(2_654_435_761) % bytes.len();
    bytes[index] ^= 1;
    fs::write(path, bytes).unwrap();
}

#[test]
#[ignore = "needs root and restic"]
fn backup_listed_as_proven_is_restorable_after_any_damage() {
    let seed: usize = std::env::var("PALISADE_SEED").map_or(1, |seed| seed.parse().unwrap());
    // The largest file in `data` holds the file contents, and the smallest holds the directory trees.
    let list_commands =
        ["ls config", "ls keys/*", "ls snapshots/*", "ls index/*", "ls -S data/*/*", "ls -Sr data/*/*"];
    std::thread::scope(|threads| {
        for (list_command, check_command) in list_commands
            .into_iter()
            .flat_map(|list_command| [(list_command, "prove"), (list_command, "verify")])
        {
            threads.spawn(move || {
                let old_host = host_with_proven_backup();
                assert_eq!(proven_backup_ids(&old_host).len(), 1);
                corrupt_first_file(&old_host, list_command, seed);
                try_palisade(&old_host, &format!("backup {check_command} shop"));
                let new_host = start_host(Some(old_host.dir.path()), "true");
                for (number, id) in
                    [proven_backup_ids(&old_host), proven_backup_ids(&new_host)].concat().iter().enumerate()
                {
                    let restore = format!("restore shop --snapshot {id} --as /run/{number} --yes");
                    assert!(
                        try_palisade(&new_host, &restore).is_some(),
                        "{list_command}, {check_command}, seed {seed}"
                    );
                }
            });
        }
    });
}

#[test]
#[ignore = "needs root and restic"]
fn new_machine_reads_proven_and_shrunk_marks_from_the_repository() {
    let old_host = host_with_proven_backup();
    old_host.shell("touch /etc/palisade/fails");
    old_host.palisade_fails("backup prove shop");
    let new_host = start_host(Some(old_host.dir.path()), "true");
    assert_eq!(
        [proven_backup_ids(&old_host).len(), proven_backup_ids(&new_host).len()],
        [0, 0],
        "the newest proof counts"
    );
    old_host.shell("rm /etc/palisade/fails /run/shop/orders");
    old_host.palisade("backup prove shop");
    old_host.palisade("backup run shop");
    let output = new_host.palisade("restore shop --as /run/copy --yes");
    assert!(
        output.contains("This backup has passed a restore test")
            && output.contains("because it has much less data"),
        "{output}"
    );
    new_host.shell("test -s /run/copy/run/shop/orders");
}

#[test]
#[ignore = "needs root and restic"]
fn damage_is_reported_until_a_verification_passes() {
    let host = host_with_proven_backup();
    host.shell("mv DIR/first/index DIR/lost; mkdir DIR/first/index");
    let output = host.palisade_fails("restore shop --as /run/none --yes");
    assert!(output.contains("rebuild-index") && !output.contains(".go:"), "{output}");
    host.shell("mv DIR/lost/* DIR/first/index");
    host.palisade("backup verify shop");

    corrupt_first_file(&host, "ls -S data/*/*", 1);
    host.palisade_fails("backup verify shop");
    let run = |arguments: &str| host.shell(&format!("{} {arguments} 2>&1", env!("CARGO_BIN_EXE_palisade")));
    assert!(run("backup run shop").contains("may not be restorable"));
    assert!(
        run("restore shop --as /run/left --salvage --yes")
            .contains("missing or incomplete: /run/shop/orders")
    );
    host.shell("cmp /run/shop/note /run/left/run/shop/note");
    host.shell("cd DIR/first; rm $(ls -S data/*/* | head -n 1); restic -r . rebuild-index");
    host.palisade("backup run shop");
    host.palisade("backup verify shop");
    assert!(!run("backup run shop").contains("may not be restorable"));
}

#[test]
#[ignore = "needs root and restic"]
fn restore_test_locks_the_repository_against_pruning() {
    let host = start_host(None, "until test -e /etc/palisade/enough; do sleep 0.1; done");
    host.palisade("backup run shop");
    std::thread::scope(|threads| {
        let mut prove = host.command(env!("CARGO_BIN_EXE_palisade"), "backup prove shop");
        threads.spawn(move || assert!(prove.status().unwrap().success()));
        let output = host.shell(
            "timeout 100 sh -c 'until test -e /run/scratch/.*shop/run/shop/note && ls DIR/first/locks | grep -qv tmp; do sleep 0.1; done' || true
             restic -r DIR/first prune 2>&1 || true; touch /etc/palisade/enough",
        );
        assert!(output.contains("already locked"), "{output}");
    });
    assert_eq!(host.shell("ls DIR/first/locks"), "");
}

#[test]
#[ignore = "needs root and restic"]
fn changed_content_or_repository_damage_revokes_the_proven_mark() {
    let table_for = |name: &str| {
        format!(
            "[[backup]]\nname = '{name}'\nworkload = 'db'\nprove = {{ folder = '/run/scratch' }}\n\
             restic = {{ repository = 'DIR/first', paths = ['/run/shop'], password = {{ file = '/etc/palisade/b.pass' }} }}\n"
        )
    };
    let host = Host::start(&(table_for("shop") + &table_for("other")));
    host.create_repository("first");
    host.shell("head -c 1M /dev/urandom >/run/shop/orders");
    for command in ["run other", "run shop", "prove shop"] {
        host.palisade(&format!("backup {command}"));
    }
    // The tag `palisade-tree` records which content was tested. restic 0.14 has no command that changes the
    // content of a snapshot, so change the tag to create the same mismatch.
    let tag = host.shell("restic -r DIR/first snapshots --json | grep -o 'palisade-tree=[0-9a-f]*'");
    for (from, to, expected) in [(tag.trim(), "palisade-tree=0", 0), ("palisade-tree=0", tag.trim(), 1)] {
        host.shell(&format!("restic -r DIR/first tag --host shop --remove {from} --add {to}"));
        assert_eq!(proven_backup_ids(&host).len(), expected);
    }
    corrupt_first_file(&host, "ls -S data/*/*", 1);
    host.palisade_fails("backup verify other");
    assert_eq!(proven_backup_ids(&host).len(), 0);
}

#[test]
#[ignore = "needs root and restic"]
fn damaged_cache_is_repaired_and_backup_stays_proven() {
    let host = host_with_proven_backup();
    let restore = || {
        // With a single path, Palisade runs its restic commands sequentially. The first command is therefore
        // always the one that reads the damaged cache.
        let words = "restore shop --only /run/shop --as /run/copy --yes";
        let mut restore = host.command(env!("CARGO_BIN_EXE_palisade"), words);
        let output = restore.env("RESTIC_CACHE_DIR", "/run/palisade/cache").output().unwrap();
        (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    host.shell("for file in DIR/cache/*/index/*/*; do head -c $(stat -c %s $file) /dev/zero >/run/zeros; cat /run/zeros >$file; done");
    let attempts =
        [(false, "cache on this host was damaged"), (true, "This backup has passed a restore test")];
    // Since version 0.17, restic replaces a damaged cache file by itself, so the first attempt already
    // succeeds.
    let minor: u32 = host.shell("restic version").split('.').nth(1).unwrap().parse().unwrap();
    for (succeeds, words) in attempts.into_iter().skip(usize::from(minor >= 17)) {
        let (has_succeeded, output) = restore();
        assert!(has_succeeded == succeeds && output.contains(words), "{output}");
    }
}

#[test]
#[ignore = "needs root and restic"]
fn damage_is_tracked_separately_for_rotating_disks() {
    let host = host_with_proven_backup();
    let run = || host.shell(&format!("{} backup run shop 2>&1", env!("CARGO_BIN_EXE_palisade")));
    corrupt_first_file(&host, "ls -S data/*/*", 1);
    host.palisade_fails("backup verify shop");
    host.shell("mv DIR/first DIR/damaged; restic -r DIR/first init");
    host.palisade("backup adopt shop --yes");
    assert!(!run().contains("may not be restorable"));
    host.palisade("backup verify shop");
    host.shell("rm -r DIR/first; mv DIR/damaged DIR/first");
    assert!(run().contains("may not be restorable"));
}

#[test]
#[ignore = "needs root and restic"]
fn partial_backup_is_incomplete_even_if_the_repository_vanishes() {
    let host = host_with_proven_backup();
    // Each read of the file `broken` fails. A wrapper moves the repository away as soon as restic has saved
    // the other files.
    host.shell(&format!(
        r#"touch /run/shop/broken; mount --bind /proc/{}/mem /run/shop/broken
        restic=$(command -v restic); cp $restic DIR/restic
        printf '#!/bin/sh\nDIR/restic "$@"; status=$?; [ $status != 3 ] || mv DIR/first DIR/away; exit $status' >DIR/loses
        chmod +x DIR/loses; mount --bind DIR/loses $restic"#,
        std::process::id()
    ));
    assert!(host.palisade_fails("backup run shop").contains("the backup is incomplete"));
    host.shell("mv DIR/away DIR/first; umount /run/shop/broken");
    let output = host.palisade("restore shop --as /run/copy --yes");
    assert!(output.contains("was skipped, because it is incomplete"), "{output}");
    host.palisade("backup run shop");
    assert_eq!(host.shell("restic -r DIR/first snapshots | grep -c incomplete"), "1\n");
}

#[test]
#[ignore = "needs root and restic"]
fn partial_backup_is_incomplete_even_if_the_job_is_killed() {
    let host = host_with_proven_backup();
    host.shell(&format!(
        r#"touch /run/shop/broken; mount --bind /proc/{}/mem /run/shop/broken
        restic=$(command -v restic); cp $restic DIR/restic
        printf '#!/bin/sh\ncase " $* " in *" tag "*) kill -KILL $PPID; exit; esac; exec DIR/restic "$@"' >DIR/kills
        chmod +x DIR/kills; mount --bind DIR/kills $restic
        ! {} backup run shop; umount --lazy $restic /run/shop/broken"#,
        std::process::id(),
        env!("CARGO_BIN_EXE_palisade")
    ));
    let count_incomplete_tags = || host.shell("restic -r DIR/first snapshots | grep -c incomplete || true");
    assert_eq!(count_incomplete_tags(), "0\n");
    let output = host.palisade("restore shop --as /run/copy --yes");
    assert!(output.contains("was skipped, because it is incomplete"), "{output}");
    host.palisade("backup run shop");
    assert_eq!(count_incomplete_tags(), "1\n");
}

#[test]
#[ignore = "needs root and restic"]
fn incomplete_tag_blocked_by_a_lock_is_added_later() {
    let host = host_with_proven_backup();
    let palisade = env!("CARGO_BIN_EXE_palisade");
    let test_pid = std::process::id();
    let tags = || host.shell("restic -r DIR/first snapshots --no-lock");
    // Each read of the file `broken` fails, so the backup is incomplete. Another restic process holds a lock
    // on the repository meanwhile, which prevents tagging the backup.
    host.shell(&format!(
        "touch /run/shop/broken; mount --bind /proc/{test_pid}/mem /run/shop/broken; mkfifo /run/input
         restic -r DIR/first backup --stdin </run/input >/dev/null &
         exec 8>/run/input; timeout 100 sh -c 'until ls DIR/first/locks | grep -qv tmp; do sleep 0.1; done'
         ! {palisade} backup run shop 8>&-; echo data >&8; exec 8>&-; wait"
    ));
    assert!(!tags().contains("incomplete"));
    host.palisade("backup prove shop");
    assert!(tags().contains("incomplete"));
}

#[test]
#[ignore = "needs root and restic"]
fn empty_directory_on_a_rebuilt_cluster_counts_as_shrunk() {
    let host_with_repository = |repository: &str| {
        Host::start(&backup_table(
            "shop",
            "workload = 'db'",
            repository,
            "paths = ['/run/shop', '/run/data'], ",
        ))
    };
    let old_host = host_with_repository("DIR/first");
    old_host.create_repository("first");
    old_host.shell("mkdir /run/data; echo 1 >/run/data/orders");
    old_host.palisade("backup run shop");
    let new_host = host_with_repository(&format!("{}/first", old_host.dir.path().display()));
    new_host.shell("mkdir /run/data");
    assert!(new_host.palisade("backup run shop").contains("/run/data has lost its content"));
    new_host.palisade("restore shop --as /run/copy --yes");
    new_host.shell("test -s /run/copy/run/data/orders");
}

#[test]
#[ignore = "needs root and restic"]
fn reduced_retention_frees_space_in_a_full_repository() {
    let host =
        Host::start(&backup_table("shop", "workload = 'db'", "DIR/disk/first", "paths = ['/run/shop'], "));
    host.shell("mkdir DIR/disk; mount -t tmpfs -o size=5M tmpfs DIR/disk");
    host.create_repository("disk/first");
    for is_saved in [true, true, false] {
        host.shell("head -c 2M /dev/urandom >/run/shop/orders");
        host.shell(&format!(
            "sed -i 's/last = 2/last = {}/' /etc/palisade/cluster.toml",
            1 + u8::from(is_saved)
        ));
        assert_eq!(try_palisade(&host, "backup run shop --routine").is_some(), is_saved);
    }
    host.palisade("backup run shop");
}

#[test]
#[ignore = "needs root and restic"]
fn restore_does_not_replace_the_audit_log_of_a_running_agent() {
    let host = Host::start(&backup_table("hosts", "cluster = true", "DIR/first", ""));
    host.create_repository("first");
    host.palisade("backup run hosts");
    assert!(host.palisade_fails("restore hosts --replace --yes").contains("the agent is writing to"));
}
