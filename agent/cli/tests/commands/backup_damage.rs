//! A repository that is damaged, or that is all that is left, with the real restic.

use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::backup_host::{Host, backup};

/// `repository`: the folder of another host, of which this one has nothing else.
fn host(repository: Option<&Path>, check: &str) -> Host {
    let host = Host::start(&format!(
        "[[backup]]\nname = 'shop'\nworkload = 'db'\nbandwidth = '1GiB'\nprocesses = 2\nprove = {{ folder = '/run/scratch', check = ['/bin/sh', '-c', '{check}'] }}\n\
         restic = {{ repository = '{}/first', paths = ['/run/shop'], password = {{ file = '/etc/palisade/b.pass' }} }}\n",
        repository.unwrap_or(Path::new("DIR")).display()
    ));
    host.create_repository("first");
    host.shell("head -c 3M /dev/urandom >/run/shop/orders; echo kept >/run/shop/note");
    host
}

fn proven_host() -> Host {
    let host = host(None, "test ! -e /etc/palisade/fails");
    host.palisade("backup run shop");
    host.palisade("backup prove shop");
    host
}

/// The standard output of a command, if it succeeds.
fn tried(host: &Host, arguments: &str) -> Option<Vec<u8>> {
    let output = host.command(env!("CARGO_BIN_EXE_palisade"), arguments).output().unwrap();
    output.status.success().then_some(output.stdout)
}

fn proven(host: &Host) -> Vec<String> {
    let all: Vec<Value> = tried(host, "backup list shop --json")
        .map_or_else(Vec::new, |all| serde_json::from_slice(&all).unwrap());
    all.iter().filter(|one| one["proven"] == true).map(|one| one["id"].as_str().unwrap().to_owned()).collect()
}

/// Changes one byte of the first file that this command lists in the repository.
fn spoil(host: &Host, list: &str, seed: usize) {
    let path = host
        .dir
        .path()
        .join("first")
        .join(host.shell(&format!("cd DIR/first; {list}")).lines().next().unwrap());
    let mut bytes = fs::read(&path).unwrap();
    let at = seed.wrapping_mul(2_654_435_761) % bytes.len();
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
}

#[test]
#[ignore = "needs root and restic"]
fn after_any_damage_a_new_machine_can_restore_what_is_called_proven() {
    let seed: usize = std::env::var("PALISADE_SEED").map_or(1, |seed| seed.parse().unwrap());
    // The largest file of `data` has the content, and the smallest one the directories.
    let kinds =
        ["ls config", "ls keys/*", "ls snapshots/*", "ls index/*", "ls -S data/*/*", "ls -Sr data/*/*"];
    std::thread::scope(|threads| {
        for (kind, reading) in kinds.into_iter().flat_map(|kind| [(kind, "prove"), (kind, "verify")]) {
            threads.spawn(move || {
                let old = proven_host();
                assert_eq!(proven(&old).len(), 1);
                spoil(&old, kind, seed);
                tried(&old, &format!("backup {reading} shop"));
                let new = host(Some(old.dir.path()), "true");
                for (number, id) in [proven(&old), proven(&new)].concat().iter().enumerate() {
                    let restore = format!("restore shop --snapshot {id} --as /run/{number} --yes");
                    assert!(tried(&new, &restore).is_some(), "{kind}, {reading}, seed {seed}");
                }
            });
        }
    });
}

#[test]
#[ignore = "needs root and restic"]
fn the_repository_alone_says_what_is_proven_and_what_has_shrunk() {
    let old = proven_host();
    old.shell("touch /etc/palisade/fails");
    old.refused("backup prove shop");
    let new = host(Some(old.dir.path()), "true");
    assert_eq!([proven(&old).len(), proven(&new).len()], [0, 0], "the newest proof counts");
    old.shell("rm /etc/palisade/fails /run/shop/orders");
    old.palisade("backup prove shop");
    old.palisade("backup run shop");
    let said = new.palisade("restore shop --as /run/copy --yes");
    assert!(
        said.contains("This backup has passed a restore test")
            && said.contains("because it has much less data"),
        "{said}"
    );
    new.shell("test -s /run/copy/run/shop/orders");
}

