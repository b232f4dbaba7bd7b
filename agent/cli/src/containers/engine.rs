//! Runs read-only queries through the `docker` or `podman` command.

use std::path::Path;

use palisade_agent::workload::container::compose_command;
use palisade_config::part::ContainerEngine;
use palisade_os::program::{self, TimeLimit};
use serde_json::Value;

pub(super) fn query(engine: ContainerEngine, arguments: &[&str]) -> Result<String, String> {
    let mut command = program::command(engine.command(), arguments);
    // The agent always uses the local engine, so ignore a remote engine that the administrator's environment
    // selects.
    command.env("DOCKER_HOST", "unix:///run/docker.sock").env_remove("DOCKER_CONTEXT");
    command.env_remove("CONTAINER_HOST").env_remove("CONTAINER_CONNECTION");
    Ok(program::stdout(&mut command, TimeLimit::QUICK_QUERY)?)
}

pub(super) fn query_compose(
    engine: ContainerEngine,
    file: &Path,
    arguments: &[&str],
) -> Result<String, String> {
    let mut command = program::command_from_argv(&compose_command(engine, file, None, arguments));
    let output = program::output(&mut command, TimeLimit::QUICK_QUERY)?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    // The last line usually has the error. But if Compose is missing, Docker prints its whole help after the
    // error.
    let lines: Vec<&str> = output.stderr.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let reason =
        lines.iter().find(|line| line.contains("not a docker command")).or(lines.last()).unwrap_or(&"");
    Err(format!(
        "`{} compose {}` failed for {}: {reason}",
        engine.command(),
        arguments.join(" "),
        file.display()
    ))
}

/// Runs `inspect` on the named objects. `kind` is `container`, `image` or `volume`.
pub(super) fn inspect(engine: ContainerEngine, kind: &str, names: &[&str]) -> Result<Vec<Value>, String> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let json = query(engine, &[&[kind, "inspect", "--"], names].concat())?;
    serde_json::from_str(&json)
        .map_err(|error| format!("cannot parse {engine}'s description of a {kind}: {error}"))
}

/// Runs `inspect` on all containers that match `ps --filter`.
pub(super) fn inspect_matching(engine: ContainerEngine, filter: &str) -> Result<Vec<Value>, String> {
    let ids = query(engine, &["ps", "--all", "--quiet", "--no-trunc", "--filter", filter])?;
    inspect(engine, "container", &ids.lines().collect::<Vec<_>>())
}

/// Returns the string at a JSON pointer, or an empty string if there is none.
pub(super) fn string_at<'a>(description: &'a Value, pointer: &str) -> &'a str {
    description.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// Whether the value at this JSON pointer is `true`.
pub(super) fn is_true_at(description: &Value, pointer: &str) -> bool {
    description.pointer(pointer) == Some(&Value::Bool(true))
}
