//! Checks whether a spare host has what a Compose project needs to start: a valid file and its images.
//!
//! A missing image is only a doubt, because Compose tries to pull it. That fails if the registry is
//! unreachable or no longer has the image, and otherwise delays the failover.

use std::time::Duration;

use palisade_config::part::{Compose, ContainerEngine};
use tokio::time::Instant;

use super::ContainerDriver;
use super::compose::{compose_command, environment_prefix};
use super::podman::PODMAN;
use super::start::last_line;
use crate::workload::{CanStart, DriverOwner};

/// How often the project is checked. Compose is too expensive to run at every poll.
const CHECK_INTERVAL: Duration = Duration::from_secs(120);
/// How soon a doubt is checked again. This also delays the first check, which must not slow down a boot.
const RECHECK_INTERVAL: Duration = Duration::from_secs(15);
/// The timeout for each program. The state of the workload is not polled meanwhile.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of the latest check.
pub(super) struct ImageCheck {
    pub(super) result: CanStart,
    due_at: Instant,
}

impl Default for ImageCheck {
    fn default() -> Self {
        Self { result: CanStart::Yes, due_at: Instant::now() + RECHECK_INTERVAL }
    }
}

impl ContainerDriver {
    /// Repeats the check if it is due. A running project needs none, because its containers keep their
    /// images from being removed.
    pub(super) async fn check_images(&self, compose: &Compose) {
        if self.is_still_running() {
            self.cache().image_check = ImageCheck::default();
            return;
        }
        if self.shared.options.owner != DriverOwner::Agent || Instant::now() < self.cache().image_check.due_at
        {
            return;
        }
        // A program that hangs or cannot run gives no result, so the previous result stays.
        let result = self.find_missing_image(compose).await;
        let check = &mut self.cache().image_check;
        if let Some(result) = result {
            check.result = result;
        }
        check.due_at =
            Instant::now() + if check.result == CanStart::Yes { CHECK_INTERVAL } else { RECHECK_INTERVAL };
    }

    async fn find_missing_image(&self, compose: &Compose) -> Option<CanStart> {
        let folder = compose.folder().display();
        let command = compose_command(compose.engine, &compose.file, Some(&compose.project), &["config"]);
        let (status, config) = self.checker.run(&command, &[], PROGRAM_TIMEOUT).await.ok()?;
        if status != 0 {
            return Some(CanStart::Doubtful(format!(
                "`compose config` fails in {folder}: {}",
                last_line(&config)
            )));
        }

        let engine = match compose.engine {
            ContainerEngine::Docker => "docker",
            ContainerEngine::Podman => PODMAN,
        };
        for image in configured_images(&config) {
            let mut command = environment_prefix(compose.engine, &compose.file);
            command.extend([engine, "image", "inspect", "--format={{.Id}}", "--", image].map(str::to_owned));
            if self.checker.run(&command, &[], PROGRAM_TIMEOUT).await.ok()?.0 != 0 {
                return Some(CanStart::Doubtful(format!(
                    "the image {image} is missing (pull or build it with Compose in {folder})"
                )));
            }
        }
        Some(CanStart::Yes)
    }
}

/// Returns the images of the services in the output of `compose config`, which has a fixed indentation. Only
/// the beginning of a long output is captured, so an unterminated last line is ignored.
fn configured_images(config: &str) -> Vec<&str> {
    let complete_lines = config.rsplit_once('\n').map_or("", |(lines, _)| lines);
    complete_lines
        .lines()
        .skip_while(|line| *line != "services:")
        .skip(1)
        .take_while(|line| line.is_empty() || line.starts_with(' '))
        .filter_map(|line| line.strip_prefix("    image: "))
        .map(|image| image.trim_matches(['"', '\'']))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_images_of_services_are_listed() {
        let config = "warning\nname: shop\nservices:\n  db:\n    environment:\n      image: no\n    image: db:15\n  \
                      web:\n    image: '7'\nx-defaults:\n  job:\n    image: unused\n";
        assert_eq!(configured_images(config), ["db:15", "7"]);
        assert!(configured_images("services:\n  db:\n    image: d").is_empty());
    }
}
