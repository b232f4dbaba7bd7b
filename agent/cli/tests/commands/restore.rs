//! Tests where `palisade restore` puts files, and what it must leave untouched. The backups are made by the
//! real restic or by `tar`.

use serde_json::json;

use crate::backup_host::{Host, backup_table};

/// Starts a host that backs up `paths` with `tar`, which is much faster than restic.
fn host_with_tar_backup(paths: &[&str]) -> Host {
    let programs =
        ["save", "list", "restore"].map(|verb| format!("{verb} = [\"/bin/sh\", \"/run/tar\", \"{verb}\"]"));
    let host = Host::start(&format!(
        "[[backup]]\nname = \"shop\"\nworkload = \"db\"\ncommand = {{ repository = \"DIR\", paths = {paths:?}, {} }}\n",
        programs.join(", ")
    ));
    let script = format!(
        r#"cd "$PALISADE_REPOSITORY"
        case $1 in
        save) tar -cf "./$(date -u +%FT%T.%NZ).tar" -P {} ;;
        list) find . -name '*.tar' -printf '%f %f %s\n' | sed 's/\.tar / /2' ;;
        restore) tar -xf "./$PALISADE_SNAPSHOT" -C "$PALISADE_FOLDER" "$PALISADE_PATH" ;;
        esac"#,
        paths.join(" ")
    );
    std::fs::write(host.path("/run/tar"), script).unwrap();
    host
}

/// Runs shell commands in `/run`, asserts that all succeed, and returns their output. The script can call two
/// shell functions: `palisade` runs the program under test, and `by_hand` runs restic directly on the
/// repository.
#[track_caller]
fn shell(host: &Host, script: &str) -> String {
    let palisade = env!("CARGO_BIN_EXE_palisade");
    let repository = host.dir.path().join("shop");
    let functions = format!(
        "palisade() {{ '{palisade}' \"$@\"; }}; by_hand() {{ restic -q -r '{}' -p /etc/palisade/b.pass \"$@\"; }}; cd /run",
        repository.display()
    );
    let output = host.command("sh", "-exc").arg(format!("{functions}\n{script}")).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
    stdout
}

#[track_caller]
fn assert_restore_refused(host: &Host, options: &str, expected_message: &str) {
    let output = host.palisade_fails(&format!("restore shop --yes {options}"));
    assert!(output.contains(expected_message), "{options}: {output}");
}

#[test]
#[ignore = "needs root and restic"]
fn restore_never_destroys_existing_files() {
    let host =
        Host::start(&backup_table("shop", "workload = \"db\"", "DIR/shop", "paths = [\"/run/shop\"], "));
    host.palisade("backup run shop --init");
    let read = |path: &str| std::fs::read_to_string(host.path(path)).unwrap_or_default();
    std::fs::write(host.path("/run/shop/orders"), "second").unwrap();

    host.set_workload_host("b");
    let output = host.palisade_fails("restore shop --replace --yes");
    assert!(output.contains("workload db is running on b. Run this command there"), "{output}");
    host.palisade("restore shop --as /run/other --yes");
    assert_eq!([read("/run/other/run/shop/orders"), read("/run/shop/orders")], ["first\n", "second"]);
    let output = host.palisade_fails("restore shop --as /run/other --yes");
    assert!(
        output.contains("/run/other/run/shop already exists, and was not changed. Choose an empty directory"),
        "{output}"
    );

    host.agent.set_status_field("workloads", json!([]));
    let output = host.palisade_fails("restore shop --yes");
    assert!(output.contains("/run/shop already exists, and was not changed"), "{output}");
    let output = host.palisade_fails("restore shop --yes --replace --at 2020-01-01T00:00Z");
    assert!(output.contains("the oldest backup is from 20"), "{output}");
    let output = host.palisade_fails("restore shop --yes --replace --only /run/else");
    assert!(output.contains("/run/else is not part of the backup, which contains /run/shop"), "{output}");
    for arguments in ["--only /run/shop/orders", ""] {
        std::fs::write(host.path("/run/shop/orders"), "second").unwrap();
        let output = host.palisade(&format!("restore shop --replace --yes {arguments}"));
        assert_eq!(read("/run/shop/orders"), "first\n");
        let kept = output
            .lines()
            .find_map(|line| line.trim().strip_prefix("The current files will be kept as "))
            .unwrap();
        assert!(read(kept) == "second" || read(&format!("{kept}/orders")) == "second", "{output}");
        assert!(host.path("/run/shop/empty").is_dir());
    }
    // A mount point cannot be renamed, so the replaced files are set aside inside it.
    assert!(host.command("mount", "-t tmpfs tmpfs /run/shop").status().unwrap().success());
    std::fs::write(host.path("/run/shop/orders"), "third").unwrap();
    let output = host.palisade("restore shop --replace --yes");
    let kept = output
        .lines()
        .find_map(|line| line.trim().strip_prefix("The current files will be kept as "))
        .unwrap();
    assert_eq!([read("/run/shop/orders"), read(&format!("{kept}/orders"))], ["first\n", "third"]);
    let left = palisade_testing::read_dir(host.path("/run/shop")).unwrap().count();
    assert_eq!(left, 3, "orders, empty, and what was there before");
}

