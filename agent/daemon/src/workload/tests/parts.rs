//! Workloads of several parts, of which one ends or will not stop.

use std::sync::Mutex;

use super::super::command::CommandDriver;
use super::super::driver::{PartDriver, PartTimeouts};
use super::super::ocf::OCF;
use super::*;

/// Writes down each start and stop.
fn parts(bench: &Bench, scripts: &[(&str, &str)]) -> WorkloadSpec {
    let part = |(name, script): &(&str, &str)| {
        fs::create_dir_all(bench.dir.path().join(name)).unwrap();
        let tells = "[ \"$1\" = status ] || echo \"$1 ${PWD##*/}\" >>../log\ncase \"$1\" in";
        let path = bench.script(&format!("{name}/service"), &script.replace("case \"$1\" in", tells));
        let argv = |word: &str| vec![path.clone(), word.to_owned()];
        let kind = PartKind::Command(part::Command {
            start: argv("start"),
            stop: argv("stop"),
            status: argv("status"),
        });
        WorkloadSpec::with_single_part(ID, "shop", kind, LONG).parts.remove(0)
    };
    WorkloadSpec { id: ID, name: "shop".to_owned(), parts: scripts.iter().map(part).collect() }
}

fn log(bench: &Bench) -> Vec<String> {
    let path = bench.dir.path().join("log");
    let lines = fs::read_to_string(&path).unwrap_or_default().lines().map(str::to_owned).collect();
    drop(palisade_testing::remove_file(path));
    lines
}

fn kill(pid: &str) {
    let pid = nix::unistd::Pid::from_raw(pid.parse().unwrap());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
}

#[test]
#[ignore = "needs root"]
fn what_has_ended_starts_again_with_what_comes_after_it() {
    let bench = Bench::in_cgroup();
    run_async(async {
        let spec = parts(&bench, &[("disk", SERVICE), ("db", SERVICE), ("web", SERVICE)]);
        let workload = WorkloadParts::new(&spec.clone(), &bench.host());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert_eq!(log(&bench), ["start disk", "start db", "start web"]);
        let pids = || ["disk/pid", "db/pid", "web/pid"].map(|file| bench.read(file));
        let before = pids();
        kill(&before[1]);
        while alive(&before[1]) {
            tokio::task::yield_now().await;
        }
        let what = "part 2 (command) has stopped".to_owned();
        assert_eq!(workload.status().await, ObservedState::PartlyRunning { description: what });
        let begun = Mutex::new(Vec::new());
        let begins = |part: &str| begun.lock().unwrap().push(part.to_owned());
        assert_eq!(workload.start(&begins, StopSignal::new().1).await, Ok(ObservedState::Running));
        assert_eq!(*begun.lock().unwrap(), ["part 2 (command)", "part 3 (command)"]);
        assert_eq!(log(&bench), ["stop web", "stop db", "start db", "start web"]);
        let after = pids();
        assert!(after.iter().all(|pid| alive(pid)) && !alive(&before[2]));
        assert_eq!(after[0], before[0], "the part before it runs on");
        // One that does not come back takes the others with it: the next attempt may be on another host.
        bench.script("db/service", &SERVICE.replace("> oom\n", "> oom\nexit 1\n"));
        kill(&after[1]);
        let TaskError { reason, state_after: left } = start(&workload).await.unwrap_err();
        assert!(reason.starts_with("part 2 (command): ") && left == ObservedState::Stopped, "{reason}: {left:?}");
        assert!(!after.iter().any(|pid| alive(pid)));
    });
}

