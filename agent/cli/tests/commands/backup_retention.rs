//! Whose backups are deleted, and when, with the real restic.

use serde_json::Value;

use crate::backup_host::{Host, backup};

fn host() -> Host {
    let host = Host::start(
        "[[backup]]\nname = \"shop\"\nworkload = \"db\"\nkeep = { last = 1 }\nprove = { folder = \"/run/scratch\" }\nverify = false\n\
         restic = { repository = \"DIR/first\", paths = [\"/run/shop\"], password = { file = \"/etc/palisade/b.pass\" } }\n\
         second = { repository = \"DIR/second\" }\n",
    );
    host.create_repository("first");
    host.create_repository("second");
    host
}

/// A word for each backup that is listed in a repository, the oldest first.
fn listed(host: &Host, repository: &str, options: &str) -> String {
    let all: Vec<Value> =
        serde_json::from_str(&host.palisade(&format!("backup list shop --json {options}"))).unwrap();
    let word = |one: &Value| {
        ["proven", "shrunk"]
            .into_iter()
            .find(|mark| one[mark] == true)
            .unwrap_or(one["owner"].as_str().unwrap())
            .to_owned()
    };
    all.iter()
        .filter(|one| one["repository"].as_str().unwrap().ends_with(repository))
        .map(word)
        .collect::<Vec<_>>()
        .join(" ")
}

#[track_caller]
fn has(said: &str, part: &str) {
    assert!(said.contains(part), "{said}");
}

#[test]
#[ignore = "needs root and restic"]
fn a_backup_is_adopted_by_its_id_or_by_the_former_name_of_the_cluster() {
    let host = host();
    host.palisade("backup run shop --routine");
    host.shell("sed -i \"s/^name = .t./name = 'paris'/\" /etc/palisade/cluster.toml");
    assert_eq!(listed(&host, "first", ""), "");
    has(&host.palisade("backup list shop --cluster t"), "/first");
    host.palisade("backup adopt shop --cluster t --yes");
    assert_eq!(listed(&host, "first", ""), "own");

    host.shell("restic -r DIR/first backup --host shop /run/shop");
    assert_eq!(listed(&host, "first", ""), "own manual");
    let id = host.shell("restic -r DIR/first snapshots --json | jq -r '.[-1].short_id'");
    host.palisade(&format!("backup adopt shop --snapshot {id} --yes"));
    assert_eq!(listed(&host, "first", ""), "own own");
}

#[test]
#[ignore = "needs root and restic"]
fn a_lost_repository_is_created_again_only_on_request() {
    let host = host();
    host.palisade("backup run shop");
    host.shell("rm -r DIR/first");
    has(&host.refused("backup run shop --init"), "If it is lost for good");
    host.palisade("backup run shop --init --anew");
    assert_eq!(listed(&host, "first", "").split(' ').count(), 1);
    host.shell("test -e DIR/first/config");
}

#[test]
#[ignore = "needs root and restic"]
fn only_the_backups_of_this_cluster_count_and_are_deleted() {
    let host = host();
    host.shell(
        "restic -r DIR/first backup --host shop --tag year-end --time '2023-12-31 12:00:00' /etc/palisade",
    );
    has(&host.refused("restore shop --as /run/none --yes"), "the repository has no such backup yet");
    // Another cluster, and a copy of this one on other machines. Each has an agent and results of its own.
    for change in ["s/^name = .t./name = 'paris'/", "s/-000000000001/-000000000009/"] {
        let other = self::host();
        let (own, theirs) = (other.dir.path().display(), host.dir.path().display());
        other.shell(&format!("sed -i -e \"{change}\" -e 's#{own}/first#{theirs}/first#' /etc/palisade/cluster.toml; echo other >/run/shop/orders"));
        other.palisade("backup run shop --routine");
    }
    has(&host.shell(&format!("{} run backup-shop", env!("CARGO_BIN_EXE_palisade-jobs"))), "first: saved");
    has(&host.palisade("backup run shop --routine"), "until `palisade backup adopt shop` has run: 1");
    assert_eq!(
        [listed(&host, "first", ""), listed(&host, "first", "--cluster paris")],
        ["manual unclaimed own", "other_cluster"]
    );
    host.palisade("restore shop --as /run/own --yes");
    has(&host.palisade("restore shop --as /run/paris --cluster paris --yes"), "belongs to another cluster");
    assert_eq!(host.shell("cat /run/own/run/shop/orders /run/paris/run/shop/orders"), "first\nother\n");

    has(&host.palisade("backup adopt shop --yes"), "Backups to adopt: 1,");
    host.palisade("backup run shop --routine");
    assert_eq!(
        [listed(&host, "first", ""), listed(&host, "first", "--cluster paris")],
        ["manual own", "other_cluster"]
    );

    host.shell("restic -r DIR/first backup --host shop --time '2043-02-05 00:09:49' /run/shop");
    has(&host.palisade("backup run shop --routine"), "is dated 2043-02-0");
    has(
        &host.palisade("restore shop --as /run/now --yes"),
        "is passed over, because it is dated in the future",
    );
}

