//! The one process for all DRBD resources, as the agent talks to it. The checks `drbd` of the lab give it real resources.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use palisade_os::wait;
use serde_json::json;

fn until<T>(what: &str, mut there: impl FnMut() -> Option<T>) -> T {
    let end = Instant::now() + Duration::from_secs(120);
    loop {
        if let Some(it) = there() {
            return it;
        }
        assert!(Instant::now() < end, "not so: {what}");
        wait::pause(Duration::from_millis(10));
    }
}

fn say(socket: &Path, message: &serde_json::Value) -> UnixStream {
    let mut stream = until("it listens", || UnixStream::connect(socket).ok());
    writeln!(stream, "{message}").unwrap();
    stream
}

#[test]
fn a_resource_ends_and_returns_beside_the_others_and_the_process_ends_with_the_last_one() {
    let dir = tempfile::tempdir().unwrap();
    let [all, one, two] = ["all", "one", "two"].map(|name| dir.path().join(name));
    let mut keeper = Command::new(env!("CARGO_BIN_EXE_palisade")).arg("keep-drbd").arg(&all).spawn().unwrap();
    let keep = |name: &str, socket: &Path| {
        until("the resource is kept", || {
            say(&all, &json!({ "name": name, "socket": socket }));
            socket.exists().then_some(())
        });
        let mut lines = BufReader::new(say(socket, &json!({ "Demote": 7 }))).lines().map(Result::unwrap);
        // An agent of an earlier release must be able to read the sign of life.
        let sign_of_life = json!({ "Begun": u64::MAX }).to_string();
        assert_eq!(lines.next().unwrap(), sign_of_life);
        assert_eq!(lines.find(|line| *line != sign_of_life).unwrap(), r#"{"Begun":7}"#);
    };
    let end = |socket: &Path| {
        say(socket, &json!({ "Order": "End" }));
        until("the resource has ended", || (!socket.exists()).then_some(()));
    };
    keep("two", &two);
    for _ in 0..2 {
        keep("one", &one);
        end(&one);
    }
    assert!(keeper.try_wait().unwrap().is_none());
    end(&two);
    assert!(keeper.wait().unwrap().success() && !all.exists());
}
