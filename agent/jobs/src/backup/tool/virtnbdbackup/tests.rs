//! Tests restoring from a chain, and that only the right files of a repository are deleted.

use std::collections::BTreeMap;
use std::fs;
use std::sync::LazyLock;

use super::manifest::{BackupManifest, checksum_file};
use super::stream::tests::build_stream;
use super::*;
use crate::backup::BackupOrigin;

const MIB: u64 = 1 << 20;
const XML: &str = "<domain><os><nvram>/live/vars.fd</nvram></os><devices>\
    <disk><driver type='qcow2'/><source file='/live/disk'/><target dev='vda'/></disk></devices></domain>";
static MACHINES: LazyLock<BTreeSet<String>> = LazyLock::new(|| ["1".to_owned()].into());

fn origin(cluster: &str) -> BackupOrigin {
    BackupOrigin { cluster: cluster.to_owned(), machine_id: "1".to_owned() }
}

fn repository<'a>(root: &Path, own: &'a BackupOrigin) -> ChainRepository<'a> {
    ChainRepository {
        root: root.join("vm"),
        backup_name: "vm",
        domain: "vm",
        local_origin: own,
        machine_ids: &MACHINES,
    }
}

/// Writes a chain in the format of release 0.3.0. The disk shrinks and then grows, and its first MiB is
/// zeroed.
fn write_legacy_chain(chains: &ChainRepository<'_>, chain: &str) -> BackupManifest {
    let folder = chains.folder(chain);
    let mut manifest = BackupManifest::default();
    fs::create_dir_all(&folder).unwrap();
    let disk = backup_xml::file_disks_to_save(XML).unwrap().0.remove(0);
    for (number, bytes, runs) in [
        (0, 4 * MIB, vec![(0, 4 << 20, 1)]),
        (1, 3 * MIB, vec![(0, 1 << 20, 0), (MIB, 512, 2)]),
        (2, 8 * MIB, vec![(MIB, 512, 3), (7 * MIB, 512, 4)]),
    ] {
        let layer = names::disk_layer(&disk, Some(number)).file_name;
        let xml_file = names::domain_xml_file(Some(number));
        fs::write(folder.join(&layer), build_stream(number, bytes, &runs)).unwrap();
        fs::write(folder.join(&xml_file), XML).unwrap();
        manifest.files.extend([layer, xml_file.clone()]);
        let json = serde_json::json!({
            "time": "2026-01-01T00:00:00.000Z", "bytes": 1, "disks": { "vda": "/live/disk" }, "files": manifest.files, "description": xml_file,
        });
        fs::write(folder.join(format!("palisade-{number}.json")), json.to_string()).unwrap();
    }
    chains.read_manifest(chain, 2).unwrap()
}

fn files_in(folder: &Path) -> Vec<String> {
    let names = palisade_testing::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.collect::<BTreeSet<_>>().into_iter().collect()
}