/// Checks that a restore puts files into a share that is mounted below the restored path, and into a
/// directory that is bind-mounted elsewhere. Both mounts must keep working.
fn assert_restore_keeps_mounts(host: &Host) {
    shell(
        host,
        "mkdir -p share ftp shop/web/uploads shop/public shop/later && mount --bind share shop/web/uploads && mount --bind shop/public ftp
        echo saved | tee share/photo shop/web/index ftp/offer && chown 12:34 share && chmod 750 shop/web",
    );
    host.palisade("backup run shop --init");
    host.agent.set_status_field("workloads", json!([]));
    shell(
        host,
        "echo spoiled | tee share/photo share/new shop/web/index ftp/offer && chown 0:0 share && chmod 777 shop/web
        mount -t tmpfs tmpfs shop/later && echo later >shop/later/file
        palisade restore shop --replace --yes 2>said
        grep 'no files from the file system /run/shop/later' said
        test $(cat share/photo shop/web/uploads/photo shop/web/index ftp/offer | grep -c saved) = 4
        test $(stat -c %u:%g share),$(stat -c %a shop/web) = 12:34,750
        grep spoiled share/before-restore-of-*/new
        grep spoiled shop.before-restore-of-*/web/index
        rm -r shop.before-restore-of-*
        test ! -e share/new -a -e share/photo -a -e ftp/offer -a -e shop/later/file
        test -z \"$(find . -name '.palisade-restore-*')\"",
    );
}

#[test]
#[ignore = "needs root and restic"]
fn nested_mount_is_kept_and_its_replaced_files_are_not_backed_up() {
    let host =
        Host::start(&backup_table("shop", "workload = \"db\"", "DIR/shop", "paths = [\"/run/shop\"], "));
    assert_restore_keeps_mounts(&host);
    host.set_workload_host("a");
    let saved = shell(&host, "palisade backup run shop >/dev/null; by_hand ls latest");
    assert!(saved.contains("uploads/photo") && !saved.contains("before-restore"), "{saved}");
}

#[test]
#[ignore = "needs root and restic"]
fn custom_programs_keep_mounts_and_unsafe_targets_are_rejected() {
    let host = host_with_tar_backup(&["/run/shop"]);
    assert_restore_keeps_mounts(&host);
    shell(&host, "mount --bind said shop/orders");
    assert_restore_refused(&host, "--replace", "/run/shop/orders is a mounted file");
    shell(&host, "umount shop/orders && mount -o remount,ro shop/later");
    assert_restore_refused(&host, "--replace", "/run/shop/later is on a read-only file system");
    shell(&host, "umount shop/later && mount --bind share shop/later");
    assert_restore_refused(&host, "--replace", "shows the same files as");
    shell(
        &host,
        "umount shop/later && echo 'nas:/web /run/shop/web nfs noauto' >fstab && mount --bind fstab /etc/fstab",
    );
    assert_restore_refused(
        &host,
        "--replace --only /run/shop/web/index",
        "/run/shop/web is in /etc/fstab, but is not mounted",
    );
    assert_restore_refused(&host, "--replace", "/run/shop/web is in /etc/fstab, but is not mounted");
    shell(&host, "umount /etc/fstab && ln -s shop/empty link && ln -s /run/etc shop/out");
    assert_restore_refused(&host, "--replace --only /run/shop/out/b.pass", "outside /run/shop");
    for folder in ["/run/shop/copy", "/run/link", "/run/new/../shop/copy", "/run/ftp", "/run/share/copy"] {
        assert_restore_refused(&host, &format!("--as {folder}"), "belongs to the live data /run/shop");
    }
    shell(&host, "rm shop/orders");
    assert_restore_refused(&host, "--as / --only /run/shop/orders", "belongs to the live data /run/shop");
}

