//! The interface that every kind of health probe implements, and the helpers that the probes share.
//!
//! A probe takes a *sample*: it reports what it has measured, and leaves it to other code to decide whether
//! that is healthy. Each kind of probe is implemented in its own file in this folder.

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

// These are re-exported because nearly every probe needs them.
pub(super) use palisade_config::probe;
pub(super) use palisade_core::health::ProbeSample;
pub(super) use std::time::{Duration, Instant};

/// The maximum number of characters of a program's output that a sample includes.
const MAX_OUTPUT_CHARS: usize = 200;

/// The implementation of one kind of probe.
pub(super) trait ProbeDriver {
    /// Takes one sample. An implementation must not run much longer than `timeout`.
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample;
}

/// The data that the measurements of one probe share.
#[derive(Default)]
pub(crate) struct ProbeContext {
    pub(super) guard: HangGuard,
    /// The virtual IP addresses of the checked workload. Empty for a probe of the host itself.
    pub(super) workload_addresses: Vec<IpAddr>,
    /// The name of the checked workload's VM, if there is one.
    pub(super) guest: Option<String>,
    /// The name of this host.
    pub(super) host: String,
    pub(super) part_findings: PartFindings,
    /// The mounts of the `[[storage]]` that the probe checks.
    pub(super) mount: Option<StorageMount>,
    /// The addresses to which the host name of an HTTP probe last resolved.
    pub(super) cached_addresses: CachedAddresses,
    /// The channel to the agent's main loop.
    pub(super) requests: Option<mpsc::Sender<ApiRequest>>,
    /// The connection to systemd, which is reused between samples.
    pub(super) bus: Option<SystemdManager>,
}

pub(super) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl ProbeContext {
    /// Creates the context for a probe of this host. The caller passes the same `guard` again after a reload.
    pub(super) fn new(
        guard: HangGuard,
        host: String,
        part_findings: PartFindings,
        requests: mpsc::Sender<ApiRequest>,
    ) -> Self {
        Self { guard, host, part_findings, requests: Some(requests), ..Self::default() }
    }

    /// Creates the context for the health check of a workload that runs on this host.
    pub(crate) fn for_workload(
        guard: HangGuard,
        workload_addresses: Vec<IpAddr>,
        guest: Option<String>,
    ) -> Self {
        Self { guard, workload_addresses, guest, ..Self::default() }
    }

    /// Opens a TCP connection. If `address` is a virtual IP of the workload, this fails unless the IP is
    /// assigned to this host, because otherwise another host might answer.
    pub(super) async fn connect(&self, address: SocketAddr) -> io::Result<TcpStream> {
        if !self.workload_addresses.contains(&address.ip()) {
            return TcpStream::connect(address).await;
        }
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        // Binding succeeds only if the address is assigned to this host.
        socket.bind(SocketAddr::new(address.ip(), 0)).map_err(|error| {
            if error.kind() == io::ErrorKind::AddrNotAvailable {
                io::Error::other("this host does not have the address")
            } else {
                error
            }
        })?;
        socket.connect(address).await
    }

    /// Takes one sample of `probe`.
    pub(crate) async fn sample(&mut self, probe: &Probe) -> ProbeSample {
        let timeout = Duration::from_millis(probe.timeout.0);
        with_probe!(&probe.kind, kind => kind.sample(self, timeout).await)
    }

    /// Asks the main loop for this host's status. Returns `None` if the agent is shutting down.
    pub(super) async fn read_status(&self) -> Option<Status> {
        let (reply, answer) = oneshot::channel();
        self.requests.as_ref()?.send(ApiRequest::Status { reply }).await.ok()?;
        answer.await.ok()
    }

    /// Runs a program, and returns its exit status and the first line of its output as a sample.
    pub(super) async fn sample_program(&self, argv: &[String], timeout: Duration) -> ProbeSample {
        match self.run_program(argv, timeout).await {
            Ok((exit, took_us)) => ProbeSample::Exit {
                code: ExitStatus::code(&exit.status),
                took_us,
                first_line: first_line(&exit.output),
            },
            Err(sample) => sample,
        }
    }

    /// Runs a program, and returns its result and its run time in microseconds. If the program cannot be
    /// started or times out, the error is the sample that reports this.
    ///
    /// The program runs in a separate task, so a configuration reload does not interrupt it. If the program
    /// survives SIGKILL, the task keeps the permit of the [`HangGuard`], so that the probe starts no second
    /// instance.
    pub(super) async fn run_program(
        &self,
        argv: &[String],
        timeout: Duration,
    ) -> Result<(ProgramExit, u64), ProbeSample> {
        let permit = self.guard.acquire(timeout).await?;
        let argv = argv.to_vec();
        let (result_sender, result_receiver) = oneshot::channel();
        tokio::spawn(async move {
            let started_at = Instant::now();
            let program = ProgramSpec {
                argv: &argv,
                environment: &[],
                cgroup: None,
                output: OutputTarget::CaptureBeginning,
                timeout,
            };
            let (result, unkillable_child) = match process::run(program).await {
                Ok(exit) => (Ok((exit, micros(started_at.elapsed()))), None),
                Err(error @ RunError::Spawn { .. }) => (
                    Err(ProbeSample::NotMeasurable(format!(
                        "{error}. Check that the program's package is installed"
                    ))),
                    None,
                ),
                Err(RunError::TimedOut { unkillable_child: Some(child), .. }) => {
                    (Err(ProbeSample::Hung { duration_ms: duration_ms(started_at.elapsed()) }), Some(*child))
                }
                Err(error @ RunError::TimedOut { unkillable_child: None, .. }) => {
                    (Err(ProbeSample::Refused(error.to_string())), None)
                }
            };
            // The receiver no longer exists if a reload has restarted the probe.
            drop(result_sender.send(result));
            if let Some(mut child) = unkillable_child {
                // An error means that the process is no longer our child, so it is gone in either case.
                drop(child.wait().await);
            }
            drop(permit);
        });
        result_receiver.await.unwrap_or_else(|_| {
            Err(ProbeSample::NotMeasurable("the check ended without a result".to_owned()))
        })
    }
}

