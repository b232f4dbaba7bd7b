//! Parts that are containers of root's Podman. The containers exist on each host, and only the agent starts them. Podman has no daemon, and
//! each `podman` command may wait for a lock. So the agent finds out from the container's cgroup whether the container runs, and kills the
//! processes there, even if the command hangs.

use std::io::ErrorKind::NotFound;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use nix::libc::ESRCH;
use palisade_core::config::part;

use super::cgroup::{Cgroup, mount};
use super::driver::{Connect, Drive, Driver, Host, Of, ProcessPlace, SWEEP, StartError};
use super::helper_program::{HelperProgram, NoResult};
use super::unit::Unit;
use super::{Autostart, Observed, STATUS_TIMEOUT};

const PODMAN: &str = "/usr/bin/podman";
/// Prints the fields of [`Found`] for each container.
const FORMAT: &str = "found|{{.Id}}|{{.Name}}|{{.State.Status}}|{{.State.Pid}}|{{.Config.StopTimeout}}|{{.HostConfig.RestartPolicy.Name}}|\
                      {{index .Config.Labels \"PODMAN_SYSTEMD_UNIT\"}}";
/// The exit status of `podman container exists` if there is no such container.
const NO_CONTAINER: i32 = 1;
/// This file exists if Podman has run since the host has booted.
const USED: &str = "/run/libpod";
/// How long Podman may take to kill a container that has not stopped in time, and to remove its mounts and network.
const CLEAR: Duration = Duration::from_secs(10);
/// Of a container's own stop time-out: Podman takes any number of seconds, for "no limit".
const STOP_MAX: Duration = Duration::from_hours(24);
/// How long Podman may take during a kill.
const LAST_WORD: Duration = Duration::from_millis(1500);

pub(super) struct Container {
    host: Arc<Host>,
    name: String,
    start_timeout: Duration,
    /// From the configuration. Without a value, the container's own time-out applies.
    stop_timeout: Option<Duration>,
    podman: HelperProgram,
    /// The cgroup of the container at the last look.
    cgroup: Mutex<Option<Cgroup>>,
}

impl Connect for part::Podman {
    fn driver(&self, of: Of<'_>) -> Driver {
        let unit = format!("palisade-workload-{}-podman.service", of.tag);
        let description = format!("Podman for Palisade workload {}", of.name);
        Driver::from(Container {
            host: of.host.clone(),
            name: self.container.clone(),
            start_timeout: of.limits().start,
            stop_timeout: of.part.stop_timeout,
            podman: HelperProgram::new(of.host.clone(), unit, description, true),
            cgroup: Mutex::default(),
        })
    }
}

#[async_trait]
impl Drive for Container {
    async fn start(&self) -> Result<(), StartError> {
        let name = &self.name;
        let none = || StartError::NotBegun(format!("there is no container {name} on this host"));
        let found = self.find(STATUS_TIMEOUT).await?.ok_or_else(none)?;
        if found.state == ContainerState::Stopping {
            // SAFE-1: a container that is being stopped by hand has this state too, and still runs.
            return Err(if found.observed() == Observed::Stopped {
                StartError::NotBegun(format!(
                    "Podman cannot start container {name} again, because its conmon process was killed. Remove the container, and create it again"
                ))
            } else {
                StartError::Failed(format!("container {name} is being stopped"))
            });
        }
        Ok(self.podman(&["start", &found.id], self.start_timeout).await?)
    }

    async fn stop(&self) -> Result<(), String> {
        let Some(found) = self.find(STATUS_TIMEOUT).await? else { return Ok(()) };
        let limit = self.stop_timeout.unwrap_or(found.stop_timeout);
        let seconds = limit.as_millis().div_ceil(1000).to_string();
        self.podman(&["stop", "--time", &seconds, &found.id], limit + CLEAR).await
    }

    /// SAFE-3: the processes are killed first, because Podman may hang.
    async fn kill(&self) -> Result<(), String> {
        let swept = match self.seen() {
            Some(cgroup) => cgroup.kill(SWEEP).await.map_err(|error| error.to_string()),
            None => Ok(false),
        };
        let told = async {
            match self.find(LAST_WORD).await? {
                Some(found) if found.observed() != Observed::Stopped => {
                    self.podman(&["stop", "--time", "0", &found.id], LAST_WORD).await
                }
                Some(_) | None => Ok(()),
            }
        };
        match (swept, told.await) {
            (_, Ok(())) => Ok(()),
            (Ok(true), Err(why)) => {
                tracing::warn!(
                    why,
                    container = self.name,
                    "Podman did not end a container. Its processes were killed"
                );
                Ok(())
            }
            (Ok(false), Err(told)) => Err(told),
            (Err(swept), Err(told)) => Err(format!("{swept}; {told}")),
        }
    }

