//! Tests the socket protocol of `palisade keep-drbd`, the helper process that manages all DRBD resources of a
//! host.
//!
//! The test plays the role of the agent, and uses no real resources. The system tests named `drbd` cover real
//! resources.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use palisade_os::wait;
use serde_json::json;

fn wait_for<T>(description: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(120);
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(Instant::now() < deadline, "not so: {description}");
        wait::pause(Duration::from_millis(10));
    }
}

fn send(socket: &Path, message: &serde_json::Value) -> UnixStream {
    let mut stream = wait_for("it listens", || UnixStream::connect(socket).ok());
    writeln!(stream, "{message}").unwrap();
    stream
}

#[test]
fn process_exits_only_after_its_last_resource_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let [control_socket, socket_one, socket_two] = ["all", "one", "two"].map(|name| dir.path().join(name));
    let mut keeper =
        Command::new(env!("CARGO_BIN_EXE_palisade")).arg("keep-drbd").arg(&control_socket).spawn().unwrap();
    let add_resource = |name: &str, socket: &Path| {
        wait_for("the resource is kept", || {
            send(&control_socket, &json!({ "name": name, "socket": socket }));
            socket.exists().then_some(())
        });
        let mut lines = BufReader::new(send(socket, &json!({ "Demote": 7 }))).lines().map(Result::unwrap);
        // The keep-alive message must keep this format, so that an agent of an earlier release can parse it.
        let keep_alive = json!({ "Begun": u64::MAX }).to_string();
        assert_eq!(lines.next().unwrap(), keep_alive);
        assert_eq!(lines.find(|line| *line != keep_alive).unwrap(), r#"{"Begun":7}"#);
    };
    let remove_resource = |socket: &Path| {
        send(socket, &json!({ "Order": "End" }));
        wait_for("the resource has ended", || (!socket.exists()).then_some(()));
    };
    add_resource("two", &socket_two);
    for _ in 0..2 {
        add_resource("one", &socket_one);
        remove_resource(&socket_one);
    }
    assert!(keeper.try_wait().unwrap().is_none());
    remove_resource(&socket_two);
    assert!(keeper.wait().unwrap().success() && !control_socket.exists());
}
