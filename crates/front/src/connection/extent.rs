//! Follows the lengths in a command as it arrives, to learn its size early, and to find its end without keeping it.
//!
//! The parser decides whether a command is valid. This only has to agree with it on those that are.

/// A line with a length has no more bytes than this, and announces no more than a `u32`.
const LINE_BYTES_MAX: usize = 16;

/// The progress through one command, which is an array of bulk strings.
#[derive(Default)]
pub(super) struct Extent {
    /// The command is known to have at least this length.
    announced_bytes: usize,
    /// What is missing of the current argument, with its line end.
    missing_bytes: usize,
    /// The arguments whose lengths have yet to come. `None` within the first line.
    missing_arguments: Option<usize>,
    line: Vec<u8>,
    is_malformed: bool,
}

impl Extent {
    pub(super) fn of(start: &[u8]) -> Extent {
        let mut extent = Extent::default();
        extent.advance(start);
        extent
    }

    pub(super) fn announced_bytes(&self) -> usize {
        self.announced_bytes
    }

    pub(super) fn is_complete(&self) -> bool {
        self.missing_arguments == Some(0) && self.missing_bytes == 0
    }

    pub(super) fn is_malformed(&self) -> bool {
        self.is_malformed
    }

    /// Takes the next input, and returns how much of it belongs to the command. O(arguments).
    pub(super) fn advance(&mut self, input: &[u8]) -> usize {
        let mut at = 0;
        while at < input.len() && !self.is_complete() && !self.is_malformed {
            if self.missing_bytes > 0 {
                let taken = self.missing_bytes.min(input.len() - at);
                self.missing_bytes -= taken;
                at += taken;
            } else {
                self.line.push(input[at]);
                if input[at] == b'\n' || self.line.len() > LINE_BYTES_MAX {
                    self.is_malformed = self.end_line().is_none();
                }
                at += 1;
            }
        }
        at
    }

    /// Takes the length in a complete line. Returns `None` if the line is malformed.
    fn end_line(&mut self) -> Option<()> {
        let (kind, digits) = self.line.strip_suffix(b"\r\n")?.split_first()?;
        let number = str::from_utf8(digits).ok()?.parse::<u32>().ok()? as usize;
        match (kind, &mut self.missing_arguments) {
            (b'*', None) => self.missing_arguments = Some(number),
            (b'$', Some(missing)) => {
                // `advance` stops after the last argument, so one is still missing here.
                *missing -= 1;
                self.missing_bytes = number + 2;
            }
            _ => return None,
        }
        self.announced_bytes += self.line.len() + self.missing_bytes;
        self.line.clear();
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_is_found_however_the_input_is_divided() {
        let command = b"*3\r\n$3\r\nSET\r\n$0\r\n\r\n$10\r\n\r\n*1\r\n$1\r\n\r\n";
        let input = [&command[..], b"*1\r\n$4\r\nPING\r\n"].concat();
        for read_bytes in 1..input.len() {
            let mut extent = Extent::default();
            let taken: usize = input.chunks(read_bytes).map(|read| extent.advance(read)).sum();
            assert!(extent.is_complete() && taken == command.len(), "reads of {read_bytes} bytes");
        }
        assert_eq!(Extent::of(&command[..24]).announced_bytes(), command.len());
        for malformed in ["$1\r\n", "*1\r\n*1\r\n", "*1\r\n$-1\r\n", "*1\r\n$1\n", "*11111111111111111111"] {
            assert!(Extent::of(malformed.as_bytes()).is_malformed(), "{malformed:?}");
        }
    }
}