/// A part that has not stopped counts as running, whatever the state of the others.
#[test]
#[ignore = "needs root"]
fn safe_1_a_part_whose_stop_fails_does_not_hide_those_that_run() {
    let bench = Bench::in_cgroup();
    let fails = SERVICE.replace("stop) ", "stop) exit 5; ");
    let immortal = "#!/bin/sh\ncase \"$1\" in\nstop) exit 5 ;;\nesac\n";
    run_async(async {
        // It is killed, and the part before it is stopped all the same.
        let workload = WorkloadParts::new(&parts(&bench, &[("db", SERVICE), ("web", &fails)]), &bench.host());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let pids = ["db/pid", "web/pid"].map(|file| bench.read(file));
        let TaskError { reason, state_after: after } = workload.stop().await.unwrap_err();
        assert!(reason.contains("part 2 (command): ") && reason.contains("exit status 5"), "{reason}");
        assert!(after == ObservedState::Stopped && !pids.iter().any(|pid| alive(pid)), "{after:?}");
        // One that runs on after its kill, below one that does not start.
        let never = "#!/bin/sh\n[ \"$1\" = status ] && exit 3; exit 1\n";
        let workload =
            WorkloadParts::new(&parts(&bench, &[("disk", immortal), ("web", never)]), &bench.host());
        let TaskError { reason, state_after: after } = start(&workload).await.unwrap_err();
        assert!(reason.contains("part 2 (command): ") && reason.contains("part 1 (command): "), "{reason}");
        assert!(matches!(after, ObservedState::Unknown { .. }), "{after:?}");
    });
}

pub(super) fn resource(agent: &str, options: &[(&str, &str)]) -> PartSpec {
    let options = options.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let kind =
        PartKind::Ocf(part::Ocf { provider: "heartbeat".to_owned(), agent: agent.to_owned(), options });
    PartSpec { kind, start_timeout: None, stop_timeout: None }
}

/// `dnsupdate` is such an agent: what it has written into the DNS stays there, and every host sees it.
#[test]
#[ignore = "needs root"]
fn a_resource_that_every_host_sees_runs_where_it_was_started() {
    const RECORD: &str = "#!/bin/sh\ncd \"$(dirname \"$0\")\"\necho $1 $OCF_RESKEY_CRM_meta_timeout >>told\n\
        case \"$1\" in\nstart) touch record ;;\n\
        monitor) [ \"$OCF_RESKEY_CRM_meta_interval\" = 10000 ] && [ -e record ] || exit 7 ;;\nesac\n";
    let bench = Bench::in_cgroup();
    let path = bench.script("agent", RECORD);
    let host = bench.host();
    let driver = || {
        let argv = ["start", "stop", "monitor"].map(|action| vec![path.clone(), action.to_owned()]);
        let [start, stop, look] = [21, 22, 23].map(Duration::from_secs);
        let limits = PartTimeouts { start, stop, status: look };
        PartDriver::from(CommandDriver::new(
            host.clone(),
            "7".to_owned(),
            "www",
            argv,
            limits,
            OCF,
            Vec::new(),
        ))
    };
    run_async(async {
        let one = driver();
        assert_eq!(one.start().await, Ok(ObservedState::Running));
        assert_eq!(bench.read("told"), "start 21000\nmonitor 23000", "agents count on their time-outs");
        assert_eq!(driver().status().await, ObservedState::Running, "also for the next agent");
        assert_eq!(one.stop().await, Ok(ObservedState::Stopped));
        assert!(bench.dir.path().join("record").exists() && bench.read("told").contains("\nstop 22000\n"));
        assert_eq!(one.start().await, Ok(ObservedState::Running));
        assert_eq!(one.kill().await, Ok(ObservedState::Stopped));
        assert!(bench.read("told").contains("\nstop 2000\n"), "a kill gives it less");
    });
}

