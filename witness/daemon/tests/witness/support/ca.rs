//! Creates TLS certificates for tests with the `openssl` command, as an operator would.

use std::process::Command;

use super::TempDir;

/// A certificate authority whose certificate is `ca.pem` in the test's directory.
pub(crate) struct Ca<'test> {
    directory: &'test TempDir,
}

impl<'test> Ca<'test> {
    #[track_caller]
    pub(crate) fn new(directory: &'test TempDir) -> Self {
        let ca = Self { directory };
        ca.openssl("req -x509 -nodes -days 2 -subj /CN=ca -keyout ca.key -out ca.pem");
        ca
    }

    /// Issues a certificate for the common name `name`. Writes it to `NAME.pem` and its key to `NAME.key`.
    /// `alt_name` is a subject alternative name such as `IP:127.0.0.1`.
    #[track_caller]
    pub(crate) fn sign(&self, name: &str, alt_name: &str) {
        self.openssl(&format!(
            "req -nodes -subj /CN={name} -addext subjectAltName={alt_name} -keyout {name}.key -out {name}.csr"
        ));
        self.openssl(&format!(
            "x509 -req -in {name}.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days 2 -copy_extensions copy -out {name}.pem"
        ));
    }

    #[track_caller]
    fn openssl(&self, arguments: &str) {
        let mut command = Command::new("openssl");
        command.current_dir(self.directory.path(".")).args(arguments.split_whitespace());
        if arguments.starts_with("req") {
            command.args(["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1"]);
        }
        let output = command.output().unwrap_or_else(|error| panic!("openssl: {error} (package openssl)"));
        assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
    }
}
