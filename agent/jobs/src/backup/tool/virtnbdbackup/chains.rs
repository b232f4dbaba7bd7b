//! The repository of a virtual machine: a folder for each full backup with its increments, as virtnbdbackup writes them. The tool notes neither
//! whether a backup is complete nor checksums, so each backup also gets a file `palisade-N.json`, and each large file one with its SHA-256.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use crate::backup::guest::Disk;
use crate::backup::save;
use crate::backup::tool::{PARTS, Saved};
use crate::job::Stopped;
use crate::run::Run;
use crate::{at, leftovers, time};

const POINT: &str = "palisade-";

/// All chains of one backup in one repository.
pub(super) struct Chains {
    root: PathBuf,
    backup: String,
}

/// A complete backup.
#[derive(Serialize, Deserialize)]
pub(super) struct Point {
    time: String,
    /// Of the full backup.
    pub(super) bytes: u64,
    /// The file of each disk, by its target.
    pub(super) disks: BTreeMap<String, PathBuf>,
    /// The files of the chain that it needs.
    pub(super) files: BTreeSet<String>,
    /// Which of them is the description of the guest.
    pub(super) description: String,
}

impl Point {
    /// The chain had the files `before`, and has `files` now. A backup that lacks a disk has failed.
    pub(super) fn new(
        time: SystemTime,
        bytes: u64,
        disks: &[Disk],
        before: &BTreeSet<String>,
        files: BTreeSet<String>,
    ) -> Result<Self, String> {
        let new = |begin: &str, end: &str| {
            files.difference(before).find(|name| name.starts_with(begin) && name.ends_with(end)).cloned()
        };
        if let Some(disk) = disks.iter().find(|disk| new(&format!("{}.", disk.target), ".data").is_none()) {
            return Err(format!(
                "the backup is incomplete: virtnbdbackup has not saved disk {}",
                disk.target
            ));
        }
        let description = new("vmconfig.", ".xml")
            .ok_or("the backup is incomplete: virtnbdbackup has not saved the description of the guest")?;
        let disks = disks.iter().map(|disk| (disk.target.clone(), disk.file.clone())).collect();
        Ok(Self {
            time: humantime::format_rfc3339_millis(time).to_string(),
            bytes,
            disks,
            files,
            description,
        })
    }

    pub(super) fn time(&self) -> Option<SystemTime> {
        time::parse(&self.time)
    }
}

impl Chains {
    pub(super) fn new(repository: &Path, backup: &str) -> Self {
        Self { root: repository.join(backup), backup: backup.to_owned() }
    }