    async fn status(&self) -> Observed {
        if self.seen().is_some_and(|cgroup| cgroup.populated().unwrap_or(false)) {
            return Observed::Running;
        }
        if is_missing() {
            let used = Path::new(USED).exists();
            return if used { Observed::Missing { what: PODMAN.to_owned() } } else { Observed::Stopped };
        }
        match self.find(STATUS_TIMEOUT).await {
            Ok(None) => Observed::Stopped,
            Ok(Some(found)) => found.observed(),
            Err(why) => Observed::Unknown { why },
        }
    }

    /// SAFE-9: it may start by Podman's restart policy, or by a unit that runs it. Such a unit may create the container only when it
    /// starts.
    async fn autostart(&self) -> Autostart {
        if is_missing() {
            return Autostart::Absent { what: PODMAN.to_owned() };
        }
        let found = match self.find(STATUS_TIMEOUT).await {
            Ok(found) => found,
            Err(why) => return Autostart::Unknown { why },
        };
        let restart = found.as_ref().map_or("", |found| &found.restart);
        if !["", "no", "never"].contains(&restart) {
            return Autostart::On {
                what: format!(
                    "container {} has the restart policy {restart}. Create it again with `--restart=no`, so that only the agent starts it",
                    self.name
                ),
            };
        }
        if let ProcessPlace::Units = self.host.place {
            // As `podman generate systemd` names them. Podman knows the unit of a container that was created by one.
            let usual = |name: &str| format!("container-{name}.service");
            let known = found.iter().flat_map(|found| [usual(&found.id), found.unit.clone()]);
            for unit in std::iter::once(usual(&self.name)).chain(known).filter(|unit| !unit.is_empty()) {
                match Unit::new(self.host.clone(), &unit, None, None).autostart().await {
                    Autostart::Off | Autostart::Absent { .. } | Autostart::Barred { .. } => {}
                    started @ (Autostart::On { .. } | Autostart::Unknown { .. }) => return started,
                }
            }
        }
        if found.is_some() {
            Autostart::Off
        } else {
            Autostart::Absent { what: format!("container {}", self.name) }
        }
    }
}

