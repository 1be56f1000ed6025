//! Reads a `redis.conf`, the files that it includes, and an ACL file. No error repeats a line, which may hold a password.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use keypact_data::glob;
use keypact_node::internal::sorted::CompactSort;
use keypact_resp::internal::split_inline;
use serde::{Deserialize, Serialize};

use crate::input::key_file::decode_utf16;

const FILE_BYTES_MAX: u64 = 32 << 20;
const FILES_MAX: usize = 1_000;

/// One line of a file, or one flag.
#[derive(Serialize, Deserialize)]
pub(super) struct Directive {
    /// In lower case.
    pub(super) name: String,
    pub(super) arguments: Vec<Vec<u8>>,
    pub(super) file: PathBuf,
    pub(super) line: usize,
}

impl Directive {
    pub(super) fn place(&self) -> String {
        format!("{}:{}", self.file.display(), self.line)
    }

    /// The name, unless the line does not look like a directive: then it may be part of a password.
    pub(super) fn title(&self) -> &str {
        if self.is_well_formed() { &self.name } else { "(unreadable)" }
    }

    pub(super) fn is_well_formed(&self) -> bool {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        !self.arguments.is_empty() && self.name.bytes().all(is_plain)
    }

    /// The arguments, separated by spaces.
    pub(super) fn value(&self) -> String {
        String::from_utf8_lossy(&self.arguments.join(&b' ')).into_owned()
    }
}

/// The directive of this name that takes effect.
pub(super) fn last<'a>(directives: &'a [Directive], name: &str) -> Option<&'a Directive> {
    directives.iter().rfind(|directive| directive.name == name)
}

/// All directives in the order in which Redis reads them. The lines of the ACL file are `user` directives at the end.
pub(super) fn read(config: Option<&Path>, acl: Option<&Path>) -> Result<Vec<Directive>, String> {
    let mut reader = Reader::default();
    config.map_or(Ok(()), |path| reader.config(path))?;
    let advice = if acl.is_none() { "; name the ACL file with --acl" } else { "" };
    reader.finish(acl).map_err(|error| format!("{error}{advice}"))
}

#[derive(Default)]
pub(super) struct Reader {
    directives: Vec<Directive>,
    /// The files whose `include` is being followed.
    open: Vec<PathBuf>,
    files: usize,
}

impl Reader {
    /// Adds the users of `acl`, or else those of the `aclfile`.
    pub(super) fn finish(mut self, acl: Option<&Path>) -> Result<Vec<Directive>, String> {
        match (acl, last(&self.directives, "aclfile").filter(|named| !named.value().is_empty())) {
            (Some(path), _) => self.acl(path)?,
            (None, Some(named)) => {
                let (place, path) = (named.place(), self.resolve(named));
                self.acl(&path).map_err(|error| format!("{place}: {error}"))?;
            }
            (None, None) => {}
        }
        Ok(self.directives)
    }

    pub(super) fn standard_input(&mut self) -> Result<(), String> {
        let name = Path::new("standard input");
        self.add_lines(&text_of(Ok(io::stdin()), name)?, name)
    }

    pub(super) fn config(&mut self, path: &Path) -> Result<(), String> {
        let (text, identity) = (contents(path)?, path.canonicalize().unwrap_or_else(|_| path.to_owned()));
        self.files += 1;
        if self.open.contains(&identity) {
            return Err(format!("{} includes itself", path.display()));
        } else if self.files > FILES_MAX {
            return Err(format!("more than {FILES_MAX} files are included"));
        }
        self.open.push(identity);
        self.add_lines(&text, path)?;
        self.open.pop();
        Ok(())
    }

    fn add_lines(&mut self, text: &[u8], path: &Path) -> Result<(), String> {
        for (line, text) in lines(text) {
            let words =
                split_inline(text).map_err(|_| format!("{}:{line}: unbalanced quotes", path.display()))?;
            self.add(directive(words.iter().flat_map(|words| words.iter()), path, line))?;
        }
        Ok(())
    }

    pub(super) fn add(&mut self, directive: Directive) -> Result<(), String> {
        if directive.name != "include" {
            self.directives.push(directive);
            return Ok(());
        }
        for included in expand(&self.resolve(&directive)) {
            self.config(&included).map_err(|error| format!("{}: {error}", directive.place()))?;
        }
        Ok(())
    }