#[test]
#[ignore = "needs root and restic"]
fn damage_is_named_with_its_repair_until_a_check_has_passed() {
    let host = proven_host();
    host.shell("mv DIR/first/index DIR/lost; mkdir DIR/first/index");
    let said = host.refused("restore shop --as /run/none --yes");
    assert!(said.contains("rebuild-index") && !said.contains(".go:"), "{said}");
    host.shell("mv DIR/lost/* DIR/first/index");
    host.palisade("backup verify shop");

    spoil(&host, "ls -S data/*/*", 1);
    host.refused("backup verify shop");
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
fn no_host_prunes_during_a_proof() {
    let host = host(None, "until test -e /etc/palisade/enough; do sleep 0.1; done");
    host.palisade("backup run shop");
    std::thread::scope(|threads| {
        let mut prove = host.command(env!("CARGO_BIN_EXE_palisade"), "backup prove shop");
        threads.spawn(move || assert!(prove.status().unwrap().success()));
        let said = host.shell(
            "timeout 100 sh -c 'until test -e /run/scratch/.*shop/run/shop/note && ls DIR/first/locks | grep -qv tmp; do sleep 0.1; done' || true
             restic -r DIR/first prune 2>&1 || true; touch /etc/palisade/enough",
        );
        assert!(said.contains("already locked"), "{said}");
    });
    assert_eq!(host.shell("ls DIR/first/locks"), "");
}

#[test]
#[ignore = "needs root and restic"]
fn a_proof_ends_with_other_content_and_with_damage_that_another_backup_finds() {
    let backup = |name: &str| {
        format!(
            "[[backup]]\nname = '{name}'\nworkload = 'db'\nprove = {{ folder = '/run/scratch' }}\n\
             restic = {{ repository = 'DIR/first', paths = ['/run/shop'], password = {{ file = '/etc/palisade/b.pass' }} }}\n"
        )
    };
    let host = Host::start(&(backup("shop") + &backup("other")));
    host.create_repository("first");
    host.shell("head -c 1M /dev/urandom >/run/shop/orders");
    for command in ["run other", "run shop", "prove shop"] {
        host.palisade(&format!("backup {command}"));
    }
    // restic 0.14 cannot repair a snapshot, so the tag changes instead of the content.
    let tag = host.shell("restic -r DIR/first snapshots --json | grep -o 'palisade-tree=[0-9a-f]*'");
    for (from, to, expected) in [(tag.trim(), "palisade-tree=0", 0), ("palisade-tree=0", tag.trim(), 1)] {
        host.shell(&format!("restic -r DIR/first tag --host shop --remove {from} --add {to}"));
        assert_eq!(proven(&host).len(), expected);
    }
    spoil(&host, "ls -S data/*/*", 1);
    host.refused("backup verify other");
    assert_eq!(proven(&host).len(), 0);
}

#[test]
#[ignore = "needs root and restic"]
fn a_damaged_cache_is_repaired_and_costs_no_proof() {
    let host = proven_host();
    let restore = || {
        // For one path, restic's commands run one after the other, so the first one meets the damage.
        let words = "restore shop --only /run/shop --as /run/copy --yes";
        let mut restore = host.command(env!("CARGO_BIN_EXE_palisade"), words);
        let output = restore.env("RESTIC_CACHE_DIR", "/run/palisade/cache").output().unwrap();
        (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    host.shell("for file in DIR/cache/*/index/*/*; do head -c $(stat -c %s $file) /dev/zero >/run/zeros; cat /run/zeros >$file; done");
    let attempts =
        [(false, "cache on this host was damaged"), (true, "This backup has passed a restore test")];
    // From version 0.17 on, restic fetches a damaged file of its cache again by itself.
    let minor: u32 = host.shell("restic version").split('.').nth(1).unwrap().parse().unwrap();
    for (succeeds, words) in attempts.into_iter().skip(usize::from(minor >= 17)) {
        let (has_succeeded, said) = restore();
        assert!(has_succeeded == succeeds && said.contains(words), "{said}");
    }
}

#[test]
#[ignore = "needs root and restic"]
fn damage_stays_with_its_disk_while_disks_take_turns() {
    let host = proven_host();
    let run = || host.shell(&format!("{} backup run shop 2>&1", env!("CARGO_BIN_EXE_palisade")));
    spoil(&host, "ls -S data/*/*", 1);
    host.refused("backup verify shop");
    host.shell("mv DIR/first DIR/damaged; restic -r DIR/first init");
    host.palisade("backup adopt shop --yes");
    assert!(!run().contains("may not be restorable"));
    host.palisade("backup verify shop");
    host.shell("rm -r DIR/first; mv DIR/damaged DIR/first");
    assert!(run().contains("may not be restorable"));
}

#[test]
#[ignore = "needs root and restic"]
fn a_partial_backup_is_incomplete_also_if_its_repository_is_lost_in_that_run() {
    let host = proven_host();
    // Each read of this file fails. The repository vanishes as soon as restic has saved the others.
    host.shell(&format!(
        r#"touch /run/shop/broken; mount --bind /proc/{}/mem /run/shop/broken
        restic=$(command -v restic); cp $restic DIR/restic
        printf '#!/bin/sh\nDIR/restic "$@"; status=$?; [ $status != 3 ] || mv DIR/first DIR/away; exit $status' >DIR/loses
        chmod +x DIR/loses; mount --bind DIR/loses $restic"#,
        std::process::id()
    ));
    assert!(host.refused("backup run shop").contains("the backup is incomplete"));
    host.shell("mv DIR/away DIR/first; umount /run/shop/broken");
    let said = host.palisade("restore shop --as /run/copy --yes");
    assert!(said.contains("is passed over, because it is incomplete"), "{said}");
    host.palisade("backup run shop");
    assert_eq!(host.shell("restic -r DIR/first snapshots | grep -c incomplete"), "1\n");
}

#[test]
#[ignore = "needs root and restic"]
fn a_partial_backup_is_incomplete_also_if_its_job_is_killed_before_the_mark() {
    let host = proven_host();
    host.shell(&format!(
        r#"touch /run/shop/broken; mount --bind /proc/{}/mem /run/shop/broken
        restic=$(command -v restic); cp $restic DIR/restic
        printf '#!/bin/sh\ncase " $* " in *" tag "*) kill -KILL $PPID; exit; esac; exec DIR/restic "$@"' >DIR/kills
        chmod +x DIR/kills; mount --bind DIR/kills $restic
        ! {} backup run shop; umount --lazy $restic /run/shop/broken"#,
        std::process::id(),
        env!("CARGO_BIN_EXE_palisade")
    ));
    let marked = || host.shell("restic -r DIR/first snapshots | grep -c incomplete || true");
    assert_eq!(marked(), "0\n");
    let said = host.palisade("restore shop --as /run/copy --yes");
    assert!(said.contains("is passed over, because it is incomplete"), "{said}");
    host.palisade("backup run shop");
    assert_eq!(marked(), "1\n");
}

#[test]
#[ignore = "needs root and restic"]
fn a_mark_that_a_lock_has_kept_out_reaches_the_repository_later() {
    let host = proven_host();
    let (palisade, me) = (env!("CARGO_BIN_EXE_palisade"), std::process::id());
    let tags = || host.shell("restic -r DIR/first snapshots --no-lock");
    // Each read of this file fails. Another program reads the repository meanwhile.
    host.shell(&format!(
        "touch /run/shop/broken; mount --bind /proc/{me}/mem /run/shop/broken; mkfifo /run/input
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
fn a_directory_that_is_empty_on_a_rebuilt_cluster_has_shrunk() {
    let of = |repository: &str| {
        Host::start(&backup("shop", "workload = 'db'", repository, "paths = ['/run/shop', '/run/data'], "))
    };
    let old = of("DIR/first");
    old.create_repository("first");
    old.shell("mkdir /run/data; echo 1 >/run/data/orders");
    old.palisade("backup run shop");
    let new = of(&format!("{}/first", old.dir.path().display()));
    new.shell("mkdir /run/data");
    assert!(new.palisade("backup run shop").contains("/run/data has lost its content"));
    new.palisade("restore shop --as /run/copy --yes");
    new.shell("test -s /run/copy/run/data/orders");
}

#[test]
#[ignore = "needs root and restic"]
fn a_lowered_keep_makes_room_in_a_full_repository() {
    let host = Host::start(&backup("shop", "workload = 'db'", "DIR/disk/first", "paths = ['/run/shop'], "));
    host.shell("mkdir DIR/disk; mount -t tmpfs -o size=5M tmpfs DIR/disk");
    host.create_repository("disk/first");
    for is_saved in [true, true, false] {
        host.shell("head -c 2M /dev/urandom >/run/shop/orders");
        host.shell(&format!(
            "sed -i 's/last = 2/last = {}/' /etc/palisade/cluster.toml",
            1 + u8::from(is_saved)
        ));
        assert_eq!(tried(&host, "backup run shop --routine").is_some(), is_saved);
    }
    host.palisade("backup run shop");
}

#[test]
#[ignore = "needs root and restic"]
fn the_journal_of_a_running_agent_is_not_replaced() {
    let host = Host::start(&backup("hosts", "cluster = true", "DIR/first", ""));
    host.create_repository("first");
    host.palisade("backup run hosts");
    assert!(host.refused("restore hosts --replace --yes").contains("the agent is writing to"));
}
