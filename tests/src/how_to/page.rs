//! Extracts the commands and their example output from the code blocks of a how-to page in Markdown.

use std::ops::Range;

/// A command that the page tells its reader to run on one host.
pub(super) struct Instruction {
    pub(super) host: String,
    pub(super) command: String,
    /// The byte range of the command's example output in the page.
    pub(super) output_range: Range<usize>,
}

/// Returns the instructions between `heading` and the next heading.
pub(super) fn parse_section(page: &str, heading: &str) -> Vec<Instruction> {
    const FENCE: &str = "```";
    let mut instructions = Vec::new();
    let mut is_in_section = false;
    let mut offset = 0;
    for (index, piece) in page.split(FENCE).enumerate() {
        if index.is_multiple_of(2) {
            if let Some(last_heading) = piece.lines().rfind(|line| line.starts_with('#')) {
                is_in_section = last_heading.trim_start_matches(['#', ' ']) == heading;
            }
        } else if is_in_section && piece.starts_with("console\n") {
            instructions.extend(parse_console_block(piece, offset));
        } else if is_in_section {
            instructions.extend(parse_append_block(piece, offset).into_iter().flatten());
        }
        offset += piece.len() + FENCE.len();
    }
    instructions
}

/// Parses a `console` block, in which each command follows a prompt such as `a# `. `offset` is the block's
/// position in the page.
fn parse_console_block(block: &str, mut offset: usize) -> Vec<Instruction> {
    let mut instructions: Vec<Instruction> = Vec::new();
    for line in block.split_inclusive('\n') {
        offset += line.len();
        let line = line.trim_end();
        if let Some(last) = instructions.last_mut().filter(|last| continues_on_next_line(&last.command)) {
            last.command += &format!("\n{line}");
            last.output_range = offset..offset;
        } else if let Some((host, command)) = line.split_once("# ").filter(|(host, _)| is_host_name(host)) {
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

fn is_host_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_lowercase())
}

fn continues_on_next_line(command: &str) -> bool {
    command.ends_with('\\') || (command.contains("<<'END'") && !command.ends_with("\nEND"))
}

/// Turns a block that begins with `# Append to FILE on a and b` into one command per host that appends the
/// rest of the block to the file. Returns `None` for any other block.
fn parse_append_block(block: &str, offset: usize) -> Option<Vec<Instruction>> {
    let (_, block) = block.split_once('\n')?;
    let (destination, lines) = block.strip_prefix("# Append to ")?.split_once('\n')?;
    let (file, hosts) = destination.split_once(" on ")?;
    let append_on = |host: &str| Instruction {
        host: host.to_owned(),
        command: format!("cat >>{file} <<'END'\n\n{lines}END"),
        output_range: offset..offset,
    };
    Some(hosts.split(" and ").map(append_on).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_of_other_sections_are_ignored() {
        let page = "# One\n```console\na# no\n```\n## Two\n```toml\n# Append to /f on b\nx = 1\n```\n```toml\n# Shown\n```\n\
            ```console\na# ls \\\n  /\nbin\n# etc\nb# cat <<'END'\nc# text\nEND\n```\n### Three\n```console\na# no\n```\n";
        let found = parse_section(page, "Two");
        let found: Vec<_> = found
            .iter()
            .map(|instruction| {
                [&*instruction.host, &*instruction.command, &page[instruction.output_range.clone()]]
            })
            .collect();
        let expected = [
            ["b", "cat >>/f <<'END'\n\nx = 1\nEND", ""],
            ["a", "ls \\\n  /", "bin\n# etc\n"],
            ["b", "cat <<'END'\nc# text\nEND", ""],
        ];
        assert_eq!(found, expected);
    }
}
