//! Extracts the XML of Pacemaker's configuration (the CIB) from a file that an administrator has saved.
//!
//! The file may be compressed, encoded as UTF-16, or copied from a terminal together with the prompt. If it
//! is something else that is easily mistaken for a CIB, the error says how to get the right file.

use std::io::{Read, Write};
use std::process::{Command, Stdio};

/// The maximum input size, which is ten times that of a large CIB including its status section.
pub(crate) const MAX_BYTES: usize = 32 << 20;

/// The magic bytes of each compression format, and the program that decompresses it.
const COMPRESSION_FORMATS: [(&[u8], &str); 4] =
    [(b"\x1f\x8b", "gzip"), (b"BZh", "bzip2"), (b"\xfd7zXZ\0", "xz"), (b"\x28\xb5\x2f\xfd", "zstd")];

/// The advice for input that is not a CIB.
pub(crate) const NOT_A_CIB_HINT: &str = "Save the configuration on a host of the Pacemaker cluster with `cibadmin --query >cib.xml`, and import cib.xml";

/// Input that is easily mistaken for a CIB. Each entry has its possible lower-case prefixes, a description,
/// and the command that saves a real CIB.
const OTHER_FORMATS: [(&[&str], &str, &str); 5] = [
    (
        &["cluster name:", "corosync nodes:", "resources:", "pcs "],
        "human-readable output of pcs",
        "pcs cluster cib cib.xml",
    ),
    (
        &["node ", "primitive ", "property ", "crm "],
        "the output of `crm configure show` without `xml`",
        "crm configure show xml >cib.xml",
    ),
    (&["stack:", "cluster summary:"], "the status of the cluster", "cibadmin --query >cib.xml"),
    (&["totem"], "corosync.conf", "cibadmin --query >cib.xml"),
    (&["{", "["], "JSON", "pcs cluster cib cib.xml"),
];

/// Returns the XML in `bytes`. The error includes advice.
pub(crate) fn extract_xml(bytes: Vec<u8>) -> Result<String, String> {
    let with_hint = |reason: String| format!("{reason}. {NOT_A_CIB_HINT}");
    let bytes = match COMPRESSION_FORMATS.iter().find(|(start, _)| bytes.starts_with(start)) {
        Some((_, program)) => decompress(&bytes, program).map_err(with_hint)?,
        None => bytes,
    };
    if bytes.len() > MAX_BYTES {
        return Err(with_hint(format!("the input is larger than {} MiB", MAX_BYTES >> 20)));
    }
    if bytes.get(257..262) == Some(b"ustar") {
        return Err(
            "the input is an archive. Unpack it with `tar -xf FILE`, and import its file cib.xml".to_owned()
        );
    }
    let text = decode_text(bytes).ok_or_else(|| with_hint("the input is not UTF-8 text".to_owned()))?;
    // Text copied from a terminal has the command before the XML and a prompt after it.
    let start = ["<?xml", "<cib", "<configuration"].into_iter().filter_map(|start| text.find(start)).min();
    let before = text.get(..start.unwrap_or(0)).unwrap_or_default();
    if let (Some(start), Some(end)) = (start, text.rfind('>'))
        && !before.contains('<')
    {
        return Ok(text.get(start..=end).unwrap_or_default().to_owned());
    }
    let opening_text: String = text.trim_start().chars().take(40).collect();
    let opening_text = opening_text.to_ascii_lowercase();
    match OTHER_FORMATS
        .iter()
        .find(|(starts, _, _)| starts.iter().any(|start| opening_text.starts_with(start)))
    {
        Some((_, description, command)) => Err(format!(
            "the input is {description}, not a CIB. Run `{command}` on a host of the Pacemaker cluster, and import cib.xml"
        )),
        None => Ok(text),
    }
}

/// Decodes UTF-8, or UTF-16 as Windows writes it, and removes a byte order mark.
fn decode_text(bytes: Vec<u8>) -> Option<String> {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let units = bytes.as_chunks().0.iter().map(|pair| unit(*pair));
        char::decode_utf16(units).collect::<Result<String, _>>().ok()
    };
    let text = match bytes.get(..2) {
        Some(b"\xff\xfe" | b"<\0") => utf16(u16::from_le_bytes),
        Some(b"\xfe\xff" | b"\0<") => utf16(u16::from_be_bytes),
        _ => String::from_utf8(bytes).ok(),
    };
    text.map(|text| text.strip_prefix('\u{feff}').map(str::to_owned).unwrap_or(text))
}

fn decompress(bytes: &[u8], program: &str) -> Result<Vec<u8>, String> {
    let failed =
        |reason: String| format!("the input is compressed, and `{program} -dc` cannot unpack it: {reason}");
    let mut command = Command::new(program);
    command.arg("-dc").env("LC_ALL", "C").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| failed(error.to_string()))?;
    let stdin = child.stdin.take();
    let stdout = child.stdout.take();
    let mut decompressed = Vec::new();
    std::thread::scope(|scope| {
        // Write errors are ignored. The program exits early if its input is corrupt or its output is cut off.
        scope.spawn(|| stdin.map(|mut stdin| stdin.write_all(bytes)));
        stdout.map(|stdout| stdout.take(MAX_BYTES as u64 + 1).read_to_end(&mut decompressed))
    });
    let output = child.wait_with_output().map_err(|error| failed(error.to_string()))?;
    if !output.status.success() && decompressed.len() <= MAX_BYTES {
        return Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    Ok(decompressed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn xml_is_extracted_from_compressed_utf16_and_pasted_input() {
        const XML: &str = "<?xml version=\"1.0\"?>\r\n<cib>\u{fc}</cib>";
        let utf16 = |unit: fn(u16) -> [u8; 2]| XML.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
        let compress = |program: &str| {
            let mut child = Command::new(program);
            let mut child = child.arg("-c").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            child.stdin.take().unwrap().write_all(XML.as_bytes()).unwrap();
            child.wait_with_output().unwrap().stdout
        };
        for bytes in [
            XML.as_bytes().to_vec(),
            format!("\u{feff}{XML}\n").into_bytes(),
            format!("root@a:~# cibadmin --query\n{XML}\nroot@a:~# ").into_bytes(),
            [b"\xff\xfe".to_vec(), utf16(u16::to_le_bytes)].concat(),
            [b"\xfe\xff".to_vec(), utf16(u16::to_be_bytes)].concat(),
            utf16(u16::to_le_bytes),
            compress("gzip"),
        ] {
            assert_eq!(extract_xml(bytes).as_deref(), Ok(XML));
        }
    }
}