#[test]
#[ignore = "needs qemu-utils"]
fn a_disk_is_restored_sparsely_and_only_from_an_intact_chain() {
    use std::os::unix::fs::MetadataExt;
    let root = tempfile::tempdir().unwrap();
    let own = origin("one");
    let run = JobRun::for_queries();
    let chains = repository(root.path(), &own);
    let mut manifest = write_legacy_chain(&chains, "old");
    let folder = chains.folder("old");
    let [image, raw] = ["image", "raw"].map(|name| root.path().join(name));
    let restore = |manifest: &BackupManifest| {
        let disk = manifest.read_disk(&folder, "vda", &run).unwrap();
        restore::restore_disk(&folder, manifest, &disk, &disk, &image, root.path().join("socket"), &run)
            .map_err(|error| error.to_string())
    };
    restore(&manifest).unwrap();
    run.run_checked(
        std::process::Command::new("qemu-img").args(["convert", "-O", "raw"]).arg(&image).arg(&raw),
    )
    .unwrap();
    let mut expected = vec![0; 8 << 20];
    expected[1 << 20..3 << 20].fill(1);
    expected[1 << 20..][..512].fill(3);
    expected[7 << 20..][..512].fill(4);
    assert!(fs::read(&raw).unwrap() == expected);
    let metadata = fs::metadata(&image).unwrap();
    assert!(metadata.blocks() * 512 < 3 * MIB, "{metadata:?}");

    let checksum_entry = |name: &String| (name.clone(), checksum_file(&folder.join(name), &run).unwrap());
    let legacy_manifest = manifest.clone();
    let middle_layer = folder.join("vda.inc.virtnbdbackup.1.data");
    manifest.checksums = manifest.files.iter().map(checksum_entry).collect::<BTreeMap<_, _>>();
    let mut bytes = fs::read(&middle_layer).unwrap();
    bytes[4096] = 9;
    fs::write(&middle_layer, &bytes).unwrap();
    assert!(restore(&manifest).unwrap_err().ends_with("is damaged: its checksum has changed"));
    fs::write(&middle_layer, &bytes[..bytes.len() - 8]).unwrap();
    assert!(restore(&legacy_manifest).unwrap_err().ends_with("is damaged: its end is missing"));
    // Release 0.3.0 did not list a missing file in later manifests.
    palisade_testing::remove_file(&middle_layer).unwrap();
    let manifest_without_files = BackupManifest { files: BTreeSet::new(), ..legacy_manifest };
    assert!(restore(&manifest_without_files).unwrap_err().contains("virtnbdbackup.1.data is damaged"));
}

#[test]
fn only_the_files_of_this_cluster_are_deleted() {
    let root = tempfile::tempdir().unwrap();
    let own = origin("one");
    let other = origin("two");
    let chains = repository(root.path(), &own);
    let foreign_chains = repository(root.path(), &other);
    fs::create_dir(&chains.root).unwrap();
    assert_eq!(chains.identity(), Ok(RepositoryIdentity::Missing));
    write_legacy_chain(&chains, "old");
    assert_eq!(chains.identity(), Ok(RepositoryIdentity::WithoutId));
    chains.create().unwrap();
    let id = chains.identity();
    foreign_chains.create().unwrap();
    assert!(matches!(id, Ok(RepositoryIdentity::Id(_))) && chains.identity() == id);

    chains.create_chain("failed").unwrap();
    foreign_chains.create_chain("running").unwrap();
    let same_name_origin = BackupOrigin { machine_id: "2".to_owned(), ..own.clone() };
    ChainRepository { local_origin: &same_name_origin, ..foreign_chains }.create_chain("namesake").unwrap();
    for chain in ["2026-01-01T000000Z-1", "copied"] {
        fs::create_dir(chains.folder(chain)).unwrap();
    }
    fs::copy(chains.folder("failed/palisade-maker"), chains.folder("copied/palisade-maker")).unwrap();
    fs::write(chains.folder("failed/vda.full.data.partial"), "").unwrap();
    chains.remove_unfinished().unwrap();
    assert!(
        chains.remove("old").is_err()
            && chains.remove("running").is_err()
            && chains.create_chain("running").is_err()
    );
    assert_eq!(
        files_in(&chains.root),
        ["2026-01-01T000000Z-1", "copied", "namesake", "old", "palisade-repository", "running"]
    );

    let manual_files = ["README", "backup.log", "old.full.data", "vda.diff.17.data", "vda.full.data.kept"];
    let backup_files =
        ["backup.inc.01012026000000.log", "vars.fd.virtnbdbackup.1", "vda.full.data.chksum", "vm.cpt"];
    for name in manual_files.iter().chain(&backup_files) {
        fs::write(chains.folder("old").join(name), "").unwrap();
    }
    chains.write_origin("old").unwrap();
    chains.remove("old").unwrap();
    assert_eq!(files_in(&chains.folder("old")), manual_files);
}
