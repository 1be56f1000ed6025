//! Keeps the resident memory of a process small, on Linux. Every call here is advice, whose refusal only costs memory or speed.
//!
//! The allocator asks for huge pages, and spreads its size classes and threads over many of them. Each is resident and zeroed as a whole
//! at its first use. About half of the heap's start stays unused even under load, so that part has small pages.

#[cfg(target_os = "linux")]
mod before_main;

use std::fs;
use std::ops::Range;

const HUGE_PAGE_BYTES: usize = 2 << 20;
/// An idle node's allocations lie within this much of the heap.
const HEAP_START_BYTES: usize = 32 << 20;

#[derive(Clone, Copy)]
enum Advice {
    SmallPages,
    /// Only for pages that equal their file's.
    Unmap,
}

/// Call it first in `main`. It gives the start of the heap small pages, and allows huge ones elsewhere.
pub(crate) fn limit_huge_pages() {
    let first_block = std::hint::black_box(Box::new(0_u8));
    let address = std::ptr::from_ref(&*first_block).addr();
    // The allocator's own tables lie in front of that block.
    let start = (address - address % HUGE_PAGE_BYTES).saturating_sub(HUGE_PAGE_BYTES);
    advise(&(start..start + HEAP_START_BYTES), Advice::SmallPages);
    #[cfg(target_os = "linux")]
    before_main::allow_huge_pages();
}

/// Unmaps the code and constants that the process has used so far. Most served only to load it and to read its settings. They stay in
/// the page cache, from which the others come back.
pub(crate) fn release_startup_code() {
    let mappings = fs::read_to_string("/proc/self/smaps").unwrap_or_default();
    for range in unchanged_file_mappings(&mappings) {
        advise(&range, Advice::Unmap);
    }
}

/// The private, read-only mappings of files in `smaps` of which no page was changed, as relocations and breakpoints do.
fn unchanged_file_mappings(smaps: &str) -> Vec<Range<usize>> {
    let mut found = Vec::new();
    let mut candidate = None;
    for line in smaps.lines() {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        match fields[..] {
            // A changed page is either resident or swapped out.
            ["Anonymous:" | "Swap:", kib, _] if kib != "0" => candidate = None,
            ["Swap:", ..] => found.extend(candidate.take()),
            [name, ..] if name.ends_with(':') => {}
            [range, "r--p" | "r-xp", _, _, _, path, ..] if path.starts_with('/') => {
                candidate = parse_range(range);
            }
            _ => candidate = None,
        }
    }
    found
}

fn parse_range(text: &str) -> Option<Range<usize>> {
    let (start, end) = text.split_once('-')?;
    Some(usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?)
}

#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "madvise has no safe wrapper for memory that the caller has not mapped")]
fn advise(range: &Range<usize>, advice: Advice) {
    if keypact_server::internal::is_portable() {
        return;
    }
    let advice = match advice {
        Advice::SmallPages => libc::MADV_NOHUGEPAGE,
        Advice::Unmap => libc::MADV_DONTNEED,
    };
    // SAFETY: no advice changes what the memory reads as. The size of pages is invisible, and unmapped pages return from their file.
    unsafe { libc::madvise(std::ptr::without_provenance_mut(range.start), range.len(), advice) };
}

#[cfg(not(target_os = "linux"))]
fn advise(_: &Range<usize>, _: Advice) {}

#[cfg(test)]
mod tests {
    #[test]
    fn only_unchanged_pages_of_files_are_unmapped() {
        let cases = [
            ("r-xp 00000000 fe:00 7 /bin/key pact", 0, 0, true),
            ("r--p 00000000 fe:00 7 /bin/keypact", 0, 0, true),
            ("r--p 00001000 fe:00 7 /bin/keypact", 4, 0, false),
            ("r--p 00001000 fe:00 7 /bin/keypact", 0, 4, false),
            ("rw-p 00001000 fe:00 7 /bin/keypact", 0, 0, false),
            ("r-xp 00000000 00:00 0 [vdso]", 0, 0, false),
            ("r--p 00000000 00:00 0", 0, 0, false),
        ];
        for (mapping, anonymous, swap, is_unmapped) in cases {
            let smaps =
                format!("1000-3000 {mapping}\nRss: 8 kB\nAnonymous: {anonymous} kB\nSwap: {swap} kB\n");
            let expected: Vec<_> = is_unmapped.then_some(0x1000..0x3000).into_iter().collect();
            assert_eq!(super::unchanged_file_mappings(&smaps), expected, "{smaps}");
        }
    }
}