impl Container {
    fn seen(&self) -> Option<Cgroup> {
        self.cgroup.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Asks Podman about the container. Returns `None` if there is no container of this name.
    async fn find(&self, limit: Duration) -> Result<Option<Found>, String> {
        let (status, said) =
            self.run(&["container", "inspect", "--format", FORMAT, &self.name], limit).await?;
        if status != 0 {
            // Podman ends with the same exit status if it could not read its containers.
            let (exists, _) = self.run(&["container", "exists", &self.name], limit).await?;
            return if exists == NO_CONTAINER {
                Ok(None)
            } else {
                Err(self.failed("inspect", status, &said))
            };
        }
        let found = said.lines().find_map(Found::read);
        let found = found.ok_or_else(|| self.failed("inspect", status, &said))?;
        // Podman also finds a container whose id begins with this name.
        if found.name != self.name {
            return Ok(None);
        }
        if let Process::Own(cgroup) = &found.process {
            *self.cgroup.lock().unwrap_or_else(PoisonError::into_inner) = visible(cgroup.clone());
        }
        Ok(Some(found))
    }

    async fn podman(&self, words: &[&str], limit: Duration) -> Result<(), String> {
        let (status, said) = self.run(words, limit).await?;
        if status == 0 { Ok(()) } else { Err(self.failed(words.first().unwrap_or(&""), status, &said)) }
    }

    async fn run(&self, words: &[&str], limit: Duration) -> Result<(i32, String), String> {
        let argv: Vec<String> = [PODMAN].iter().chain(words).map(|word| (*word).to_owned()).collect();
        // With the id of a unit, Podman would leave conmon in that unit's cgroup, and not give it one of its own.
        let environment = [("INVOCATION_ID".into(), String::new())];
        self.podman.run(&argv, &environment, limit).await.map_err(|unsaid| match unsaid {
            NoResult::Missing(program) => format!("cannot run {program}. Install Podman (Debian: podman)"),
            NoResult::Failed(why) => why,
        })
    }

    /// The reason is in the last line of Podman's output.
    fn failed(&self, order: &str, status: i32, said: &str) -> String {
        let why = said.lines().last().unwrap_or_default();
        format!("podman {order} {}: exit status {status}: {why}", self.name)
    }
}

/// SAFE-1, "only with a sufficient proof": a cgroup that the agent cannot see, as from another cgroup namespace, would look empty, and a
/// kill there ends no process.
fn visible(cgroup: Option<Cgroup>) -> Option<Cgroup> {
    cgroup.filter(|cgroup| cgroup.populated().unwrap_or(false))
}

fn is_missing() -> bool {
    !Path::new(PODMAN).exists()
}

palisade_core::states! {
    /// The state of a container, as Podman lists it.
    ContainerState {
        Created = "created",
        Exited = "exited",
        Stopping = "stopping",
        Running = "running",
        Paused = "paused",
        Initialized = "initialized",
        Stopped = "stopped",
        Removing = "removing",
    }
}

/// The result of `podman inspect`.
struct Found {
    id: String,
    name: String,
    state: ContainerState,
    process: Process,
    stop_timeout: Duration,
    restart: String,
    /// The systemd unit that has created it, if there is one.
    unit: String,
}

/// The first process of a container.
enum Process {
    /// It is there; where its cgroup is, on hosts with cgroup2.
    Own(Option<Cgroup>),
    /// A process has its number, and is not in a cgroup of this container.
    Other(u32),
    Gone,
}

impl Found {
    fn read(line: &str) -> Option<Self> {
        let fields: Vec<&str> = line.strip_prefix("found|")?.split('|').collect();
        let [id, name, state, pid, stop_timeout, restart, unit] = fields.as_slice() else { return None };
        let pid = pid.parse().ok()?;
        let process = match std::fs::read_to_string(format!("/proc/{pid}/cgroup")) {
            Ok(cgroups) => Process::of(id, pid, &cgroups),
            Err(error) if error.kind() == NotFound || error.raw_os_error() == Some(ESRCH) => Process::Gone,
            // SAFE-1: a process that cannot be looked at may be the container's.
            Err(_) => Process::Other(pid),
        };
        Some(Self {
            process,
            stop_timeout: Duration::from_secs(stop_timeout.parse().ok()?).min(STOP_MAX),
            id: (*id).to_owned(),
            name: (*name).to_owned(),
            state: (*state).into(),
            restart: (*restart).to_owned(),
            unit: (*unit).to_owned(),
        })
    }