/// With agents of Debian's package: one whose own check fails, and one that lacks what it needs.
#[test]
#[ignore = "needs root"]
fn a_resource_that_has_failed_is_stopped_before_it_counts_as_stopped() {
    let bench = Bench::in_cgroup();
    let path = |name: &str| bench.dir.path().join(name).display().to_string();
    run_async(async {
        let serves = format!("test -e {}", path("serves"));
        let (pid_file, program) = (path("pid"), ("binfile", "/bin/sleep"));
        let options =
            [program, ("cmdline_options", "1000"), ("pidfile", &pid_file), ("monitor_hook", &serves)];
        let spec =
            WorkloadSpec { id: ID, name: "shop".to_owned(), parts: vec![resource("anything", &options)] };
        let workload = WorkloadParts::new(&spec, &bench.host());
        fs::write(path("serves"), "").unwrap();
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        palisade_testing::remove_file(path("serves")).unwrap();
        let what = "its status program reports a failure (exit status 1)".to_owned();
        assert_eq!(workload.status().await, ObservedState::PartlyRunning { description: what });
        // It starts again in place, once its own stop has ended it.
        let before = fs::read_to_string(&pid_file).unwrap();
        fs::write(path("serves"), "").unwrap();
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        assert!(!alive(before.trim()));
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));

        // `symlink` says OCF_ERR_INSTALLED where a file stands in its way.
        fs::write(path("link"), "").unwrap();
        let link = resource("symlink", &[("link", &path("link")), ("target", "/srv")]);
        let bench = Bench::in_cgroup();
        let spec = WorkloadSpec { id: ID, name: "shop".to_owned(), parts: vec![link] };
        let workload = WorkloadParts::new(&spec, &bench.host());
        assert_eq!(workload.status().await, ObservedState::Stopped, "it was never started here");
        let TaskError { reason, state_after: after } = start(&workload).await.unwrap_err();
        assert!(reason.contains("/symlink: exit status 5: it cannot run on this host"), "{reason}");
        assert_eq!(after, ObservedState::Stopped);
        assert_eq!(workload.status().await, ObservedState::Stopped, "another host may start it");
    });
}

#[test]
#[ignore = "needs root"]
fn a_resource_whose_monitor_hangs_twice_has_failed() {
    const HANGS: &str = "#!/bin/sh\ncd \"$(dirname \"$0\")\"\n\
        case \"$1\" in\nstart) touch runs ;;\nstop) rm -f runs hangs ;;\n\
        monitor) [ ! -e hangs ] || sleep 1000; [ -e runs ] || exit 7 ;;\nesac\n";
    let bench = Bench::in_cgroup();
    let path = bench.script("agent", HANGS);
    let argv = ["start", "stop", "monitor"].map(|action| vec![path.clone(), action.to_owned()]);
    let limits = PartTimeouts { start: LONG, stop: LONG, status: Duration::from_millis(500) };
    let host = bench.host();
    let resource =
        PartDriver::from(CommandDriver::new(host, "7".to_owned(), "www", argv, limits, OCF, Vec::new()));
    let hangs = || fs::write(bench.dir.path().join("hangs"), "").unwrap();
    run_async(async {
        hangs();
        for _ in 0..2 {
            let seen = resource.status().await;
            assert!(matches!(seen, ObservedState::Unknown { .. }), "it was not started here: {seen:?}");
        }
        palisade_testing::remove_file(bench.dir.path().join("hangs")).unwrap();
        assert_eq!(resource.start().await, Ok(ObservedState::Running));
        hangs();
        let seen = resource.status().await;
        assert!(matches!(seen, ObservedState::Unknown { .. }), "the host may be busy: {seen:?}");
        let what = "its status program did not end within 0.5 s, 2 times in a row".to_owned();
        assert_eq!(resource.status().await, ObservedState::PartlyRunning { description: what });
        assert_eq!(resource.stop().await, Ok(ObservedState::Stopped));
    });
}