/// Returns the first line of `output`, truncated and without control characters, so that it is safe to log.
pub(super) fn first_line(output: &str) -> String {
    output
        .lines()
        .next()
        .unwrap_or_default()
        .chars()
        .filter(|char| !char.is_control())
        .take(MAX_OUTPUT_CHARS)
        .collect()
}

#[cfg(test)]
mod tests {
    use nix::libc;
    use palisade_config::Cluster;
    use palisade_core::health::ProbeVerdict;

    use super::*;
    use crate::testing::{TempDir, run_async};

    /// Parses a configuration of two hosts whose first probe has the given settings.
    fn cluster_with_probe(settings: &str) -> Cluster {
        let host = |id: u8| {
            format!(
                "[[host]]\nid = {id}\nname = \"h{id}\"\nmachine = \"0000000{}-0000-0000-0000-000000000001\"\n\
                 links = [\"127.0.0.1:{}\"]\n",
                id + 1,
                id + 1
            )
        };
        let text = format!(
            "[cluster]\nname = \"t\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n{}{}[[probe]]\nname = \"x\"\nevery = \"20s\"\n{settings}\n",
            host(0),
            host(1)
        );
        Cluster::parse(&text, "t").unwrap_or_else(|error| panic!("{error}"))
    }

    /// Takes one sample of a probe with the given settings.
    fn take_sample(settings: &str) -> ProbeSample {
        let cluster = cluster_with_probe(settings);
        run_async(async { ProbeContext::default().sample(&cluster.probes[0]).await })
    }

