use super::*;
use crate::testing::TempDir;

const UNIT: &str = "{ systemd = \"web.service\" }";

/// The storage /srv/share/www, which a workload with these parts needs.
fn storage(parts: &str) -> StorageMount {
    let text = format!(
        "[cluster]\nname = \"x\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n[[host]]\nid = 0\nname = \"a\"\n\
         machine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"10.0.0.1:7411\"]\n\
         [[storage]]\nname = \"share\"\npath = \"/srv/share/www\"\n\
         [[workload]]\nid = 1\nname = \"web\"\nhosts = [\"a\"]\nstorage = [\"share\"]\nparts = [{parts}]\n"
    );
    StorageMount::new(&Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}")), "share").unwrap()
}

fn judge(
    storage: &StorageMount,
    mounted: &[&str],
    fstab: &str,
    history: Option<&MountHistory>,
) -> MountState {
    let mounted: Vec<PathBuf> = ["/", "/srv/other"].iter().chain(mounted).map(PathBuf::from).collect();
    storage.classify_mounts(&storage.path, &mounted, &ConfiguredMounts::from_fstab(fstab), history)
}

fn seen_on(point: &str) -> MountHistory {
    MountHistory { host_mount: point.into(), workload_mount: None }
}

#[test]
fn a_mount_in_fstab_is_required_unless_it_has_noauto() {
    let (web, root) = (storage(UNIT), seen_on("/"));
    for (fstab, is_required) in [
        ("nas:/x /srv/share nfs defaults,nofail 0 0\r\n", true),
        ("nas:/x\t/srv/share/www/ nfs", true),
        ("nas:/x /srv/share nfs noauto,x-systemd.automount", true),
        ("/dev/sdb /srv/share ext4 rw,noauto", false),
        ("\u{feff}# /srv/share\n#nas:/x /srv/share nfs\n\n/dev/sda2 none swap sw", false),
        ("nas:/x /srv/sha nfs\nnas:/y /srv/share/www/below nfs", false),
    ] {
        let state = judge(&web, &[], fstab, Some(&root));
        assert_eq!(matches!(state, MountState::Missing(_)), is_required, "{fstab}: {state:?}");
    }
}

#[test]
fn a_mount_that_was_seen_is_required_until_another_one_below_it_holds_the_storage() {
    let (web, history) = (storage(UNIT), seen_on("/srv/share"));
    assert_eq!(judge(&web, &["/srv/share"], "", None), MountState::NewMount("/srv/share".into()));
    assert_eq!(judge(&web, &["/srv/share"], "", Some(&history)), MountState::Present);
    let state = judge(&web, &["/srv"], "", Some(&history));
    assert!(
        matches!(&state, MountState::Missing(why) if why.contains("/var/lib/palisade/mount-share")),
        "{state:?}"
    );
    assert_eq!(
        judge(&web, &["/srv/share/www"], "", Some(&history)),
        MountState::NewMount("/srv/share/www".into())
    );
}

#[test]
fn a_mount_that_a_part_declares_is_neither_required_nor_remembered() {
    let web = storage(
        "{ ocf = \"heartbeat:Filesystem\", options = { device = \"/dev/sdb\", directory = \"/srv/share/\", fstype = \"ext4\" } }",
    );
    assert_eq!(judge(&web, &["/srv/share"], "", Some(&seen_on("/"))), MountState::Present);
    let state = judge(&web, &[], "/dev/sdb /srv/share ext4", Some(&seen_on("/srv/share")));
    assert_eq!(state, MountState::NewMount("/".into()));
}

#[test]
fn a_mount_that_appears_while_the_workload_is_active_is_never_required() {
    let (web, point) = (storage(UNIT), Path::new("/srv/share"));
    let history = MountHistory::with_mount(Some(seen_on("/")), point, MountingWorkloadState::Active);
    for mounted in [&["/srv/share"][..], &[]] {
        assert_eq!(judge(&web, mounted, "", history.as_ref()), MountState::Present);
    }
    assert_eq!(MountHistory::with_mount(None, point, MountingWorkloadState::Active), None);
    assert_eq!(MountHistory::with_mount(Some(seen_on("/")), point, MountingWorkloadState::Unread), None);
    assert_eq!(
        MountHistory::with_mount(None, point, MountingWorkloadState::Stopped),
        Some(seen_on("/srv/share"))
    );
}

#[test]
fn the_history_counts_only_for_the_path_that_it_was_written_for() {
    let dir = TempDir::new();
    let (file, path) = (dir.path().join("mount-share"), Path::new("/srv/my share/www"));
    assert_eq!(MountHistory::read(&file, path), Ok(None));
    let history = MountHistory { host_mount: "/srv".into(), workload_mount: Some("/srv/my share".into()) };
    history.write(&file, path).unwrap();
    assert_eq!(MountHistory::read(&file, path), Ok(Some(history)));
    assert_eq!(MountHistory::read(&file, Path::new("/srv/www")), Ok(None));
}

#[test]
fn a_mount_unit_is_named_as_systemd_names_it() {
    for (directory, unit) in [
        ("/", "-.mount"),
        ("/srv/share/", "srv-share.mount"),
        ("/.a/my-share 2/.b", "\\x2ea-my\\x2dshare\\x202-.b.mount"),
    ] {
        assert_eq!(configured::mount_unit(Path::new(directory)), unit);
    }
}
