//! Runs a private mosquitto MQTT broker for a test, and creates the TLS certificates for it.

use std::net::TcpListener;
use std::process::{Child, Command, Stdio};

use crate::TempDir;

/// Returns a TCP port that is currently unused.
pub fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

/// A temporary certificate authority, which uses the `openssl` command as an operator would.
pub struct TestCa {
    dir: TempDir,
}

impl TestCa {
    pub fn new() -> Self {
        let ca = Self { dir: TempDir::new() };
        ca.openssl("req -x509 -nodes -days 2 -subj /CN=ca -keyout ca.key -out ca.pem");
        ca
    }

    /// Creates `NAME.key` and a signed `NAME.pem`, with the common name `name` and the subject alternative
    /// name `san`.
    pub fn sign(&self, name: &str, san: &str) {
        self.openssl(&format!(
            "req -nodes -subj /CN={name} -addext subjectAltName={san} -keyout {name}.key -out {name}.csr"
        ));
        self.openssl(&format!(
            "x509 -req -in {name}.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days 2 -copy_extensions copy \
             -out {name}.pem"
        ));
    }

    /// Signs a version 1 certificate, which has no extensions. The commands in mosquitto's manual produce
    /// these before OpenSSL 3.2.
    pub fn sign_v1(&self, name: &str) {
        self.openssl(&format!("req -nodes -subj /CN={name} -keyout {name}.key -out {name}.csr"));
        let sign = format!("-in {name}.csr -CA ca.pem -CAkey ca.key -days 2 -out {name}.pem");
        let script = format!("openssl req -config /dev/null -x509v1 {sign} || openssl x509 -req {sign}");
        let output = Command::new("sh").args(["-c", &script]).current_dir(self.dir.path()).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }

    /// Returns the path of a key or certificate file.
    pub fn file_path(&self, name: &str) -> std::path::PathBuf {
        self.dir.path().join(name)
    }

    fn openssl(&self, arguments: &str) {
        let mut command = Command::new("openssl");
        command.current_dir(self.dir.path()).args(arguments.split_whitespace());
        if arguments.starts_with("req") {
            command.args(["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1"]);
        }
        let output = command.output().expect("openssl is not installed: apt-get install openssl");
        assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

/// A mosquitto process that is killed when this value is dropped.
pub struct TestBroker {
    process: Child,
    /// The TCP port on which the broker listens.
    pub port: u16,
    dir: TempDir,
}

impl TestBroker {
    /// Starts a broker without authentication on `port`, or on any free port.
    pub fn start(port: Option<u16>) -> Self {
        let port = port.unwrap_or_else(free_port);
        Self::start_with_config(&format!("listener {port} 127.0.0.1\nallow_anonymous true\n"), port)
    }

    /// Starts a broker with `config`, which must define a listener on `port`.
    pub fn start_with_config(config: &str, port: u16) -> Self {
        let dir = TempDir::new();
        let path = dir.path().join("mosquitto.conf");
        std::fs::write(&path, config).unwrap();
        let found = ["/usr/sbin/mosquitto", "/usr/bin/mosquitto"]
            .into_iter()
            .find(|path| std::path::Path::new(path).exists());
        let binary = found.expect("mosquitto is not installed: apt-get install mosquitto");
        let process =
            Command::new(binary).arg("-c").arg(&path).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        Self { process: process.unwrap(), port, dir }
    }

    /// Returns the broker's PID.
    pub fn pid(&self) -> nix::unistd::Pid {
        nix::unistd::Pid::from_raw(i32::try_from(self.process.id()).unwrap())
    }

    /// Stops the broker with SIGTERM, as `systemctl stop` does, which lets it save its state.
    pub fn stop_gracefully(mut self) {
        nix::sys::signal::kill(self.pid(), nix::sys::signal::Signal::SIGTERM).unwrap();
        self.process.wait().unwrap();
    }

    /// Kills the broker, and returns its port so that a new broker can reuse it.
    pub fn kill(mut self) -> u16 {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
        let _ = &self.dir;
        self.port
    }
}

impl Drop for TestBroker {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}