    #[test]
    fn tcp_probe_succeeds_only_while_the_port_is_listening() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let kind = format!("kind = \"tcp\"\naddress = \"{address}\"");
        assert!(matches!(take_sample(&kind), ProbeSample::Answered { .. }));
        drop(listener);
        assert!(matches!(take_sample(&kind), ProbeSample::Refused(reason) if reason.contains("refused")));
    }

    #[test]
    fn http_probe_reports_the_status_code_and_rejects_invalid_responses() {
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
        assert!(matches!(take_sample(&kind), ProbeSample::Http { status: 204, .. }));
        assert!(matches!(take_sample(&kind), ProbeSample::Http { status: 503, .. }));
        assert!(
            matches!(take_sample(&kind), ProbeSample::Refused(reason) if reason.contains("is not a valid HTTP response"))
        );
        assert!(matches!(take_sample(&kind), ProbeSample::Refused(_)));
        server.join().unwrap();
    }

    /// The certificate is self-signed, and issued for a different name.
    #[test]
    #[ignore = "needs openssl"]
    fn https_probe_accepts_an_untrusted_certificate() {
        use std::io::BufRead as _;
        use std::process::{Command, Stdio};
        let dir = TempDir::new();
        let openssl = |arguments: &str| {
            let mut command = Command::new("openssl");
            command
                .args(arguments.split(' '))
                .current_dir(dir.path())
                .stdout(Stdio::piped())
                .stderr(Stdio::null());
            command
        };
        let create_certificate = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=other -keyout key -out cert";
        assert!(openssl(create_certificate).status().unwrap().success());
        let mut server =
            openssl("s_server -accept 127.0.0.1:0 -naccept 3 -www -key key -cert cert").spawn().unwrap();
        let mut lines = std::io::BufReader::new(server.stdout.take().unwrap()).lines();
        let port = lines
            .find_map(|line| line.unwrap().strip_prefix("ACCEPT 127.0.0.1:").map(str::to_owned))
            .unwrap();
        let samples = ["https://localhost", "https://127.0.0.1", "http://localhost"]
            .map(|server| take_sample(&format!("kind = \"http\"\nurl = \"{server}:{port}/\"")));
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

    /// The test runs in an empty network namespace, where no name server is reachable.
    #[test]
    #[ignore = "needs root"]
    fn http_probe_falls_back_to_cached_addresses_without_a_name_server() {
        let isolated_thread = std::thread::spawn(|| {
            // SAFETY: `unshare` takes no pointers, and affects only this thread, which ends with the test.
            assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNET) }, 0, "this test needs root");
            let cluster = cluster_with_probe("kind = \"http\"\nurl = \"http://shop.invalid:1/\"");
            let mut context = ProbeContext::default();
            let unknown = run_async(context.sample(&cluster.probes[0]));
            context.cached_addresses.lock().unwrap().push("127.0.0.1:1".parse().unwrap());
            [unknown, run_async(context.sample(&cluster.probes[0]))]
        });
        let samples = isolated_thread.join().unwrap();
        assert!(matches!(samples, [ProbeSample::NotMeasurable(_), ProbeSample::Refused(_)]), "{samples:?}");
    }

    #[test]
    fn command_probe_reports_exit_status_timeout_and_missing_program() {
        let command = |arguments: &str, timeout: &str| {
            take_sample(&format!("kind = \"command\"\ncommand = [{arguments}]\ntimeout = \"{timeout}\""))
        };
        let failed = command("\"/bin/sh\", \"-c\", \"echo warm; echo more; exit 1\"", "20s");
        assert!(
            matches!(&failed, ProbeSample::Exit { code: Some(1), first_line, .. } if first_line == "warm"),
            "{failed:?}"
        );
        let timed_out = command("\"/bin/sh\", \"-c\", \"exec sleep 60\"", "300ms");
        assert!(
            matches!(&timed_out, ProbeSample::Refused(reason) if reason.contains("ran longer than 300 ms and was killed")),
            "{timed_out:?}"
        );
        assert!(matches!(command("\"/bin/no-such-program\"", "20s"), ProbeSample::NotMeasurable(_)));
    }

    /// The program from before the reload may be hanging, so a second instance must not be started.
    #[test]
    fn a_program_still_running_after_a_reload_is_not_started_again() {
        let dir = TempDir::new();
        let runs = dir.path().join("runs");
        let gate = dir.path().join("gate");
        nix::unistd::mkfifo(&gate, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let script = format!("echo run >>{}; read word <{}", runs.display(), gate.display());
        let with_timeout = |timeout: &str| {
            cluster_with_probe(&format!(
                "kind = \"command\"\ncommand = [\"/bin/sh\", \"-c\", \"{script}\"]\ntimeout = \"{timeout}\""
            ))
        };
        let long_timeout = with_timeout("20s");
        let short_timeout = with_timeout("50ms");
        let guard = HangGuard::default();
        let context = || ProbeContext { guard: guard.clone(), ..ProbeContext::default() };
        run_async(async {
            let gate_path = gate.clone();
            // Opening the FIFO blocks until the program has opened the other end.
            let gate =
                tokio::task::spawn_blocking(move || std::fs::File::options().write(true).open(gate_path));
            let mut before = context();
            let gate = tokio::select! {
                early = before.sample(&long_timeout.probes[0]) => panic!("{early:?}"),
                gate = gate => gate.unwrap().unwrap(),
            };
            drop(before);
            let after = context().sample(&short_timeout.probes[0]).await;
            assert!(matches!(after, ProbeSample::Hung { .. }), "{after:?}");
            assert_eq!(std::fs::read_to_string(&runs).unwrap(), "run\n");
            drop(gate);
            assert!(guard.acquire(Duration::from_secs(20)).await.is_ok());
        });
    }

    #[test]
    fn processes_are_counted_by_name() {
        let own_name = std::fs::read_to_string("/proc/self/comm").unwrap();
        let kind = |name: &str| format!("kind = \"process\"\nprocess = \"{name}\"");
        assert!(matches!(take_sample(&kind(own_name.trim())), ProbeSample::ProcessCount(1..)));
        assert_eq!(take_sample(&kind("no-such-process")), ProbeSample::ProcessCount(0));
    }

    #[test]
    #[ignore = "needs iputils-ping"]
    fn gateway_probe_reaches_the_loopback_address() {
        assert!(matches!(
            take_sample("kind = \"gateway\"\naddress = \"127.0.0.1\""),
            ProbeSample::Answered { .. }
        ));
    }

    /// A host most often loses its gateway because it has lost its own address or route. An empty network
    /// namespace has neither.
    #[test]
    #[ignore = "needs root"]
    fn gateway_probe_fails_without_a_route() {
        let isolated_thread = std::thread::spawn(|| {
            // SAFETY: `unshare` takes no pointers, and affects only this thread, which ends with the test.
            assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNET) }, 0, "this test needs root");
            [
                take_sample("kind = \"gateway\"\naddress = \"10.0.0.1\""),
                take_sample("kind = \"gateway\"\naddress = \"fd00::1\""),
            ]
        });
        for sample in isolated_thread.join().unwrap() {
            assert!(matches!(&sample, ProbeSample::Refused(_)), "{sample:?}");
        }
    }

    #[test]
    #[ignore = "needs libvirt-clients"]
    fn libvirt_probe_lists_the_domains_of_the_test_hypervisor() {
        let sample = take_sample("kind = \"libvirt\"\nuri = \"test:///default\"");
        assert!(
            matches!(&sample, ProbeSample::Exit { code: Some(0), first_line, .. } if first_line == "test"),
            "{sample:?}"
        );
    }

    #[test]
    fn clock_probe_reads_the_state_of_the_kernel_clock() {
        assert!(matches!(take_sample("kind = \"clock\""), ProbeSample::Clock { .. }));
    }

    /// This test changes the synchronisation status of the clock for the whole machine, so it runs only in a
    /// VM. `tests/src/guests/checks/clock.rs` selects it by name.
    #[test]
    #[ignore = "needs a machine of its own: cargo lab guests clock"]
    fn clock_probe_follows_the_kernel_sync_status() {
        let set_clock_status = |status, maxerror| {
            // SAFETY: All-zero bytes are a valid `timex`, and the struct outlives the call.
            let state = unsafe {
                let mut timex: libc::timex = std::mem::zeroed();
                timex.modes = libc::ADJ_STATUS | libc::ADJ_MAXERROR;
                timex.status = status;
                timex.maxerror = maxerror;
                libc::adjtimex(&raw mut timex)
            };
            assert!(state >= 0, "{}", std::io::Error::last_os_error());
        };
        let verdict = |within: &str| {
            let settings = format!("kind = \"clock\"\nwithin = \"{within}\"");
            let cluster = cluster_with_probe(&settings);
            let probe = &cluster.probes[0];
            probe.grade(&take_sample(&settings)).verdict
        };
        set_clock_status(libc::STA_UNSYNC, 1_000);
        assert_eq!(
            verdict("1h"),
            ProbeVerdict::Degraded,
            "an unsynchronised clock, as after a boot, must be degraded"
        );
        set_clock_status(0, 1_200_000);
        assert_eq!([verdict("500ms"), verdict("50ms")], [ProbeVerdict::Healthy, ProbeVerdict::Degraded]);
        set_clock_status(libc::STA_UNSYNC, 1_000);
        assert_eq!(verdict("500ms"), ProbeVerdict::Degraded);
    }
}
