//! Decides the state of a part from the states of its containers, and the order in which they stop.

use super::super::ObservedState;
use super::inspection::{Container, ContainerState};

/// Combines the states of `containers` into the state of the part.
///
/// `services` lists the Compose services that have to run. If it is `None`, every service has to run. A
/// container that has exited successfully is acceptable unless `is_long_running` returns true for it, which
/// means that its original restart policy would have restarted it.
pub(super) fn combined_state(
    containers: &[Container],
    services: Option<&[String]>,
    is_long_running: impl Fn(&Container) -> bool,
) -> ObservedState {
    let states: Vec<ObservedState> = containers.iter().map(Container::observed_state).collect();
    if let Some(unknown) = states.iter().find(|state| matches!(state, ObservedState::Unknown { .. })) {
        return unknown.clone();
    }
    if !states.contains(&ObservedState::Running) {
        return states
            .into_iter()
            .find(|state| *state != ObservedState::Stopped)
            .unwrap_or(ObservedState::Stopped);
    }

    for service in services.unwrap_or_default() {
        if !containers.iter().any(|container| container.service.as_ref() == Some(service)) {
            return ObservedState::PartlyRunning {
                description: format!("service {service} has no container"),
            };
        }
    }

    for (container, state) in containers.iter().zip(&states) {
        let is_required = match (services, &container.service) {
            (Some(services), Some(service)) => services.contains(service),
            (None, Some(_)) => true,
            (_, None) => false,
        };
        let has_finished = has_succeeded(container) && !is_long_running(container);
        if is_required && *state != ObservedState::Running && !has_finished {
            let name = &container.name;
            let description = if container.state == ContainerState::Exited {
                format!("container {name} exited with status {}", container.exit_code)
            } else {
                format!("container {name} is not running")
            };
            return ObservedState::PartlyRunning { description };
        }
    }
    ObservedState::Running
}

pub(super) fn has_succeeded(container: &Container) -> bool {
    container.state == ContainerState::Exited && container.exit_code == 0
}

/// Groups the containers that are not stopped yet, in the order in which the groups must be stopped. A
/// container is stopped before its dependencies.
pub(super) fn stop_order(containers: &[Container]) -> Vec<Vec<&Container>> {
    let mut remaining: Vec<&Container> =
        containers.iter().filter(|container| container.observed_state() != ObservedState::Stopped).collect();
    let mut groups = Vec::new();
    while !remaining.is_empty() {
        let is_needed = |container: &&Container| remaining.iter().any(|other| depends_on(other, container));
        let (needed, unneeded): (Vec<&Container>, Vec<&Container>) =
            remaining.iter().copied().partition(is_needed);
        if unneeded.is_empty() {
            // The dependencies form a cycle.
            groups.push(needed);
            break;
        }
        groups.push(unneeded);
        remaining = needed;
    }
    groups
}

fn depends_on(container: &Container, other: &Container) -> bool {
    container
        .dependencies
        .iter()
        .any(|dependency| *dependency == other.id || Some(dependency) == other.service.as_ref())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use palisade_config::part::ContainerEngine;

    use super::super::inspection::ContainerProcess;
    use super::*;

    fn running(service: &str, dependencies: &[&str]) -> Container {
        Container {
            engine: ContainerEngine::Docker,
            id: format!("id-{service}"),
            name: service.to_owned(),
            state: ContainerState::Running,
            process: ContainerProcess::InContainer { pid: 7, cgroup: None },
            exit_code: 0,
            stop_timeout: Duration::ZERO,
            restart_policy: None,
            service: Some(service.to_owned()),
            dependencies: dependencies.iter().map(|name| (*name).to_owned()).collect(),
            unit: None,
        }
    }

    fn exited(service: &str, exit_code: i64) -> Container {
        Container {
            state: ContainerState::Exited,
            process: ContainerProcess::Gone,
            exit_code,
            ..running(service, &[])
        }
    }

    #[test]
    fn a_project_runs_if_each_service_runs_or_has_finished() {
        let services = ["app", "db", "init"].map(str::to_owned);
        let state_of = |containers: &[Container]| {
            combined_state(containers, Some(&services), |container| container.name == "db")
        };
        let partly_running =
            |description: &str| ObservedState::PartlyRunning { description: description.to_owned() };
        let app = || running("app", &[]);
        let db = || running("db", &[]);
        assert_eq!(state_of(&[]), ObservedState::Stopped);
        assert_eq!(
            state_of(&[exited("app", 0), exited("db", 137), exited("init", 0)]),
            ObservedState::Stopped
        );
        assert_eq!(
            state_of(&[app(), db(), exited("init", 0), exited("removed-service", 137)]),
            ObservedState::Running
        );
        assert_eq!(
            state_of(&[app(), db(), exited("init", 1)]),
            partly_running("container init exited with status 1")
        );
        assert_eq!(
            state_of(&[app(), exited("db", 0), exited("init", 0)]),
            partly_running("container db exited with status 0")
        );
        assert_eq!(state_of(&[app(), exited("init", 0)]), partly_running("service db has no container"));
    }

    #[test]
    fn safe_1_a_project_is_not_stopped_while_any_container_may_run() {
        let state_of =
            |container: Container| combined_state(&[exited("app", 143), container], None, |_| false);
        let one_off = Container { service: None, ..running("shell", &[]) };
        assert!(matches!(state_of(one_off), ObservedState::PartlyRunning { .. }));
        let restarting = Container { state: ContainerState::Restarting, ..exited("db", 1) };
        assert!(matches!(state_of(restarting), ObservedState::StoppedWithLeftovers { .. }));
        let unreadable =
            Container { process: ContainerProcess::PidOutsideContainer(7), ..running("db", &[]) };
        assert!(matches!(state_of(unreadable), ObservedState::Unknown { .. }));
    }

    #[test]
    fn a_container_stops_before_those_that_it_depends_on() {
        let order = |containers: &[Container]| -> Vec<String> {
            let names = |group: Vec<&Container>| {
                group.iter().map(|container| container.name.as_str()).collect::<Vec<_>>().join(" ")
            };
            stop_order(containers).into_iter().map(names).collect()
        };
        let project =
            [running("db", &[]), running("app", &["db"]), running("worker", &["id-db"]), exited("init", 0)];
        assert_eq!(order(&project), ["app worker", "db"]);
        assert_eq!(order(&[running("one", &["two"]), running("two", &["one"])]), ["one two"]);
    }
}
