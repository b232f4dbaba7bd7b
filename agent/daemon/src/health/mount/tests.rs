//! Tests of which mounts a storage requires, and of how they are remembered.

use super::*;
use crate::testing::TempDir;

const SYSTEMD_PART: &str = "{ systemd = \"web.service\" }";

/// Returns the storage /srv/share/www of a cluster in which a workload with the given parts uses it.
fn storage(parts: &str) -> StorageMount {
    let text = format!(
        "[cluster]\nname = \"x\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n[[host]]\nid = 0\nname = \"a\"\n\
         machine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"10.0.0.1:7411\"]\n\
         [[storage]]\nname = \"share\"\npath = \"/srv/share/www\"\n\
         [[workload]]\nid = 1\nname = \"web\"\nhosts = [\"a\"]\nstorage = [\"share\"]\nparts = [{parts}]\n"
    );
    StorageMount::new(&Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}")), "share").unwrap()
}

fn classify(
    storage: &StorageMount,
    mounted: &[&str],
    fstab: &str,
    history: Option<&MountHistory>,
) -> MountState {
    let mounted: Vec<PathBuf> = ["/", "/srv/other"].iter().chain(mounted).map(PathBuf::from).collect();
    storage.classify_mounts(&storage.path, &mounted, &ConfiguredMounts::from_fstab(fstab), history)
}

fn history_with_host_mount(point: &str) -> MountHistory {
    MountHistory { host_mount: point.into(), workload_mount: None }
}

#[test]
fn a_mount_in_fstab_is_required_unless_it_has_noauto() {
    let share = storage(SYSTEMD_PART);
    let root = history_with_host_mount("/");
    for (fstab, is_required) in [
        ("nas:/x /srv/share nfs defaults,nofail 0 0\r\n", true),
        ("nas:/x\t/srv/share/www/ nfs", true),
        ("nas:/x /srv/share nfs noauto,x-systemd.automount", true),
        ("/dev/sdb /srv/share ext4 rw,noauto", false),
        ("\u{feff}# /srv/share\n#nas:/x /srv/share nfs\n\n/dev/sda2 none swap sw", false),
        ("nas:/x /srv/sha nfs\nnas:/y /srv/share/www/below nfs", false),
    ] {
        let state = classify(&share, &[], fstab, Some(&root));
        assert_eq!(matches!(state, MountState::Missing(_)), is_required, "{fstab}: {state:?}");
    }
}

#[test]
fn a_remembered_mount_is_required_unless_a_deeper_mount_replaces_it() {
    let share = storage(SYSTEMD_PART);
    let history = history_with_host_mount("/srv/share");
    assert_eq!(classify(&share, &["/srv/share"], "", None), MountState::NewMount("/srv/share".into()));
    assert_eq!(classify(&share, &["/srv/share"], "", Some(&history)), MountState::Present);
    let state = classify(&share, &["/srv"], "", Some(&history));
    assert!(
        matches!(&state, MountState::Missing(message) if message.contains("/var/lib/palisade/mount-share")),
        "{state:?}"
    );
    assert_eq!(
        classify(&share, &["/srv/share/www"], "", Some(&history)),
        MountState::NewMount("/srv/share/www".into())
    );
}

#[test]
fn a_mount_configured_in_a_workload_is_neither_required_nor_remembered() {
    let share = storage(
        "{ ocf = \"heartbeat:Filesystem\", options = { device = \"/dev/sdb\", directory = \"/srv/share/\", fstype = \"ext4\" } }",
    );
    assert_eq!(
        classify(&share, &["/srv/share"], "", Some(&history_with_host_mount("/"))),
        MountState::Present
    );
    let state =
        classify(&share, &[], "/dev/sdb /srv/share ext4", Some(&history_with_host_mount("/srv/share")));
    assert_eq!(state, MountState::NewMount("/".into()));
}

#[test]
fn a_mount_that_appears_while_the_workload_is_active_is_never_required() {
    let share = storage(SYSTEMD_PART);
    let point = Path::new("/srv/share");
    let history =
        MountHistory::with_mount(Some(history_with_host_mount("/")), point, MountingWorkloadState::Active);
    for mounted in [&["/srv/share"][..], &[]] {
        assert_eq!(classify(&share, mounted, "", history.as_ref()), MountState::Present);
    }
    assert_eq!(MountHistory::with_mount(None, point, MountingWorkloadState::Active), None);
    assert_eq!(
        MountHistory::with_mount(Some(history_with_host_mount("/")), point, MountingWorkloadState::Unread),
        None
    );
    assert_eq!(
        MountHistory::with_mount(None, point, MountingWorkloadState::Stopped),
        Some(history_with_host_mount("/srv/share"))
    );
}

#[test]
fn the_history_is_ignored_if_the_storage_path_has_changed() {
    let dir = TempDir::new();
    let file = dir.path().join("mount-share");
    let path = Path::new("/srv/my share/www");
    assert_eq!(MountHistory::read(&file, path), Ok(None));
    let history = MountHistory { host_mount: "/srv".into(), workload_mount: Some("/srv/my share".into()) };
    history.write(&file, path).unwrap();
    assert_eq!(MountHistory::read(&file, path), Ok(Some(history)));
    assert_eq!(MountHistory::read(&file, Path::new("/srv/www")), Ok(None));
}

#[test]
fn mount_unit_names_follow_the_escaping_rules_of_systemd() {
    for (directory, unit) in [
        ("/", "-.mount"),
        ("/srv/share/", "srv-share.mount"),
        ("/.a/my-share 2/.b", "\\x2ea-my\\x2dshare\\x202-.b.mount"),
    ] {
        assert_eq!(configured::mount_unit(Path::new(directory)), unit);
    }
}
