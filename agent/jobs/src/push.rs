//! Takes the steps of `palisade push` that another host sends through the agents.
//!
//! The scheduler keeps a step in files below /run, and starts `palisade-push@ID.service`, which may change /etc/palisade.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use palisade_client::CONFIG_PATH;
use palisade_client::job_processes::uses_systemd_units;
use palisade_client::push::{PushAnswer, PushRequest, PushTask};
use palisade_os::config_file::accepted::load_usable;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::file::{Durability, FileAccess, list, replace};
use palisade_os::staged::StagedFile;
use palisade_os::systemd::systemctl;

use crate::with_path;

/// Only root can enter the folder above it.
const FOLDER: &str = "/run/palisade/jobs/push";
/// The steps of `palisade remote` that a push needs.
const STEPS: [&str; 8] = ["look", "stage", "take", "reload", "keep", "finish", "back", "clear"];
/// SAFE-12: the most bytes of input, and the most files of all steps.
const INPUT_MAX: u64 = 4 << 20;
const FILES_MAX: usize = 24;
/// The files of an interrupted push are removed after this time.
const STALE: Duration = Duration::from_secs(600);

fn file(id: u64, kind: &str) -> PathBuf {
    Path::new(FOLDER).join(format!("{id}.{kind}"))
}

/// Answers one request.
pub(crate) fn handle_request(PushRequest { id, task }: PushRequest) -> PushAnswer {
    let answered = match task {
        PushTask::StdinChunk(from, piece) => admit().and_then(|()| keep(id, from, &piece)),
        PushTask::Begin(words) => admit().and_then(|()| begin(id, &words)),
        PushTask::PollResult => end(id),
    };
    answered.unwrap_or_else(PushAnswer::Failed)
}

/// A push that ends `push_by = "agents"` still has to finish, or to go back. Until then, the previous file is there.
fn admit() -> Result<(), String> {
    let own = Path::new(CONFIG_PATH);
    let allows =
        |path: &Path| load_usable(path).is_ok_and(|usable| usable.config.cluster().allows_agent_push);
    if !allows(own) && !StagedFile::new(own).previous_version().is_some_and(|previous| allows(&previous)) {
        return Err(format!("its {CONFIG_PATH} is not valid, or does not have `push_by = \"agents\"`"));
    }
    let folder = Path::new(FOLDER);
    fs::create_dir_all(folder).map_err(with_path(folder))?;
    let is_removed = |path: &PathBuf| {
        let age = fs::metadata(path).and_then(|file| file.modified()).map(|time| time.elapsed());
        matches!(age, Ok(Ok(age)) if age > STALE) && PrivateFiles.remove(path).is_ok()
    };
    match list(folder)?.into_iter().filter(|path| !is_removed(path)).count() < FILES_MAX {
        true => Ok(()),
        false => Err("too many pushes were interrupted. Try again in 10 min".to_owned()),
    }
}

fn keep(id: u64, from: u64, piece: &str) -> Result<PushAnswer, String> {
    let piece = BASE64_STANDARD.decode(piece).map_err(|_| "a piece of the files is damaged".to_owned())?;
    if from.saturating_add(piece.len() as u64) > INPUT_MAX {
        return Err(format!("the files have more than {} MiB. Push them by ssh", INPUT_MAX >> 20));
    }
    let path = file(id, "input");
    let open = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path);
    open.and_then(|file| file.write_all_at(&piece, from)).map_err(with_path(&path))?;
    Ok(PushAnswer::Pending)
}

fn is_step(words: &[String]) -> bool {
    match words {
        [only] => only == "--version",
        [first, step, ..] => first == "remote" && STEPS.contains(&step.as_str()),
        [] => false,
    }
}

fn begin(id: u64, words: &[String]) -> Result<PushAnswer, String> {
    if !is_step(words) {
        return Err("the agents pass on only the steps of `palisade push`".to_owned());
    }
    let path = file(id, "words");
    let written = File::create_new(&path).and_then(|mut file| file.write_all(&serde_json::to_vec(words)?));
    written.map_err(with_path(&path))?;
    let unit = format!("palisade-push@{id}.service");
    let mut command = if uses_systemd_units() {
        systemctl(&["start", &unit])
    } else {
        let mut command = Command::new(crate::start::program_path().map_err(with_path(&path))?);
        command.args(["push", &id.to_string()]);
        command
    };
    let mut child =
        command.stdin(Stdio::null()).spawn().map_err(|error| format!("{unit} cannot start: {error}"))?;
    std::thread::spawn(move || {
        if !child.wait().is_ok_and(|status| status.success()) {
            drop(leave(
                id,
                &PushAnswer::Failed(format!("the step was interrupted. See `journalctl -u {unit}` there")),
            ));
        }
    });
    Ok(PushAnswer::Pending)
}

fn end(id: u64) -> Result<PushAnswer, String> {
    let path = file(id, "result");
    match fs::read(&path) {
        Ok(result) => {
            drop((PrivateFiles.remove(&file(id, "words")), PrivateFiles.remove(&path)));
            serde_json::from_slice(&result).map_err(|error| error.to_string())
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound && file(id, "words").exists() => {
            Ok(PushAnswer::Pending)
        }
        Err(error) => Err(with_path(&path)(error)),
    }
}

fn leave(id: u64, result: &PushAnswer) -> io::Result<()> {
    drop(PrivateFiles.remove(&file(id, "input")));
    replace(&file(id, "result"), &serde_json::to_vec(result)?, FileAccess::Private, Durability::ProcessCrash)
}

/// `palisade-jobs push ID`: takes the step, and leaves its result.
pub(crate) fn run(id: &str) -> Result<(), String> {
    let id: u64 = id.parse().map_err(|_| format!("`{id}` is not the number of a step"))?;
    let path = file(id, "words");
    let words: Vec<String> =
        fs::read(&path).and_then(|words| Ok(serde_json::from_slice(&words)?)).map_err(with_path(&path))?;
    let input = File::open(file(id, "input")).map_or_else(|_| Stdio::null(), Stdio::from);
    let output = crate::palisade_command()?
        .args(words)
        .stdin(input)
        .output()
        .map_err(|error| format!("palisade: {error}"))?;
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    let result = match output.status.success() {
        true => PushAnswer::Succeeded(text(&output.stdout)),
        false if output.stderr.is_empty() => PushAnswer::Failed(output.status.to_string()),
        false => PushAnswer::Failed(text(&output.stderr)),
    };
    leave(id, &result).map_err(with_path(Path::new(FOLDER)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_steps_of_a_push_are_taken() {
        for (line, is_taken) in [
            ("--version", true),
            ("remote take -- /etc/palisade/cluster.toml", true),
            ("remote", false),
            ("remote release", false),
            ("remote report", false),
            ("fence take", false),
            ("--version fence", false),
        ] {
            assert_eq!(is_step(&line.split(' ').map(str::to_owned).collect::<Vec<_>>()), is_taken, "{line}");
        }
    }
}
