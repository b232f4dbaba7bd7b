//! One look at one thing. It says what it saw, never whether that is good. Each kind of probe has a file beside this one.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::process::ExitStatus;

use palisade_config::{Probe, with_probe};
use palisade_core::status::Status;
use palisade_os::time::duration_ms;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::{mpsc, oneshot};

use super::hang_guard::HangGuard;
use super::http::CachedAddresses;
use super::mount::StorageMount;
use super::part_findings::PartFindings;
use crate::api::ApiRequest;
use crate::bus::SystemdManager;
use crate::workload::process::{self, OutputTarget, ProgramExit, ProgramSpec, RunError};

// The types that every measurement uses.
pub(super) use palisade_config::probe;
pub(super) use palisade_core::health::ProbeSample;
pub(super) use std::time::{Duration, Instant};

/// Of what a program says, so much stands in a verdict.
const SAID_MAX: usize = 200;

/// How a kind of probe is looked at.
pub(super) trait ProbeDriver {
    /// Looks once; back within `timeout` and a moment.
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample;
}

/// The data that the measurements of one probe share.
#[derive(Default)]
pub(crate) struct ProbeContext {
    pub(super) guard: HangGuard,
    /// Addresses by which only this host's own service may answer: those of the workload that is looked at.
    pub(super) workload_addresses: Vec<IpAddr>,
    /// The guest of the workload that is looked at.
    pub(super) guest: Option<String>,
    /// The name of this host.
    pub(super) host: String,
    pub(super) part_findings: PartFindings,
    /// The mounts of the `[[storage]]` that the probe checks.
    pub(super) mount: Option<StorageMount>,
    /// What the name in a URL has stood for last.
    pub(super) cached_addresses: CachedAddresses,
    pub(super) requests: Option<mpsc::Sender<ApiRequest>>,
    pub(super) bus: Option<SystemdManager>,
}

pub(super) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl ProbeContext {
    /// One that shares what hangs with those before it.
    pub(super) fn new(
        guard: HangGuard,
        host: String,
        parts: PartFindings,
        requests: mpsc::Sender<ApiRequest>,
    ) -> Self {
        Self { guard, host, part_findings: parts, requests: Some(requests), ..Self::default() }
    }

    /// One that looks at a workload of this host, which clients reach by these addresses.
    pub(crate) fn for_workload(guard: HangGuard, own: Vec<IpAddr>, guest: Option<String>) -> Self {
        Self { guard, workload_addresses: own, guest, ..Self::default() }
    }

    /// Connects. While the workload's address is not on this host, another host may answer there: then there is no connection.
    pub(super) async fn connect(&self, to: SocketAddr) -> io::Result<TcpStream> {
        if !self.workload_addresses.contains(&to.ip()) {
            return TcpStream::connect(to).await;
        }
        let socket = if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        // Only an address of this host can be one's own.
        socket.bind(SocketAddr::new(to.ip(), 0)).map_err(|error| {
            let is_gone = error.kind() == io::ErrorKind::AddrNotAvailable;
            if is_gone { io::Error::other("this host does not have the address") } else { error }
        })?;
        socket.connect(to).await
    }

    pub(crate) async fn sample(&mut self, probe: &Probe) -> ProbeSample {
        let timeout = Duration::from_millis(probe.timeout.0);
        with_probe!(&probe.kind, kind => kind.sample(self, timeout).await)
    }

    /// Asks the run loop for this host's status. Returns `None` if the agent is ending.
    pub(super) async fn read_status(&self) -> Option<Status> {
        let (reply, answer) = oneshot::channel();
        self.requests.as_ref()?.send(ApiRequest::Status { reply }).await.ok()?;
        answer.await.ok()
    }

    /// Runs a program, and says how it ended.
    pub(super) async fn sample_program(&self, argv: &[String], timeout: Duration) -> ProbeSample {
        match self.run_program(argv, timeout).await {
            Ok((ended, took_us)) => ProbeSample::Exit {
                code: ExitStatus::code(&ended.status),
                took_us,
                first_line: first_line(&ended.output),
            },
            Err(sample) => sample,
        }
    }

    /// Runs a program to its end; what else it came to. A reload does not cut it short, and one that not even SIGKILL ends keeps its
    /// turn: nothing runs beside it.
    pub(super) async fn run_program(
        &self,
        argv: &[String],
        timeout: Duration,
    ) -> Result<(ProgramExit, u64), ProbeSample> {
        let turn = self.guard.acquire(timeout).await?;
        let argv = argv.to_vec();
        let (answer, answered) = oneshot::channel();
        tokio::spawn(async move {
            let begin = Instant::now();
            let program = ProgramSpec {
                argv: &argv,
                environment: &[],
                cgroup: None,
                output: OutputTarget::CaptureBeginning,
                timeout,
            };
            let (told, hanging) = match process::run(program).await {
                Ok(ended) => (Ok((ended, micros(begin.elapsed()))), None),
                Err(error @ RunError::Spawn { .. }) => (
                    Err(ProbeSample::NotMeasurable(format!(
                        "{error}. Check that the program's package is installed"
                    ))),
                    None,
                ),
                Err(RunError::TimedOut { unkillable_child: Some(child), .. }) => {
                    let for_ms = duration_ms(begin.elapsed());
                    (Err(ProbeSample::Hung { duration_ms: for_ms }), Some(child))
                }
                Err(error @ RunError::TimedOut { unkillable_child: None, .. }) => {
                    (Err(ProbeSample::Refused(error.to_string())), None)
                }
            };
            // Nobody waits any more after a reload.
            drop(answer.send(told));
            if let Some(mut child) = hanging {
                // Reaped, or none of ours any more.
                drop(child.wait().await);
            }
            drop(turn);
        });
        answered.await.unwrap_or_else(|_| {
            Err(ProbeSample::NotMeasurable("the check ended without a result".to_owned()))
        })
    }
}