/// A start program is not interrupted, since nobody would know what it has left. What comes after it does not start any more.
#[test]
#[ignore = "needs root"]
fn a_stop_ends_a_start_between_two_parts() {
    let bench = Bench::in_cgroup();
    let slow =
        SERVICE.replace("env > environment\n", "echo > begun; while [ ! -e go ]; do sleep 0.01; done\n");
    run_async(async {
        let spec = parts(&bench, &[("disk", &slow), ("db", SERVICE)]);
        let workload = WorkloadParts::new(&spec, &bench.host());
        let (stops, awaits) = StopSignal::new();
        let stop = async {
            bench.line_in("disk/begun").await;
            stops.send_replace(true);
            fs::write(bench.dir.path().join("disk/go"), "").unwrap();
        };
        let (started, ()) = tokio::join!(workload.start(&|_: &str| (), awaits), stop);
        assert!(started.unwrap_err().reason.contains("is to stop"));
        assert_eq!(log(&bench), ["start disk"]);
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
    });
}

fn mount(arguments: &[&str]) {
    assert!(std::process::Command::new("mount").args(arguments).status().unwrap().success());
}

/// Below a bind mount is a whole file system, with the agent and the operator's shell.
#[test]
#[ignore = "needs root"]
fn an_unmount_spares_what_does_not_use_the_mount() {
    // SAFETY: it concerns this thread alone, which ends with the test.
    assert_eq!(unsafe { nix::libc::unshare(nix::libc::CLONE_NEWNS) }, 0);
    mount(&["--make-rslave", "/"]);
    let bench = Bench::in_session();
    let path = |name: &str| bench.dir.path().join(name).display().to_string();
    let disk = path("disk");
    fs::create_dir(&disk).unwrap();
    mount(&["-t", "tmpfs", "tmpfs", &disk]);
    ["disk/data", "disk/other", "mounted"].iter().for_each(|name| fs::create_dir(path(name)).unwrap());
    let (device, directory) = (path("disk/data"), path("mounted"));
    let options = [("device", &*device), ("directory", &directory), ("fstype", "none"), ("options", "bind")];
    run_async(async {
        let spec =
            WorkloadSpec { id: ID, name: "shop".to_owned(), parts: vec![resource("Filesystem", &options)] };
        let workload = WorkloadParts::new(&spec, &bench.host());
        assert_eq!(start(&workload).await, Ok(ObservedState::Running));
        let sleeps = |folder: &str| {
            std::process::Command::new("sleep").arg("1000").current_dir(folder).spawn().unwrap()
        };
        let (mut other, mut user) = (sleeps(&path("disk/other")), sleeps(&directory));
        assert_eq!(workload.stop().await, Ok(ObservedState::Stopped));
        assert!(user.try_wait().unwrap().is_some(), "it would keep the file system mounted");
        assert_eq!(other.try_wait().unwrap(), None, "it does not use what is unmounted");
        other.kill().unwrap();
        other.wait().unwrap();
    });
}

/// It may run on, and needs the parts before it until it has ended.
#[test]
#[ignore = "needs root"]
fn a_part_that_may_run_keeps_those_before_it_until_it_is_stopped() {
    let bench = Bench::in_cgroup();
    let untold = SERVICE.replace("status) ", "status) [ ! -e pid ] || exit 1; exit 3; ");
    run_async(async {
        let spec = parts(&bench, &[("disk", SERVICE), ("db", &untold)]);
        let workload = WorkloadParts::new(&spec, &bench.host());
        let TaskError { reason, state_after: after } = start(&workload).await.unwrap_err();
        assert_eq!(log(&bench), ["start disk", "start db", "stop db", "stop disk"]);
        assert!(reason.contains("part 2 (command): ") && after == ObservedState::Stopped, "{reason}: {after:?}");
        // Not even a kill ends it.
        let immortal = "#!/bin/sh\ncd \"$(dirname \"$0\")\"\ncase \"$1\" in\nstart | stop) exit 5 ;;\nesac\n";
        parts(&bench, &[("disk", SERVICE), ("db", immortal)]);
        let TaskError { state_after: after, .. } = start(&workload).await.unwrap_err();
        assert!(matches!(after, ObservedState::Unknown { .. }), "{after:?}");
        assert_eq!(log(&bench), ["start disk", "start db", "stop db"], "the kill");
        assert!(alive(&bench.read("disk/pid")));
    });
}
