//! `palisade import pacemaker`: converts a Pacemaker configuration (a CIB) into a `cluster.toml`.
//!
//! This module only reads the input and writes the result. The conversion is in [`crate::pacemaker::import`].

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use palisade_os::secret;

use crate::command::{CommandError, CommandResult, print, write_new_file};
use crate::pacemaker::import::convert;
use crate::pacemaker::import::input::{self, NOT_A_CIB_HINT};

/// Convert the configuration of another cluster manager.
#[derive(Debug, Args)]
#[command(after_help = examples!("import pacemaker cib.xml --out cluster.toml"))]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Convert a Pacemaker configuration to a cluster.toml, without changing the cluster.
    ///
    /// Anything that was left out or needs your attention is reported on standard error. To migrate the
    /// cluster, run `palisade init --from-pacemaker` instead, which also fills in the values that a CIB
    /// lacks.
    Pacemaker(ImportOptions),
}

#[derive(Debug, Args)]
struct ImportOptions {
    /// The CIB, as written by `pcs cluster cib`, `crm configure show xml` or `cibadmin --query`. `-` reads standard input.
    file: PathBuf,
    /// Write the configuration to this file instead of printing it. An existing file is never overwritten.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let Command::Pacemaker(options) = &options.command;
    import_pacemaker(options)
}

fn import_pacemaker(options: &ImportOptions) -> CommandResult {
    let ImportOptions { file, out } = options;
    let input_name =
        if file == Path::new("-") { "standard input".to_owned() } else { file.display().to_string() };
    let xml = read_cib(file, &input_name)?;
    let imported = convert::import_cib(&xml)
        .map_err(|error| CommandError::failed(format!("{input_name}: {error}. {NOT_A_CIB_HINT}")))?;

    match out {
        Some(out) => write_new_file(out, imported.text.as_bytes())?,
        None => print(&imported.text),
    }
    for message in imported.messages {
        eprintln!("{message}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Reads the XML of a CIB from a file, or from standard input if `file` is `-`. Errors begin with
/// `input_name`.
fn read_cib(file: &Path, input_name: &str) -> Result<String, CommandError> {
    // The extra byte lets `extract_xml` detect an input that is too large.
    let read_limit = input::MAX_BYTES as u64 + 1;
    let mut bytes = Vec::new();
    let read_result = if file == Path::new("-") {
        std::io::stdin().lock().take(read_limit).read_to_end(&mut bytes)
    } else {
        File::open(file).and_then(|file| file.take(read_limit).read_to_end(&mut bytes))
    };
    read_result.map_err(|error| {
        CommandError::failed(format!(
            "{input_name}: {error}. {}",
            secret::read_error_hint(&error, NOT_A_CIB_HINT)
        ))
    })?;
    input::extract_xml(bytes).map_err(|error| CommandError::failed(format!("{input_name}: {error}")))
}

#[cfg(test)]
mod tests;