/// As it may stand in a record: short, and without what would act on a terminal.
pub(super) fn first_line(output: &str) -> String {
    output
        .lines()
        .next()
        .unwrap_or_default()
        .chars()
        .filter(|char| !char.is_control())
        .take(SAID_MAX)
        .collect()
}

#[cfg(test)]
mod tests {
    use nix::libc;
    use palisade_config::Cluster;
    use palisade_core::health::ProbeVerdict;

    use super::*;
    use crate::testing::{TempDir, run_async};

    /// A cluster with this probe.
    fn cluster(kind: &str) -> Cluster {
        let host = |id: u8| {
            format!(
                "[[host]]\nid = {id}\nname = \"h{id}\"\nmachine = \"0000000{}-0000-0000-0000-000000000001\"\n\
                 links = [\"127.0.0.1:{}\"]\n",
                id + 1,
                id + 1
            )
        };
        let text = format!(
            "[cluster]\nname = \"t\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n{}{}[[probe]]\nname = \"x\"\nevery = \"20s\"\n{kind}\n",
            host(0),
            host(1)
        );
        Cluster::parse(&text, "t").unwrap_or_else(|error| panic!("{error}"))
    }

    /// The measurement of a probe of this kind on this machine.
    fn seen(kind: &str) -> ProbeSample {
        let cluster = cluster(kind);
        run_async(async { ProbeContext::default().sample(&cluster.probes[0]).await })
    }