    pub(super) fn create(&self) -> Result<(), String> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.root).map_err(at(&self.root))
    }

    pub(super) fn folder(&self, chain: &str) -> PathBuf {
        self.root.join(chain)
    }

    /// The files of a chain that a restore may need.
    pub(super) fn files(&self, chain: &str) -> BTreeSet<String> {
        let is_needed = |name: &String| {
            !name.starts_with(POINT)
                && name != "checkpoints"
                && ![".log", ".partial", ".sha256"].iter().any(|end| name.ends_with(end))
        };
        names(&self.folder(chain)).unwrap_or_default().into_iter().filter(is_needed).collect()
    }

    /// Each backup with its chain and its name, the oldest first.
    pub(super) fn points(&self) -> Result<Vec<(String, String, Point)>, String> {
        let chains = names(&self.root).map_err(|error| {
            format!(
                "the repository {}: {error}. If it is new, run `palisade backup run {} --init`. Otherwise mount it: all hosts need the same directory",
                self.root.display(),
                self.backup
            )
        })?;
        let mut points = Vec::new();
        for chain in chains {
            for number in self.numbers(&chain) {
                let id = format!("{chain}/{number}");
                points.push((chain.clone(), id.clone(), self.point(&id)?.1));
            }
        }
        points.sort_by_key(|(.., point)| point.time());
        Ok(points)
    }

    fn numbers(&self, chain: &str) -> Vec<u32> {
        let names = names(&self.folder(chain)).unwrap_or_default();
        names
            .iter()
            .filter_map(|name| name.strip_prefix(POINT)?.strip_suffix(".json")?.parse().ok())
            .collect()
    }

    /// A backup such as `CHAIN/2`, and its folder.
    pub(super) fn point(&self, id: &str) -> Result<(PathBuf, Point), String> {
        let (chain, number) = id.split_once('/').unwrap_or_default();
        let path = self.folder(chain).join(format!("{POINT}{number}.json"));
        let point: Option<Point> = serde_json::from_slice(&fs::read(&path).map_err(at(&path))?).ok();
        // Its names become paths on this host.
        let is_sound = |point: &Point| {
            point.files.iter().chain([&point.description]).all(|name| !name.contains('/'))
                && point
                    .disks
                    .values()
                    .all(|file| file.is_absolute() && !file.iter().any(|name| name == ".."))
        };
        let point = point
            .filter(is_sound)
            .ok_or_else(|| format!("{} is damaged. Remove this file", path.display()))?;
        Ok((self.folder(chain), point))
    }

    /// Notes a complete backup, after its files are on the disk. Returns its name.
    pub(super) fn add(&self, chain: &str, point: &Point) -> Result<String, String> {
        let number = self.numbers(chain).into_iter().max().map_or(0, |last| last + 1);
        let folder = self.folder(chain);
        let (new, path) = (folder.join(format!("{POINT}new")), folder.join(format!("{POINT}{number}.json")));
        let write = || {
            fs::write(&new, serde_json::to_vec(point)?)?;
            nix::unistd::syncfs(File::open(&folder)?)?;
            fs::rename(&new, &path)?;
            File::open(&folder)?.sync_all()
        };
        write().map_err(at(&path)).map(|()| format!("{chain}/{number}"))
    }

    /// Removes a chain. If that is interrupted, the rest counts as unfinished.
    pub(super) fn remove(&self, chain: &str) -> Result<(), String> {
        let folder = self.folder(chain);
        self.numbers(chain)
            .iter()
            .try_for_each(|number| leftovers::remove(&folder.join(format!("{POINT}{number}.json"))))?;
        leftovers::remove(&folder)
    }

    /// Removes the chains whose full backup has failed.
    pub(super) fn remove_unfinished(&self) -> Result<(), String> {
        let is_chain = |name: &&String| {
            name.split_once('T').is_some_and(|(day, _)| time::parse(&format!("{day}T00:00Z")).is_some())
        };
        let chains = names(&self.root).map_err(at(&self.root))?;
        chains
            .iter()
            .filter(is_chain)
            .filter(|chain| self.numbers(chain).is_empty())
            .try_for_each(|chain| self.remove(chain))
    }

    /// Copies the newest backup of another repository.
    pub(super) fn copy_newest(&self, from: &Self, run: &Run<'_>) -> Result<Saved, Stopped> {
        let (chain, _, point) =
            from.points()?.pop().ok_or_else(|| "the first repository has no backup to copy".to_owned())?;
        let own: Vec<_> = self.points()?.into_iter().filter(|(other, ..)| *other == chain).collect();
        if own.iter().any(|(.., copied)| copied.time == point.time) {
            return Err("the first repository has no new backup to copy".to_owned().into());
        }
        self.remove_unfinished()?;
        let folder = self.folder(&chain);
        fs::create_dir_all(&folder).map_err(at(&folder))?;
        run.step(save::SAVING);
        // The tool applies the files in the order of their times.
        let mut copy = Command::new("cp");
        copy.args(["--preserve=timestamps", "--sparse=always", "--target-directory"]).arg(&folder).arg("--");
        let is_there = |name: &&String| own.iter().any(|(.., copied)| copied.files.contains(*name));
        run.does(copy.args(
            point.files.iter().filter(|name| !is_there(name)).map(|name| from.folder(&chain).join(name)),
        ))?;
        Ok(Saved { id: self.add(&chain, &point)?, bytes: point.bytes, new_bytes: None })
    }

    /// Notes the checksum of each new file of a disk, and compares that of a part of the others.
    pub(super) fn verify(&self, part: Option<u64>, run: &Run<'_>) -> Result<bool, Stopped> {
        let of_point = |(chain, _, point): (String, String, Point)| {
            point.files.into_iter().map(move |name| self.folder(&chain).join(name))
        };
        let files: BTreeSet<PathBuf> = self.points()?.into_iter().flat_map(of_point).collect();
        let mut has_read = false;
        for file in files.iter().filter(|file| file.extension().is_some_and(|end| end == "data")) {
            let noted = file.with_added_extension("sha256");
            let before = fs::read_to_string(&noted).ok().filter(|sum| sum.len() == 64);
            let part_of = |sum: &str| {
                sum.get(..8).and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or(0) % PARTS + 1
            };
            if before.as_deref().zip(part).is_some_and(|(sum, part)| part_of(sum) != part) {
                continue;
            }
            let mut sum = String::new();
            let mut read = |line: &str| sum = line.trim_start_matches('\\').chars().take(64).collect();
            run.program(Command::new("sha256sum").arg("--").arg(file), &mut read)?.succeeded()?;
            match before {
                None => fs::write(&noted, sum).map_err(at(&noted))?,
                Some(before) if before == sum => {}
                Some(_) => {
                    return Err(format!(
                        "{} is damaged: its checksum has changed. Remove its folder, and make a new backup",
                        file.display()
                    )
                    .into());
                }
            }
            has_read = true;
        }
        Ok(has_read)
    }
}

fn names(folder: &Path) -> std::io::Result<Vec<String>> {
    Ok(fs::read_dir(folder)?.flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect())
}

/// The bytes that an image takes on its disk.
pub(super) fn allocated(file: &Path) -> u64 {
    fs::metadata(file).map_or(0, |found| found.blocks() * 512)
}
