//! Finds the commands of a page, and the outputs that it shows.

use std::ops::Range;

/// What a reader types on one host.
pub(super) struct Instruction {
    pub(super) host: String,
    pub(super) command: String,
    /// The place of its output in the page.
    pub(super) output_range: Range<usize>,
}

/// The instructions between this heading and the next one.
pub(super) fn parse_section(page: &str, heading: &str) -> Vec<Instruction> {
    const FENCE: &str = "```";
    let mut instructions = Vec::new();
    let mut is_inside = false;
    let mut offset = 0;
    for (number, piece) in page.split(FENCE).enumerate() {
        if number.is_multiple_of(2) {
            if let Some(last) = piece.lines().rfind(|line| line.starts_with('#')) {
                is_inside = last.trim_start_matches(['#', ' ']) == heading;
            }
        } else if is_inside && piece.starts_with("console\n") {
            instructions.extend(commands(piece, offset));
        } else if is_inside {
            instructions.extend(appendix(piece, offset).into_iter().flatten());
        }
        offset += piece.len() + FENCE.len();
    }
    instructions
}

/// The commands of a `console` block that begins at this offset.
fn commands(block: &str, mut offset: usize) -> Vec<Instruction> {
    let mut instructions: Vec<Instruction> = Vec::new();
    for line in block.split_inclusive('\n') {
        offset += line.len();
        let line = line.trim_end();
        if let Some(last) = instructions.last_mut().filter(|last| is_unfinished(&last.command)) {
            last.command += &format!("\n{line}");
            last.output_range = offset..offset;
        } else if let Some((host, command)) = line.split_once("# ").filter(|(host, _)| is_host(host)) {
            instructions.push(Instruction {
                host: host.to_owned(),
                command: command.to_owned(),
                output_range: offset..offset,
            });
        } else if let Some(last) = instructions.last_mut() {
            last.output_range.end = offset;
        }
    }
    instructions
}

fn is_host(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|letter| letter.is_ascii_lowercase())
}

fn is_unfinished(command: &str) -> bool {
    command.ends_with('\\') || (command.contains("<<'END'") && !command.ends_with("\nEND"))
}

/// The commands for a block that begins with `# Append to FILE on a and b`.
fn appendix(block: &str, offset: usize) -> Option<Vec<Instruction>> {
    let (_, block) = block.split_once('\n')?;
    let (place, lines) = block.strip_prefix("# Append to ")?.split_once('\n')?;
    let (file, hosts) = place.split_once(" on ")?;
    let on = |host: &str| Instruction {
        host: host.to_owned(),
        command: format!("cat >>{file} <<'END'\n\n{lines}END"),
        output_range: offset..offset,
    };
    Some(hosts.split(" and ").map(on).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_section_has_only_its_own_commands() {
        let page = "# One\n```console\na# no\n```\n## Two\n```toml\n# Append to /f on b\nx = 1\n```\n```toml\n# Shown\n```\n\
            ```console\na# ls \\\n  /\nbin\n# etc\nb# cat <<'END'\nc# text\nEND\n```\n### Three\n```console\na# no\n```\n";
        let found = parse_section(page, "Two");
        let found: Vec<_> =
            found.iter().map(|one| [&*one.host, &*one.command, &page[one.output_range.clone()]]).collect();
        let expected = [
            ["b", "cat >>/f <<'END'\n\nx = 1\nEND", ""],
            ["a", "ls \\\n  /", "bin\n# etc\n"],
            ["b", "cat <<'END'\nc# text\nEND", ""],
        ];
        assert_eq!(found, expected);
    }
}