    #[test]
    fn a_port_that_listens_answers_and_another_refuses() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let kind = format!("kind = \"tcp\"\naddress = \"{address}\"");
        assert!(matches!(seen(&kind), ProbeSample::Answered { .. }));
        drop(listener);
        assert!(matches!(seen(&kind), ProbeSample::Refused(why) if why.contains("refused")));
    }

    #[test]
    fn an_http_resource_tells_its_status() {
        use std::io::{Read, Write};
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let server = std::thread::spawn(move || {
            for answer in [
                "HTTP/1.1 204 No Content\r\n\r\n",
                "HTTP/1.1 503 No\r\n\r\nbusy",
                "SSH-2.0-OpenSSH_9.2\r\n",
                "",
            ] {
                let (mut stream, _) = listener.accept().unwrap();
                let mut request = [0; 1024];
                let length = stream.read(&mut request).unwrap();
                assert!(request[..length].starts_with(b"GET /ready?x=1 HTTP/1.1\r\nhost: 127.0.0.1:"));
                stream.write_all(answer.as_bytes()).unwrap();
            }
        });
        let kind = format!("kind = \"http\"\nurl = \"http://{address}/ready?x=1\"");
        assert!(matches!(seen(&kind), ProbeSample::Http { status: 204, .. }));
        assert!(matches!(seen(&kind), ProbeSample::Http { status: 503, .. }));
        assert!(
            matches!(seen(&kind), ProbeSample::Refused(why) if why.contains("is not a valid HTTP response"))
        );
        assert!(matches!(seen(&kind), ProbeSample::Refused(_)));
        server.join().unwrap();
    }

    /// The certificate is for another name, and nobody has signed it.
    #[test]
    #[ignore = "needs openssl"]
    fn an_https_resource_answers_by_its_name() {
        use std::io::BufRead as _;
        use std::process::{Command, Stdio};
        let dir = TempDir::new();
        let openssl = |words: &str| {
            let mut command = Command::new("openssl");
            command
                .args(words.split(' '))
                .current_dir(dir.path())
                .stdout(Stdio::piped())
                .stderr(Stdio::null());
            command
        };
        let made = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=other -keyout key -out cert";
        assert!(openssl(made).status().unwrap().success());
        let mut server =
            openssl("s_server -accept 127.0.0.1:0 -naccept 3 -www -key key -cert cert").spawn().unwrap();
        let mut lines = std::io::BufReader::new(server.stdout.take().unwrap()).lines();
        let port = lines
            .find_map(|line| line.unwrap().strip_prefix("ACCEPT 127.0.0.1:").map(str::to_owned))
            .unwrap();
        let samples = ["https://localhost", "https://127.0.0.1", "http://localhost"]
            .map(|server| seen(&format!("kind = \"http\"\nurl = \"{server}:{port}/\"")));
        drop(server.kill());
        server.wait().unwrap();
        assert!(
            matches!(
                samples,
                [
                    ProbeSample::Http { status: 200, .. },
                    ProbeSample::Http { status: 200, .. },
                    ProbeSample::Refused(_)
                ]
            ),
            "{samples:?}"
        );
    }

    /// In a network of its own, no name server can be reached.
    #[test]
    #[ignore = "needs root"]
    fn a_name_server_that_is_gone_fails_no_check() {
        let alone = std::thread::spawn(|| {
            // SAFETY: this thread alone gets a network namespace of its own; it ends with it.
            assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNET) }, 0, "this test needs root");
            let cluster = cluster("kind = \"http\"\nurl = \"http://shop.invalid:1/\"");
            let mut context = ProbeContext::default();
            let unknown = run_async(context.sample(&cluster.probes[0]));
            context.cached_addresses.lock().unwrap().push("127.0.0.1:1".parse().unwrap());
            [unknown, run_async(context.sample(&cluster.probes[0]))]
        });
        let samples = alone.join().unwrap();
        assert!(matches!(samples, [ProbeSample::NotMeasurable(_), ProbeSample::Refused(_)]), "{samples:?}");
    }

    #[test]
    fn a_program_says_how_it_ended_and_a_missing_one_cannot_be_asked() {
        let command = |words: &str, timeout: &str| {
            seen(&format!("kind = \"command\"\ncommand = [{words}]\ntimeout = \"{timeout}\""))
        };
        let said = command("\"/bin/sh\", \"-c\", \"echo warm; echo more; exit 1\"", "20s");
        assert!(
            matches!(&said, ProbeSample::Exit { code: Some(1), first_line: said, .. } if said == "warm"),
            "{said:?}"
        );
        let long = command("\"/bin/sh\", \"-c\", \"exec sleep 60\"", "300ms");
        assert!(
            matches!(&long, ProbeSample::Refused(why) if why.contains("ran longer than 300 ms and was killed")),
            "{long:?}"
        );
        assert!(matches!(command("\"/bin/no-such-program\"", "20s"), ProbeSample::NotMeasurable(_)));
    }

    /// A reload finds a look under way, which may hang: nothing runs beside it.
    #[test]
    fn a_program_that_runs_from_before_a_reload_is_the_only_one() {
        let dir = TempDir::new();
        let (runs, gate) = (dir.path().join("runs"), dir.path().join("gate"));
        nix::unistd::mkfifo(&gate, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let script = format!("echo run >>{}; read word <{}", runs.display(), gate.display());
        let within = |timeout: &str| {
            cluster(&format!(
                "kind = \"command\"\ncommand = [\"/bin/sh\", \"-c\", \"{script}\"]\ntimeout = \"{timeout}\""
            ))
        };
        let (patient, hasty) = (within("20s"), within("50ms"));
        let guard = HangGuard::default();
        let context = || ProbeContext { guard: guard.clone(), ..ProbeContext::default() };
        run_async(async {
            let waits = gate.clone();
            // Open once the program has opened its end.
            let gate = tokio::task::spawn_blocking(move || std::fs::File::options().write(true).open(waits));
            let mut before = context();
            let gate = tokio::select! {
                early = before.sample(&patient.probes[0]) => panic!("{early:?}"),
                gate = gate => gate.unwrap().unwrap(),
            };
            drop(before);
            let after = context().sample(&hasty.probes[0]).await;
            assert!(matches!(after, ProbeSample::Hung { .. }), "{after:?}");
            assert_eq!(std::fs::read_to_string(&runs).unwrap(), "run\n");
            drop(gate);
            assert!(guard.acquire(Duration::from_secs(20)).await.is_ok());
        });
    }

    #[test]
    fn processes_are_counted_by_name() {
        let own = std::fs::read_to_string("/proc/self/comm").unwrap();
        let kind = |name: &str| format!("kind = \"process\"\nprocess = \"{name}\"");
        assert!(matches!(seen(&kind(own.trim())), ProbeSample::ProcessCount(1..)));
        assert_eq!(seen(&kind("no-such-process")), ProbeSample::ProcessCount(0));
    }

    #[test]
    #[ignore = "needs iputils-ping"]
    fn loopback_answers_an_echo() {
        assert!(matches!(seen("kind = \"gateway\"\naddress = \"127.0.0.1\""), ProbeSample::Answered { .. }));
    }

    /// A host that has lost its address or its route: the most usual way to lose a gateway.
    #[test]
    #[ignore = "needs root"]
    fn without_a_way_there_is_no_gateway() {
        let alone = std::thread::spawn(|| {
            // SAFETY: this thread alone gets a network namespace of its own, in which nothing is up; it ends with it.
            assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNET) }, 0, "this test needs root");
            [
                seen("kind = \"gateway\"\naddress = \"10.0.0.1\""),
                seen("kind = \"gateway\"\naddress = \"fd00::1\""),
            ]
        });
        for sample in alone.join().unwrap() {
            assert!(matches!(&sample, ProbeSample::Refused(_)), "{sample:?}");
        }
    }

    #[test]
    #[ignore = "needs libvirt-clients"]
    fn libvirts_test_hypervisor_answers() {
        let seen = seen("kind = \"libvirt\"\nuri = \"test:///default\"");
        assert!(
            matches!(&seen, ProbeSample::Exit { code: Some(0), first_line: said, .. } if said == "test"),
            "{seen:?}"
        );
    }

    #[test]
    fn the_kernel_tells_of_its_clock() {
        assert!(matches!(seen("kind = \"clock\""), ProbeSample::Clock { .. }));
    }

    /// Tells the kernel that something disciplines its clock, or nothing, which changes this machine.
    #[test]
    #[ignore = "needs a machine of its own: cargo lab guests clock"]
    fn of_a_guest() {
        let tell = |status, maxerror| {
            // SAFETY: a `timex` of zeros but for what it is to set; it lives over the call.
            let state = unsafe {
                let mut timex: libc::timex = std::mem::zeroed();
                (timex.modes, timex.status, timex.maxerror) =
                    (libc::ADJ_STATUS | libc::ADJ_MAXERROR, status, maxerror);
                libc::adjtimex(&raw mut timex)
            };
            assert!(state >= 0, "{}", std::io::Error::last_os_error());
        };
        let told = |within: &str| {
            let written = format!("kind = \"clock\"\nwithin = \"{within}\"");
            let cluster = cluster(&written);
            let probe = &cluster.probes[0];
            probe.grade(&seen(&written)).verdict
        };
        tell(libc::STA_UNSYNC, 1_000);
        assert_eq!(told("1h"), ProbeVerdict::Degraded, "as after a boot");
        tell(0, 1_200_000);
        assert_eq!([told("500ms"), told("50ms")], [ProbeVerdict::Healthy, ProbeVerdict::Degraded]);
        tell(libc::STA_UNSYNC, 1_000);
        assert_eq!(told("500ms"), ProbeVerdict::Degraded);
    }
}
