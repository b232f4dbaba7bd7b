//! The text of a CIB as people save it: compressed, in the encoding of another system, or with what the terminal showed around it.

use std::io::{Read, Write};
use std::process::{Command, Stdio};

/// The most bytes that are read: ten times the CIB of a large cluster with its whole status.
pub(crate) const MAX_BYTES: usize = 32 << 20;

/// The first bytes of compressed files, and the program that unpacks them.
const PACKED: [(&[u8], &str); 4] =
    [(b"\x1f\x8b", "gzip"), (b"BZh", "bzip2"), (b"\xfd7zXZ\0", "xz"), (b"\x28\xb5\x2f\xfd", "zstd")];

/// The way out for whatever is not a CIB.
pub(crate) const NOT_A_CIB_HINT: &str = "Save the configuration on a host of the Pacemaker cluster with `cibadmin --query >cib.xml`, and import cib.xml";

/// What other outputs and files begin with in small letters, what they are, and how the same tool saves a CIB.
const OTHERS: [(&[&str], &str, &str); 5] = [
    (
        &["cluster name:", "corosync nodes:", "resources:", "pcs "],
        "an output of pcs for people",
        "pcs cluster cib cib.xml",
    ),
    (
        &["node ", "primitive ", "property ", "crm "],
        "an output of `crm configure show` without `xml`",
        "crm configure show xml >cib.xml",
    ),
    (&["stack:", "cluster summary:"], "the status of the cluster", "cibadmin --query >cib.xml"),
    (&["totem"], "corosync.conf", "cibadmin --query >cib.xml"),
    (&["{", "["], "JSON", "pcs cluster cib cib.xml"),
];

/// The XML in what was read, or why there is none and the way out.
pub(crate) fn extract_xml(bytes: Vec<u8>) -> Result<String, String> {
    let refused = |why: String| format!("{why}. {NOT_A_CIB_HINT}");
    let bytes = match PACKED.iter().find(|(start, _)| bytes.starts_with(start)) {
        Some((_, program)) => unpacked(&bytes, program).map_err(refused)?,
        None => bytes,
    };
    if bytes.len() > MAX_BYTES {
        return Err(refused(format!("the input is larger than {} MiB", MAX_BYTES >> 20)));
    }
    if bytes.get(257..262) == Some(b"ustar") {
        return Err(
            "the input is an archive. Unpack it with `tar -xf FILE`, and import its file cib.xml".to_owned()
        );
    }
    let text = decoded(bytes).ok_or_else(|| refused("the input is not UTF-8 text".to_owned()))?;
    // A copy from a terminal has the command before the XML, and a prompt behind it.
    let start = ["<?xml", "<cib", "<configuration"].into_iter().filter_map(|start| text.find(start)).min();
    let before = text.get(..start.unwrap_or(0)).unwrap_or_default();
    if let (Some(start), Some(end)) = (start, text.rfind('>'))
        && !before.contains('<')
    {
        return Ok(text.get(start..=end).unwrap_or_default().to_owned());
    }
    let first: String = text.trim_start().chars().take(40).collect();
    let first = first.to_ascii_lowercase();
    match OTHERS.iter().find(|(starts, _, _)| starts.iter().any(|start| first.starts_with(start))) {
        Some((_, what, command)) => Err(format!(
            "the input is {what}, not a CIB. Run `{command}` on a host of the Pacemaker cluster, and import cib.xml"
        )),
        None => Ok(text),
    }
}

/// UTF-8, or UTF-16 as Windows saves it.
fn decoded(bytes: Vec<u8>) -> Option<String> {
    let wide = |unit: fn([u8; 2]) -> u16| {
        let units = bytes.as_chunks().0.iter().map(|pair| unit(*pair));
        char::decode_utf16(units).collect::<Result<String, _>>().ok()
    };
    let text = match bytes.get(..2) {
        Some(b"\xff\xfe" | b"<\0") => wide(u16::from_le_bytes),
        Some(b"\xfe\xff" | b"\0<") => wide(u16::from_be_bytes),
        _ => String::from_utf8(bytes).ok(),
    };
    text.map(|text| text.strip_prefix('\u{feff}').map(str::to_owned).unwrap_or(text))
}

fn unpacked(bytes: &[u8], program: &str) -> Result<Vec<u8>, String> {
    let failed =
        |why: String| format!("the input is compressed, and `{program} -dc` cannot unpack it: {why}");
    let mut command = Command::new(program);
    command.arg("-dc").env("LC_ALL", "C").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| failed(error.to_string()))?;
    let (stdin, stdout) = (child.stdin.take(), child.stdout.take());
    let mut plain = Vec::new();
    std::thread::scope(|scope| {
        // The program ends early if it cannot use its input, or if its output is too long.
        scope.spawn(|| stdin.map(|mut stdin| stdin.write_all(bytes)));
        stdout.map(|stdout| stdout.take(MAX_BYTES as u64 + 1).read_to_end(&mut plain))
    });
    let output = child.wait_with_output().map_err(|error| failed(error.to_string()))?;
    if !output.status.success() && plain.len() <= MAX_BYTES {
        return Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    Ok(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cib_is_read_as_people_save_it() {
        const XML: &str = "<?xml version=\"1.0\"?>\r\n<cib>\u{fc}</cib>";
        let wide = |unit: fn(u16) -> [u8; 2]| XML.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
        let packed = |program: &str| {
            let mut child = Command::new(program);
            let mut child = child.arg("-c").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            child.stdin.take().unwrap().write_all(XML.as_bytes()).unwrap();
            child.wait_with_output().unwrap().stdout
        };
        for bytes in [
            XML.as_bytes().to_vec(),
            format!("\u{feff}{XML}\n").into_bytes(),
            format!("root@a:~# cibadmin --query\n{XML}\nroot@a:~# ").into_bytes(),
            [b"\xff\xfe".to_vec(), wide(u16::to_le_bytes)].concat(),
            [b"\xfe\xff".to_vec(), wide(u16::to_be_bytes)].concat(),
            wide(u16::to_le_bytes),
            packed("gzip"),
        ] {
            assert_eq!(extract_xml(bytes).as_deref(), Ok(XML));
        }
    }
}