    /// Podman learns of an end by conmon, a process beside the container. Once that was killed, it takes the container for running.
    fn observed(&self) -> Observed {
        match (&self.process, &self.state) {
            (Process::Own(_), _) => Observed::Running,
            (_, ContainerState::Created | ContainerState::Exited)
            | (Process::Gone, ContainerState::Stopping) => Observed::Stopped,
            (Process::Other(pid), _) => Observed::Unknown {
                why: format!(
                    "cannot tell whether container {} is running, because process {pid} is not in a cgroup of the container. Create the container again without `--cgroups=disabled`",
                    self.name
                ),
            },
            (
                Process::Gone,
                ContainerState::Running
                | ContainerState::Paused
                | ContainerState::Initialized
                | ContainerState::Stopped
                | ContainerState::Removing,
            ) => Observed::Left { what: format!("Podman still lists the container as `{}`", self.state) },
            (Process::Gone, ContainerState::Other(other)) => Observed::Unknown {
                why: format!("Podman reports an unknown state of container {}: {other:?}", self.name),
            },
        }
    }
}

impl Process {
    /// By what `/proc/PID/cgroup` says.
    fn of(id: &str, pid: u32, cgroups: &str) -> Self {
        if !cgroups.contains(id) {
            return Self::Other(pid);
        }
        // The one whose name has the id: those below it are the container's doing.
        let path = cgroups.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
        let depth = path.split('/').position(|part| part.contains(id));
        let own = depth.map(|depth| path.split('/').take(depth + 1).collect::<PathBuf>());
        Self::Own(own.and_then(|own| Some(Cgroup::at(mount()?.join(own)))))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;
    use std::process::Command;

    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;

    use super::super::driver::Driver;
    use super::super::{Options, PartKind, Spec, TaskError};
    use super::*;
    use crate::testing::run;

    #[test]
    fn podmans_states_are_read_in_full() {
        let read = |state: &str, pid: u32| {
            Found::read(&format!("found|c0ffee|web|{state}|{pid}|10||"))
                .expect("not an answer of Podman")
                .observed()
        };
        for state in ["created", "exited", "stopping"] {
            assert_eq!(read(state, 0), Observed::Stopped, "{state}");
        }
        for state in ["running", "paused", "initialized", "stopped", "removing"] {
            assert!(matches!(read(state, 0), Observed::Left { .. }), "{state}");
        }
        assert!(matches!(read("new-word", 0), Observed::Unknown { .. }));
        // SAFE-1: a process that may be the container's is not called gone.
        for state in ["running", "stopping"] {
            assert!(matches!(read(state, std::process::id()), Observed::Unknown { .. }), "{state}");
        }
        let endless = Found::read(&format!("found|c0ffee|web|running|0|{}||", u64::MAX)).unwrap();
        assert_eq!(endless.stop_timeout, STOP_MAX);
        let scope = "1:name=systemd:/\n0::/machine.slice/libpod-c0ffee.scope/container\n";
        let Process::Own(cgroup) = Process::of("c0ffee", 7, scope) else { panic!("another's process") };
        let cgroup = format!("{:?}", cgroup.expect("no cgroup2"));
        assert!(cgroup.ends_with("/machine.slice/libpod-c0ffee.scope\")"), "{cgroup}");
        // SAFE-1: nor is a container taken for killed in a cgroup that cannot be seen from here.
        assert!(visible(Some(Cgroup::at("/nowhere".into()))).is_none());
    }

    /// The settings that Podman needs in a machine that is a container itself.
    const NESTED: [(&str, &str); 2] = [
        (
            "storage",
            "[storage]\ndriver = \"vfs\"\nrunroot = \"/run/containers\"\ngraphroot = \"/var/lib/containers\"\n",
        ),
        ("containers", "[containers]\ndefault_sysctls = []\npids_limit = 0\nkeyring = false\n"),
    ];

    /// It answers each question, and says when it ends gracefully.
    const SERVICE: &str = "trap 'echo >/data/bye; exit' TERM; while :; do [ ! -e /data/ask ] || mv /data/ask /data/answer; sleep 0.02; done";

    /// With the rights of a unit, since a container keeps those that it was created with.
    fn podman(words: &[&str]) -> String {
        let mut command = Command::new("systemd-run");
        let output = command.args(["--quiet", "--wait", "--pipe", PODMAN]).args(words).output();
        let output = output.expect("this test needs systemd");
        assert!(output.status.success(), "podman {words:?}: {output:?}");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    /// Creates the container anew, from this machine's own programs.
    fn create(restart: &str) -> String {
        let root = Path::new("/srv/palisade-test");
        for folder in
            ["root/usr", "root/data", "root/proc", "root/sys", "root/dev", "root/etc", "root/run", "data"]
        {
            fs::create_dir_all(root.join(folder)).unwrap();
        }
        for folder in ["bin", "lib", "lib64"] {
            drop(std::os::unix::fs::symlink(format!("usr/{folder}"), root.join("root").join(folder)));
        }
        podman(&["rm", "--force", "--ignore", "--time", "0", "web"]);
        let options = ["create", "--name", "web", "--privileged", "--network", "host", "--restart", restart];
        let volumes = ["--volume", "/usr:/usr:ro", "--volume", "/srv/palisade-test/data:/data"];
        let program = ["--rootfs", "/srv/palisade-test/root", "/bin/sh", "-c", SERVICE];
        podman(&[&options[..], &volumes, &program].concat())
    }

    /// As an agent that was just started has it.
    fn driver(container: &str) -> Driver {
        let host = Arc::new(Host::new(Options::new(std::env::temp_dir())));
        assert!(matches!(host.place, ProcessPlace::Units), "systemd is not PID 1 here");
        fs::create_dir_all("/etc/containers").unwrap();
        for (name, text) in NESTED {
            fs::write(format!("/etc/containers/{name}.conf"), text).unwrap();
        }
        let kind = PartKind::Podman(part::Podman { container: container.to_owned() });
        Driver::new(&Spec::one(palisade_proto::WorkloadId(8), "web", kind, CLEAR), 0, &host).unwrap()
    }

    fn says(file: &str) -> bool {
        palisade_testing::remove_file(Path::new("/srv/palisade-test/data").join(file)).is_ok()
    }

    #[test]
    #[ignore = "needs systemd as PID 1, and Podman"]
    fn on_systemd_a_container_starts_answers_stops_and_is_killed() {
        run(async {
            let web = driver("web");
            assert_eq!(web.status().await, Observed::Stopped);
            assert_eq!(web.autostart().await, Autostart::Absent { what: "container web".into() });
            let error = web.start().await.unwrap_err();
            assert!(
                error.why.contains("there is no container web") && error.after == Observed::Stopped,
                "{error}"
            );

            let id = create("no");
            assert_eq!(driver(&id[..8]).status().await, Observed::Stopped, "an id is not a name");
            assert_eq!(web.autostart().await, Autostart::Off);
            assert_eq!(web.start().await, Ok(Observed::Running));
            fs::write("/srv/palisade-test/data/ask", "").unwrap();
            while !says("answer") {
                tokio::task::yield_now().await;
            }
            let restarted = driver("web");
            assert_eq!(restarted.status().await, Observed::Running);
            assert_eq!(restarted.stop().await, Ok(Observed::Stopped));
            assert!(says("bye"), "it was not asked to end");
            assert_eq!(web.start().await, Ok(Observed::Running));
            assert_eq!(web.kill().await, Ok(Observed::Stopped));
            assert!(!says("bye"), "a kill does not run the stop program");

            // Podman hangs: the container ends all the same.
            assert_eq!(web.start().await, Ok(Observed::Running));
            let cgroup = web.of::<Container>().seen().expect("it was not looked at");
            palisade_testing::rename(PODMAN, "/usr/bin/podman.away").unwrap();
            fs::write(PODMAN, "#!/bin/sh\nexec sleep 1000\n").unwrap();
            fs::set_permissions(PODMAN, fs::Permissions::from_mode(0o755)).unwrap();
            let killed = web.kill().await;
            palisade_testing::rename("/usr/bin/podman.away", PODMAN).unwrap();
            assert!(matches!(killed, Err(TaskError { after: Observed::Unknown { .. }, .. })), "{killed:?}");
            assert!(!cgroup.populated().unwrap());
            // The rest of the container is left, because that Podman could not remove it.
            let left = web.status().await;
            assert!(matches!(left, Observed::Left { .. }), "{left:?}");
            assert_eq!(web.kill().await, Ok(Observed::Stopped));

            // Podman is never told of the end.
            assert_eq!(web.start().await, Ok(Observed::Running));
            let conmon = podman(&["container", "inspect", "--format", "{{.State.ConmonPid}}", "web"]);
            kill(Pid::from_raw(conmon.parse().unwrap()), Signal::SIGKILL).unwrap();
            assert_eq!(web.status().await, Observed::Running);
            assert_eq!(web.kill().await, Ok(Observed::Stopped));
            if podman(&["--version"]).starts_with("podman version 4.") {
                let error = web.start().await.unwrap_err();
                assert!(error.why.contains("create it again") && error.after == Observed::Stopped, "{error}");
            } else {
                assert_eq!(web.start().await, Ok(Observed::Running));
                assert_eq!(web.kill().await, Ok(Observed::Stopped));
            }
        });
    }

    #[test]
    #[ignore = "needs systemd as PID 1, and Podman"]
    fn on_systemd_safe_9_a_container_that_starts_by_itself_is_found() {
        run(async {
            let web = driver("web");
            for restart in ["always", "on-failure"] {
                create(restart);
                let found = web.autostart().await;
                let names = |what: &str| what.contains(&format!("has the restart policy {restart}"));
                assert!(matches!(&found, Autostart::On { what } if names(what)), "{found:?}");
            }
            create("no");
            let unit = "[Service]\nExecStart=/usr/bin/podman start --attach web\n[Install]\nWantedBy=multi-user.target\n";
            fs::write("/etc/systemd/system/container-web.service", unit).unwrap();
            assert!(Command::new("systemctl").args(["enable", "container-web"]).status().unwrap().success());
            let found = web.autostart().await;
            let names = |what: &str| what.contains("container-web.service is enabled");
            assert!(matches!(&found, Autostart::On { what } if names(what)), "{found:?}");
            // As a unit that creates its container when it starts.
            podman(&["rm", "web"]);
            let found = web.autostart().await;
            assert!(matches!(&found, Autostart::On { what } if names(what)), "{found:?}");
        });
    }
}