#[test]
#[ignore = "needs root and restic"]
fn missing_folder_is_restored_with_its_parents_while_the_workload_runs() {
    let host = host_with_tar_backup(&["/run/shop"]);
    // The fake agent rejects every order, so the restore would fail if it tried to stop the workload.
    shell(
        &host,
        r#"odd=$(printf 'm\344il') && mkdir -p "shop/anna/$odd" && echo letter | tee "shop/anna/$odd/1" shop/anna/other
        chown -R 12:34 shop/anna && chmod 700 shop/anna
        palisade backup run shop && rm -r shop/anna
        palisade restore shop --only "/run/shop/anna/$odd" --yes | grep 'keeps running'
        test $(stat -c %u:%g:%a shop/anna) = 12:34:700 -a -s "shop/anna/$odd/1" -a ! -e shop/anna/other"#,
    );
}

#[test]
#[ignore = "needs root and restic"]
fn restore_to_several_disks_checks_free_space_first() {
    let host = host_with_tar_backup(&["/run/one", "/run/two"]);
    shell(
        &host,
        "for disk in one two; do mkdir $disk; mount -t tmpfs -o size=2M tmpfs $disk; head -c 1500K /dev/urandom >$disk/data; done",
    );
    host.palisade("backup run shop");
    host.agent.set_status_field("workloads", json!([]));
    assert_restore_refused(&host, "--replace", "no room: the restored copy needs at least 2.9 MiB");
}

#[test]
#[ignore = "needs root and restic"]
fn leftovers_of_an_interrupted_restore_do_not_block_the_next() {
    let host = host_with_tar_backup(&["/run/shop"]);
    host.palisade("backup run shop");
    // Recreate the state that version 0.3 left behind after it restored one path nested in another.
    let outer = "/run/copy/.palisade-restore-web";
    let inner = "/run/copy/web/.palisade-restore-uploads";
    let moves = json!([
        ["/run/copy/web", format!("{outer}/.palisade-restore-")],
        [format!("{outer}/web"), "/run/copy/web"],
        [format!("{inner}/web/uploads"), "/run/copy/web/uploads"]
    ]);
    let swap = json!({ "Swap": { "moves": moves, "made": [], "workload": null, "database": null } });
    let left = json!([{ "Path": outer }, { "Path": inner }, { "Path": "/run/.palisade-scratch" }, { "Path": "/run/used" }, swap]);
    shell(
        &host,
        &format!(
            "mkdir -p {outer}/.palisade-restore- copy/web/uploads used/since .palisade-scratch/mounted && echo since >copy/web/uploads/photo
            mount --bind shop .palisade-scratch/mounted && echo '{left}' >var/jobs/restore.left
            palisade restore shop --as /run/other --yes 2>said
            grep 'a restore to /run/copy/web was interrupted' said
            grep 'a file system is mounted at /run/.palisade-scratch/mounted' said
            grep 'an interrupted run may have left /run/used' said
            test -s copy/web/uploads/photo -a ! -e {outer} -a -s shop/orders -a -s other/run/shop/orders
            {0} run clean-up 2>&1 | grep 'the leftovers of restore cannot be removed'
            umount .palisade-scratch/mounted
            {0} run clean-up
            test ! -e var/jobs/restore.left -a ! -e .palisade-scratch -a -e used/since",
            env!("CARGO_BIN_EXE_palisade-jobs")
        ),
    );
}

#[test]
#[ignore = "needs root and restic"]
fn backup_from_version_0_3_restores_only_configured_paths() {
    let host =
        Host::start(&backup_table("shop", "workload = \"db\"", "DIR/shop", "paths = [\"/run/shop\"], "));
    host.agent.set_status_field("workloads", json!([]));
    shell(
        &host,
        "mkdir shop/uploads settings && echo saved | tee shop/uploads/photo settings/file
        by_hand init && by_hand backup --host shop /run/shop /run/shop/uploads /run/settings
        echo live | tee shop/uploads/photo settings/file
        palisade restore shop --replace --yes | grep 'does not list /run/settings'
        grep saved shop/uploads/photo
        grep live settings/file",
    );
    assert_restore_refused(
        &host,
        "--replace --only /run/settings",
        "does not list /run/settings for backup shop",
    );
}

