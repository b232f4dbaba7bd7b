//! Checks the error messages for invalid `[[host]]` and `[[operator]]` tables.

use super::{assert_refused, parse_outcome};

#[test]
fn host_identity_must_be_valid_and_unique() {
    assert_refused(
        "id = 2\n",
        "id = 1\n",
        r#"
cluster.toml:36:6: host id 1 is already used in line 30
36 | id = 1
   |      ^
  fix: choose another id for the newer host, since the older one must keep its id
"#,
    );
    assert_refused(
        "id = 2\n",
        "id = 32\n",
        r#"
cluster.toml:36:6: host id 32 is out of range
36 | id = 32
   |      ^^
  fix: write a number from 0 to 31
"#,
    );
    assert_refused(
        "name = \"c\"",
        "name = \"a\"",
        r#"
cluster.toml:37:8: host name `a` is already used in line 25
37 | name = "a"
   |        ^^^
  fix: choose another name
"#,
    );
    assert_refused(
        "name = \"c\"",
        "name = \"a/b\"",
        r#"
cluster.toml:37:8: `a/b` is not a valid host name
37 | name = "a/b"
   |        ^^^^^
  fix: use 1 to 64 letters, digits, dots, underscores and hyphens
"#,
    );
    assert_refused(
        "4C4C4544-0051-3510-8052-B4C04F4D3132",
        "4c4c4544-0051-3510-8052-b4c04f4d3130",
        r#"
cluster.toml:38:11: machine UUID 4c4c4544-0051-3510-8052-b4c04f4d3130 is already used in line 26
38 | machine = "4c4c4544-0051-3510-8052-b4c04f4d3130"
   |           ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  fix: for each host, write the UUID that `cat /sys/class/dmi/id/product_uuid` prints on that host. Two hosts with the same UUID cannot be in one cluster
"#,
    );
    assert_refused(
        "4C4C4544-0051-3510-8052-B4C04F4D3132",
        "00000000-0000-0000-0000-000000000000",
        r#"
cluster.toml:38:11: `00000000-0000-0000-0000-000000000000` is not a valid machine UUID
38 | machine = "00000000-0000-0000-0000-000000000000"
   |           ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  fix: write the output of `cat /sys/class/dmi/id/product_uuid` on the host. If the mainboard has no UUID of its own (all zeros, all ones, 03000200-...), write the output of `cat /etc/machine-id` instead
"#,
    );
    assert_refused(
        "\"10.77.1.2:7411\"",
        "\"10.77.1.1:7411\"",
        r#"
cluster.toml:33:10: link 10.77.1.1:7411 is already used in line 27
33 | links = ["10.77.1.1:7411"]
   |          ^^^^^^^^^^^^^^^^
  fix: choose another address or port
"#,
    );
    assert_refused(
        "\"10.77.1.2:7411\"",
        "\"host-b:7411\"",
        r#"
cluster.toml:33:10: `host-b:7411` is not a valid link address
33 | links = ["host-b:7411"]
   |          ^^^^^^^^^^^^^
  fix: write a numeric address with its port, such as "10.0.0.1:7411" or "[fd00::1]:7411". Host names are not accepted, because they depend on DNS
"#,
    );
    assert_refused(
        "\"10.77.1.2:7411\"",
        "\"0.0.0.0:7411\"",
        r#"
cluster.toml:33:10: `0.0.0.0:7411` is not a valid link address
33 | links = ["0.0.0.0:7411"]
   |          ^^^^^^^^^^^^^^
  fix: write a numeric address with its port, such as "10.0.0.1:7411" or "[fd00::1]:7411". Host names are not accepted, because they depend on DNS
"#,
    );
    assert_refused(
        "[\"10.77.1.2:7411\"]",
        "[]",
        r#"
cluster.toml:33:9: host `b` has 0 links
33 | links = []
   |         ^^
  fix: write 1 to 4 UDP addresses of the host
"#,
    );
}

#[test]
fn operator_names_and_keys_must_be_unique() {
    let anna = "[[operator]]\nname = \"anna\"\nkey = \"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIEbhDzOQfy0ZC42T0lRFxLcYUPqhEwjSQxMf9JperkpT\"\n\n";
    let outcome_with = |text: &str| parse_outcome("[[storage]]", &format!("{text}[[storage]]"));
    assert_eq!(outcome_with(anna), "accepted");
    assert!(outcome_with(&anna.repeat(2)).contains("operator `anna`"), "{}", outcome_with(&anna.repeat(2)));
    let duplicate_key_error = outcome_with(&format!("{anna}{}", anna.replace("\"anna", "\"bert")));
    assert!(
        duplicate_key_error.contains("this key")
            && duplicate_key_error.contains("write the operator's own key"),
        "{duplicate_key_error}"
    );
    let rsa_key_error = outcome_with(&anna.replace("ssh-ed25519 ", "ssh-rsa "));
    assert!(
        rsa_key_error.contains("the key is not a valid OpenSSH Ed25519 public key")
            && rsa_key_error.contains("ssh-keygen"),
        "{rsa_key_error}"
    );
}
