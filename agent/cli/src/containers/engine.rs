//! Questions to the command of Docker or Podman. Nothing is changed here.

use std::path::Path;

use palisade_agent::workload::container::compose_command;
use palisade_config::part::ContainerEngine;
use palisade_os::program::{self, TimeLimit};
use serde_json::Value;

pub(super) fn query(engine: ContainerEngine, arguments: &[&str]) -> Result<String, String> {
    let mut command = program::command(engine.command(), arguments);
    // The agent uses the local engine, whatever the administrator's session points to.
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
    // Docker follows "compose is not a docker command" with its whole help.
    let lines: Vec<&str> = output.stderr.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let why = lines.iter().find(|line| line.contains("not a docker command")).or(lines.last()).unwrap_or(&"");
    Err(format!("`{} compose {}` fails for {}: {why}", engine.command(), arguments.join(" "), file.display()))
}

/// The descriptions of these objects, which are containers, images or volumes.
pub(super) fn inspect(engine: ContainerEngine, kind: &str, names: &[&str]) -> Result<Vec<Value>, String> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let json = query(engine, &[&[kind, "inspect", "--"], names].concat())?;
    serde_json::from_str(&json)
        .map_err(|error| format!("{engine}'s description of a {kind} cannot be read: {error}"))
}

/// The descriptions of all containers that match this filter of `ps`.
pub(super) fn inspect_matching(engine: ContainerEngine, filter: &str) -> Result<Vec<Value>, String> {
    let ids = query(engine, &["ps", "--all", "--quiet", "--no-trunc", "--filter", filter])?;
    inspect(engine, "container", &ids.lines().collect::<Vec<_>>())
}

/// The text at this JSON pointer, or an empty one.
pub(super) fn string_at<'a>(description: &'a Value, pointer: &str) -> &'a str {
    description.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// Whether the value at this JSON pointer is `true`.
pub(super) fn is_true_at(description: &Value, pointer: &str) -> bool {
    description.pointer(pointer) == Some(&Value::Bool(true))
}