    /// An ACL file has no quoting.
    fn acl(&mut self, path: &Path) -> Result<(), String> {
        for (line, text) in lines(&contents(path)?) {
            let directive =
                directive(text.split(|byte| *byte == b' ').filter(|word| !word.is_empty()), path, line);
            if directive.name != "user" {
                return Err(format!("{}: a line of an ACL file starts with 'user'", directive.place()));
            }
            self.directives.push(directive);
        }
        Ok(())
    }

    /// Redis resolves a relative path in its working directory, which is unknown unless `dir` has set it.
    fn resolve(&self, directive: &Directive) -> PathBuf {
        let (path, beside) = (directive.value(), directive.file.parent().unwrap_or(Path::new("")));
        let working = last(&self.directives, "dir").map(|dir| beside.join(dir.value()).join(&path));
        let mut candidates = working.into_iter().chain([beside.join(&path), PathBuf::from(&path)]);
        candidates
            .find(|path| expand(path).iter().any(|file| file.exists()))
            .unwrap_or_else(|| beside.join(&path))
    }
}

fn contents(path: &Path) -> Result<Vec<u8>, String> {
    text_of(File::open(path), path)
}

fn text_of(opened: io::Result<impl Read>, path: &Path) -> Result<Vec<u8>, String> {
    let mut text = Vec::new();
    opened
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut text))
        .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    let is_too_large = text.len() as u64 > FILE_BYTES_MAX;
    let text = decode_utf16(&text).map_or(text, String::into_bytes);
    if text.contains(&0) || is_too_large {
        return Err(format!("{} is not a text file of at most {} MiB", path.display(), FILE_BYTES_MAX >> 20));
    }
    Ok(text)
}

/// With their numbers, and without comments and blank lines.
fn lines(text: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
    // The end-of-file mark of DOS.
    let text = text.strip_suffix(b"\x1a").unwrap_or(text);
    let lines = text.split(|byte| *byte == b'\n').flat_map(split_at_carriage_returns);
    (1..).zip(lines.map(<[u8]>::trim_ascii)).filter(|(_, line)| !line.is_empty() && !line.starts_with(b"#"))
}

/// A carriage return ends a line too, except within quotes, where Redis takes it as part of the value.
fn split_at_carriage_returns(text: &[u8]) -> Vec<&[u8]> {
    let text = text.strip_suffix(b"\r").unwrap_or(text);
    let is_whole = |line: &[u8]| line.trim_ascii().starts_with(b"#") || split_inline(line).is_ok();
    let lines: Vec<&[u8]> = text.split(|byte| *byte == b'\r').collect();
    if lines.iter().all(|line| is_whole(line)) || text.trim_ascii().starts_with(b"#") || !is_whole(text) {
        lines
    } else {
        vec![text]
    }
}

pub(super) fn directive<'a>(
    mut words: impl Iterator<Item = &'a [u8]>,
    file: &Path,
    line: usize,
) -> Directive {
    let name = String::from_utf8_lossy(words.next().unwrap_or_default()).to_ascii_lowercase();
    Directive { name, arguments: words.map(<[u8]>::to_vec).collect(), file: file.to_owned(), line }
}

/// The paths that a pattern stands for, sorted. Without wildcards that is the path itself, even if it does not exist.
fn expand(pattern: &Path) -> Vec<PathBuf> {
    let (mut paths, mut has_wildcard) = (vec![PathBuf::new()], false);
    for part in pattern {
        let wanted = part.as_encoded_bytes();
        if !wanted.iter().any(|byte| b"*?[".contains(byte)) {
            paths.iter_mut().for_each(|path| path.push(part));
            continue;
        }
        has_wildcard = true;
        let matches =
            |name: &[u8]| glob::matches(wanted, name) && name.starts_with(b".") == wanted.starts_with(b".");
        let children = |parent: &PathBuf| {
            let entries = fs::read_dir(Path::new(".").join(parent)).into_iter().flatten().flatten();
            let names =
                entries.map(|entry| entry.file_name()).filter(|name| matches(name.as_encoded_bytes()));
            names.map(|name| parent.join(name)).collect::<Vec<_>>()
        };
        paths = paths.iter().flat_map(children).collect();
    }
    paths.retain(|path| !has_wildcard || path.exists());
    paths.compact_sort();
    paths
}
