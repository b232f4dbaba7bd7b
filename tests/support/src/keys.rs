//! Creates operators' SSH keys and signatures for tests, using the real `ssh-keygen`.

use std::process::{Command, Stdio};

use super::TempDir;

/// Generates the key `name` of type `kind` in `dir`, and returns the public key.
pub fn generate_key(dir: &TempDir, name: &str, kind: &str) -> String {
    let file = dir.path().join(name);
    let status =
        Command::new("ssh-keygen").args(["-q", "-N", "", "-C", name, "-t", kind, "-f"]).arg(&file).status();
    assert!(status.expect("ssh-keygen (package openssh-client)").success());
    std::fs::read_to_string(file.with_extension("pub")).unwrap().trim().to_owned()
}

/// Signs `text` with the key `name`, and returns the signature.
pub fn sign(dir: &TempDir, name: &str, namespace: &str, text: &str) -> String {
    let message = dir.path().join("message");
    std::fs::write(&message, text).unwrap();
    let signed = Command::new("ssh-keygen")
        .args(["-q", "-Y", "sign", "-n", namespace, "-f"])
        .arg(dir.path().join(name))
        .stdin(std::fs::File::open(&message).unwrap())
        .stderr(Stdio::inherit())
        .output()
        .unwrap();
    assert!(signed.status.success());
    String::from_utf8(signed.stdout).unwrap()
}

/// Returns a cluster configuration with two hosts and these operators, each given as a name and a public key.
pub fn config_with_operators(keys: &[(&str, &str)]) -> String {
    let mut config = String::from(
        "[cluster]\nname = \"edge-7\"\nkeys = [ { id = 1, file = \"/etc/palisade/cluster.key\" } ]\n",
    );
    for id in 0..2 {
        config.push_str(&format!(
            "[[host]]\nid = {id}\nname = \"h{id}\"\nmachine = \"4c4c4544-0051-3510-8052-b4c04f4d313{id}\"\n\
             links = [\"10.0.0.{id}:7411\"]\n"
        ));
    }
    for (name, key) in keys {
        config.push_str(&format!("[[operator]]\nname = \"{name}\"\nkey = \"{key}\"\n"));
    }
    config
}
