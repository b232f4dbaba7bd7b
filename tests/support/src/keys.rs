//! Operators' keys, and what `ssh-keygen` signs with them.

use std::process::{Command, Stdio};

use super::TempDir;

/// A key of this kind in `dir`, and the line of its public part.
pub fn generate_key(dir: &TempDir, name: &str, kind: &str) -> String {
    let file = dir.path().join(name);
    let made =
        Command::new("ssh-keygen").args(["-q", "-N", "", "-C", name, "-t", kind, "-f"]).arg(&file).status();
    assert!(made.expect("ssh-keygen (package openssh-client)").success());
    std::fs::read_to_string(file.with_extension("pub")).unwrap().trim().to_owned()
}

/// The signature of a text by the real `ssh-keygen`.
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

/// Two hosts, and these operators.
pub fn config_with_operators(keys: &[(&str, &str)]) -> String {
    let mut file = String::from(
        "[cluster]\nname = \"edge-7\"\nkeys = [ { id = 1, file = \"/etc/palisade/cluster.key\" } ]\n",
    );
    for id in 0..2 {
        file.push_str(&format!(
            "[[host]]\nid = {id}\nname = \"h{id}\"\nmachine = \"4c4c4544-0051-3510-8052-b4c04f4d313{id}\"\n\
             links = [\"10.0.0.{id}:7411\"]\n"
        ));
    }
    for (name, key) in keys {
        file.push_str(&format!("[[operator]]\nname = \"{name}\"\nkey = \"{key}\"\n"));
    }
    file
}