#[test]
#[ignore = "needs root and restic"]
fn sparse_files_are_restored_onto_a_smaller_disk() {
    let settings = backup_table("shop", "workload = \"db\"", "DIR/shop", "paths = [\"/run/shop\"], ");
    let host = Host::start(&settings.replace("every = \"never\"", "folder = \"/run/small/scratch\""));
    shell(
        &host,
        r#"mkdir small && truncate -s 24M disk && mkfs.ext4 -q disk && mount disk small
        truncate -s 24M live && mkfs.ext4 -q live && mount live shop && rmdir shop/lost+found && mkdir shop/images
        image="images/$(printf '[d\344\nsk]')" && cd shop
        echo boot >"$image" && truncate -s 40M "$image" && echo end >>"$image" && ln "$image" link
        chown 12:34 link && chmod 4750 link && touch -d 2020-01-02T03:04:05.6Z link images
        python3 -c 'import os; os.setxattr("link", "user.note", b"kept")'
        echo head >short && truncate -s 3M short && chmod 2755 short
        # A default ACL for user 56, which the restored files must not inherit.
        python3 -c 'import os; os.setxattr("/run/small", "system.posix_acl_default", bytes.fromhex(
            "02000000 01000700ffffffff 0200070038000000 04000500ffffffff 10000700ffffffff 20000500ffffffff"))'
        about() { cd "$1" && shift && stat -c '%n %u:%g %a %h %s %y' "$@" && sha256sum "$@" 2>/dev/null | cat; }
        palisade backup run shop --init
        palisade backup prove shop
        palisade restore shop --as /run/small/all --yes
        test "$(about /run/shop images "$image" link short)" = "$(about /run/small/all/run/shop images "$image" link short)"
        python3 -c 'import os; assert os.getxattr("/run/small/all/run/shop/link", "user.note") == b"kept"'
        python3 -c 'import os; assert not os.listxattr("/run/small/all/run/shop/short")'
        palisade restore shop --as /run/small/one --only "/run/shop/$image" --yes
        cmp link "/run/small/one/run/shop/$image"
        palisade restore shop --as /run/small/one --only /run/shop/short --yes
        test "$(about /run/shop short)" = "$(about /run/small/one/run/shop short)"
        test $(du -sk /run/small | cut -f1) -lt 4000"#,
    );
}

#[test]
#[ignore = "needs root and restic"]
fn sibling_paths_and_their_parents_are_restored_by_one_restic_call() {
    let paths = r#"paths = ["/run/shop/a/disk", "/run/shop/b/files", "/run/shop/disk"], "#;
    let host = Host::start(&backup_table("shop", "workload = \"db\"", "DIR/shop", paths));
    shell(
        &host,
        r##"rm -r shop/* && mkdir -p small bin shop/a shop/b/files && truncate -s 24M disk && mkfs.ext4 -q disk && mount disk small
        for disk in shop/a/disk shop/disk; do echo $disk >$disk && truncate -s 40M $disk; done
        echo saved | tee shop/b/files/one shop/b/other shop/other && chown 12:34 shop/a && chmod 710 shop/b
        palisade backup run shop --init
        echo "#!/bin/sh
        echo \$1 \$2 >>/run/calls && exec $(command -v restic) \"\$@\"" >bin/restic
        chmod +x bin/restic && PATH=/run/bin:$PATH
        palisade restore shop --as /run/small/all --yes
        test "$(grep -cx 'restore --no-lock' calls) $(grep -c '^ls' calls)" = '1 1'
        about() { (cd "$1" && find . ! -name other -printf '%p %U:%G %m\n' -type f -exec cksum {} \; | sort); }
        test "$(about shop)" = "$(about small/all/run/shop)"
        test -z "$(find small -name other -o -name '.palisade-*')""##,
    );
}

#[test]
#[ignore = "needs root and restic"]
fn restored_files_are_verified_even_if_restic_succeeds() {
    let host =
        Host::start(&backup_table("shop", "workload = \"db\"", "DIR/shop", "paths = [\"/run/shop\"], "));
    // A wrapper tampers with the restored file. This simulates an error that restic ignores, and a file
    // system that ignores file modes.
    shell(
        &host,
        r##"mkfifo shop/queue && palisade backup run shop --init && mkdir bin
        echo "#!/bin/sh
        $(command -v restic) \"\$@\" || exit
        [ \$1\$2 != restore--no-lock ] || \$AFTERWARDS /run/.palisade-restore-*/run/shop/queue" >bin/restic
        chmod +x bin/restic && PATH=/run/bin:$PATH
        AFTERWARDS=rm palisade restore shop --as /run/copy --yes 2>&1 | grep 'did not restore /run/shop/queue completely'
        test ! -e copy
        AFTERWARDS='chmod 777' palisade restore shop --as /run/copy --yes 2>&1 | grep 'queue has the mode 0777 instead of'"##,
    );
}
