//! Parses the output of `compose config`, which is a project's Compose files merged and with variables
//! substituted.
//!
//! Docker prints mounts in the long syntax with absolute paths, while podman-compose prints them as they were
//! written. Both forms are supported.

use std::path::Path;

use yaml_rust2::{Yaml, YamlLoader};

use super::local_mounts::{ContainerMount, ContainerVolume};

pub(super) struct ComposeFile(Yaml);

pub(super) struct Service<'a> {
    pub(super) name: &'a str,
    pub(super) image: Option<&'a str>,
    /// The writable mounts.
    pub(super) mounts: Vec<ContainerMount>,
    /// The paths inside the container of all mounts, including read-only ones.
    pub(super) mount_targets: Vec<&'a str>,
}

/// One entry of a service's `volumes`.
struct VolumeEntry<'a> {
    source: Option<&'a str>,
    target: &'a str,
    holds_data: bool,
}

impl ComposeFile {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let unreadable = |reason: &str| format!("cannot parse the output of `compose config`: {reason}");
        let documents = YamlLoader::load_from_str(text).map_err(|error| unreadable(&error.to_string()))?;
        let document = documents.into_iter().find(|document| document["services"].as_hash().is_some());
        document.map(Self).ok_or_else(|| unreadable("it has no services"))
    }

    /// Returns the project name that Compose would choose. `environment` is the content of `.env`.
    pub(super) fn project_name(&self, folder: &Path, environment: &str) -> String {
        if let Some(name) = self.0["name"].as_str() {
            return name.to_owned();
        }
        let variable = environment
            .lines()
            .find_map(|line| line.trim_start_matches('\u{feff}').strip_prefix("COMPOSE_PROJECT_NAME="));
        let mut name = match variable {
            Some(name) => name.to_owned(),
            None => folder.file_name().unwrap_or_default().to_string_lossy().to_lowercase(),
        };
        name.retain(|character| {
            character.is_ascii_lowercase() || character.is_ascii_digit() || "-_".contains(character)
        });
        name
    }

    pub(super) fn services(&self, folder: &Path, project: &str) -> Vec<Service<'_>> {
        let mut services = Vec::new();
        for (name, service) in self.0["services"].as_hash().into_iter().flatten() {
            let name = name.as_str().unwrap_or_default();
            let entries: Vec<VolumeEntry<'_>> =
                service["volumes"].as_vec().into_iter().flatten().map(VolumeEntry::parse).collect();
            let writable = entries.iter().filter(|entry| entry.holds_data);
            services.push(Service {
                name,
                image: service["image"].as_str(),
                mounts: writable.map(|entry| self.mount(entry, name, folder, project)).collect(),
                mount_targets: entries.iter().map(|entry| entry.target).collect(),
            });
        }
        services
    }

    fn mount(&self, entry: &VolumeEntry<'_>, service: &str, folder: &Path, project: &str) -> ContainerMount {
        let Some(source) = entry.source else {
            return ContainerMount::Anonymous {
                container: service.to_owned(),
                target: entry.target.to_owned(),
            };
        };
        if let Some(in_home) = source.strip_prefix("~/") {
            return ContainerMount::Path(Path::new("/root").join(in_home));
        }
        if source.starts_with(['/', '.']) {
            return ContainerMount::Path(folder.join(source).components().collect());
        }
        let definition = &self.0["volumes"][source];
        let option = |name: &str| definition["driver_opts"][name].as_str().unwrap_or_default().to_owned();
        let name = match definition["name"].as_str() {
            Some(name) => name.to_owned(),
            None if definition["external"].as_bool() == Some(true) => source.to_owned(),
            None => format!("{project}_{source}"),
        };
        ContainerMount::Volume(ContainerVolume {
            name,
            file_system: option("type"),
            device: option("device"),
        })
    }
}

impl<'a> VolumeEntry<'a> {
    fn parse(entry: &'a Yaml) -> Self {
        let Some(short) = entry.as_str() else {
            let is_storage = matches!(entry["type"].as_str(), Some("bind" | "volume") | None);
            return Self {
                source: entry["source"].as_str(),
                target: entry["target"].as_str().unwrap_or_default(),
                holds_data: is_storage && entry["read_only"].as_bool() != Some(true),
            };
        };
        match short.split(':').collect::<Vec<_>>().as_slice() {
            [source, target] => Self { source: Some(source), target, holds_data: true },
            [source, target, options] => Self {
                source: Some(source),
                target,
                holds_data: !options.split(',').any(|option| option == "ro"),
            },
            _ => Self { source: None, target: short, holds_data: true },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOCKER_OUTPUT: &str = "
name: wiki
services:
  db:
    volumes:
      - { type: bind, source: /opt/Wiki/data, target: /data }
      - { type: bind, source: /opt/site, target: /site, read_only: true }
      - { type: volume, source: uploads, target: /uploads }
      - { type: volume, source: nas, target: /nas }
      - { type: volume, target: /cache }
      - { type: tmpfs, target: /tmp }
volumes:
  uploads: { name: wiki_uploads }
  nas: { name: wiki_nas, driver_opts: { type: nfs, device: ':/export' } }
";
    const PODMAN_OUTPUT: &str = "
services:
  db:
    volumes: ['./data:/data', '/opt/site:/site:z,ro', 'uploads:/uploads:rw', 'nas:/nas', /cache]
volumes:
  uploads: null
  nas: { driver_opts: { type: nfs, device: ':/export' } }
";

    #[test]
    fn both_providers_yield_the_same_writable_mounts() {
        let folder = Path::new("/opt/Wiki");
        let volume = |name: &str, file_system: &str, device: &str| {
            ContainerMount::Volume(ContainerVolume {
                name: name.into(),
                file_system: file_system.into(),
                device: device.into(),
            })
        };
        let expected = [
            ContainerMount::Path("/opt/Wiki/data".into()),
            volume("wiki_uploads", "", ""),
            volume("wiki_nas", "nfs", ":/export"),
            ContainerMount::Anonymous { container: "db".into(), target: "/cache".into() },
        ];
        for text in [DOCKER_OUTPUT, PODMAN_OUTPUT] {
            let file = ComposeFile::parse(text).unwrap();
            assert_eq!(file.project_name(folder, ""), "wiki");
            assert_eq!(file.services(folder, "wiki")[0].mounts, expected);
        }
        assert_eq!(
            ComposeFile::parse(PODMAN_OUTPUT)
                .unwrap()
                .project_name(folder, "A=1\r\nCOMPOSE_PROJECT_NAME=\"docs\"\r\n"),
            "docs"
        );
        assert!(ComposeFile::parse("volumes: {}").is_err());
    }
}