#[test]
#[ignore = "needs root and restic"]
fn nothing_is_deleted_after_a_shrink_until_an_operator_accepts_the_size() {
    let host = host();
    host.palisade("backup run shop --routine");
    host.palisade("backup prove shop");
    host.shell("head -c 1M /dev/urandom >/run/shop/picture");
    host.palisade("backup run shop --routine");
    host.palisade("backup run shop --routine");
    host.shell("mount -t tmpfs tmpfs /run/shop");
    for _ in 0..2 {
        has(
            &host.palisade("backup run shop --routine"),
            "less than half as large as the one before (1.0 MiB), so no old backups are deleted",
        );
    }
    host.waits("shop", |row| row["cause"] == "shrank");
    assert_eq!(
        ["first", "second"].map(|repository| listed(&host, repository, "")),
        ["proven own shrunk shrunk"; 2]
    );
    has(&host.refused("backup prove shop"), "the backup has not passed its restore test: the backup of 20");
    let said = host.palisade("restore shop --as /run/good --yes");
    has(&said, "This backup has not passed a restore test");
    has(&said, "because it has much less data");
    has(
        &host.palisade("restore shop --as /run/proven --proven --repository second --yes"),
        "/second:\n  /run/proven/run/shop\nThis backup has passed a restore test",
    );
    assert_eq!(host.shell("ls /run/good/run/shop /run/proven/run/shop | grep -c picture"), "1\n");

    host.shell("umount /run/shop");
    has(&host.palisade("backup run shop --routine"), "The newest backup has its usual size again");
    has(&host.palisade("backup accept shop --yes"), "The size to accept is 1.0 MiB");
    assert!(!host.palisade("backup run shop --routine").contains("warning"));
    assert_eq!(listed(&host, "second", ""), "proven own");
}

#[test]
#[ignore = "needs root and restic"]
fn a_repository_is_known_by_its_id() {
    let host = host();
    let ready = format!("{} run ready-for-backups 2>&1 || true", env!("CARGO_BIN_EXE_palisade-jobs"));
    host.shell("chown nobody /run/shop; mv DIR/second DIR/share; cp -r DIR/share DIR/second; mount --bind DIR/share DIR/second");
    host.palisade("backup run shop --routine");
    has(&host.shell(&ready), "this host could make and restore its backups");
    host.shell("mv DIR/first DIR/away; echo second >/run/shop/orders; sed 's/^nobody:x:/&1/' /etc/passwd >/run/passwd; mount --bind /run/passwd /etc/passwd");
    let said = host.shell(&ready);
    has(&said, "/first, which has the earlier backups, is not there on this host");
    has(&said, "belong to nobody with uid 65534, but nobody has uid 165534 here");
    // Each backup notes the owners again, and not every machine has a name for the old uid.
    host.shell("umount /etc/passwd");
    has(&host.refused("backup run shop --routine"), "If it is on a share or a disk, mount it");
    has(&host.refused("backup run shop --init"), "nothing was created");
    host.shell("! test -e DIR/first; restic -r DIR/first init");
    for _ in 0..2 {
        has(&host.refused("backup run shop --routine"), "is not the one that has the earlier backups");
    }
    assert_eq!(listed(&host, "first", ""), "own own");
    has(&host.palisade("backup adopt shop --yes"), "This repository is not one that was here before");
    host.shell("mount --bind /run/passwd /etc/passwd");
    has(&host.shell(&ready), "backup shop: the saved files belong to nobody");

    host.shell("rm -r DIR/first; mv DIR/away DIR/first");
    has(&host.palisade("restore shop --as /run/old --yes"), "The other repository has a newer backup");
    let newest =
        host.shell("restic -r DIR/second snapshots --json --latest 1 | sed 's/.*short_id...//; s/\".*//'");
    host.palisade(&format!("restore shop --as /run/new --yes --at {newest}"));
    assert_eq!(host.shell("cat /run/old/run/shop/orders /run/new/run/shop/orders"), "first\nsecond\n");

    // An earlier version has created a repository below the mount point.
    host.shell("umount DIR/second; rm -r DIR/second; restic -r DIR/second init");
    has(
        &host.refused("backup run shop --routine"),
        "/second, which has the earlier backups, is not there on this host",
    );
    assert_eq!(listed(&host, "second", ""), "");
}

#[test]
#[ignore = "needs root and restic"]
fn a_backup_that_an_operator_counts_on_stays_also_without_the_ledger_and_each_deletion_is_named() {
    let table = backup("shop", "workload = \"db\"", "DIR/shop", "paths = [\"/run/shop\"], ")
        .replace("last = 2", "daily = 1");
    let first = Host::start(&table);
    first.create_repository("shop");
    has(&first.palisade("backup run shop"), "It stays for at least 7 days");
    first.palisade("backup run shop --routine");
    has(&first.palisade("backup pin shop --note upgrade"), "is pinned");
    has(&first.palisade("backup list shop"), "pinned: upgrade");
    has(&first.refused("backup pin shop 0000000000"), "there is no such backup");

    let rebuilt = Host::start(&table.replace("DIR", &first.dir.path().to_string_lossy()));
    let list = || serde_json::from_str::<Vec<Value>>(&rebuilt.palisade("backup list shop --json")).unwrap();
    rebuilt.palisade("backup run shop --routine");
    let all = list();
    let holds: Vec<_> = all.iter().map(|one| (one["by_hand"] == true, one["pinned"].is_string())).collect();
    assert_eq!(holds, [(true, false), (false, true), (false, false)]);
    rebuilt.palisade(&format!("backup unpin shop {}", all[1]["id"].as_str().unwrap()));
    let output = rebuilt.palisade("backup run shop --routine");
    for deleted in &all[1..] {
        has(&output, &deleted["time"].as_str().unwrap()[..19]);
    }
    assert_eq!(list().iter().map(|one| one["id"] == all[0]["id"]).collect::<Vec<_>>(), [true, false]);
}
