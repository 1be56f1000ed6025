//! Finds the files that a path stands for, and opens them so that they can be read several times.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use flate2::read::MultiGzDecoder;
use keypact_data::rdb::aof::{Manifest, parse_manifest};
use keypact_node::internal::sorted::CompactSort;

use super::meter::Observed;
use super::spool::temporary_file;
use crate::output::note;

const BUFFER_BYTES: usize = 1 << 16;
const MAX_MANIFEST_BYTES: u64 = 16 << 20;
const GZIP_SIGNATURE: [u8; 2] = [0x1f, 0x8b];

/// An open file. Whatever a server appends later is ignored.
pub(super) struct Input {
    pub(super) name: String,
    file: File,
    /// As stored, so compressed if it is.
    pub(super) bytes: u64,
}

pub(super) struct Located {
    /// One file, or the base and the increments of a manifest.
    pub(super) inputs: Vec<Input>,
    pub(super) has_manifest: bool,
}

pub(super) fn about(name: impl std::fmt::Display) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::other(format!("{name}: {error}"))
}

impl Input {
    fn open(path: &Path) -> io::Result<Input> {
        let (name, mut file) = (path.display().to_string(), File::open(path)?);
        match file.metadata()? {
            metadata if metadata.is_file() => Ok(Input { name, file, bytes: metadata.len() }),
            _ => Input::store(name, &mut file),
        }
    }

    /// A pipe can be read only once.
    fn store(name: String, source: &mut dyn Read) -> io::Result<Input> {
        let directory = std::env::temp_dir();
        let failed = about(format!("cannot copy it to a temporary file in {}", directory.display()));
        let mut file = temporary_file().map_err(&failed)?;
        io::copy(source, &mut file).map(|bytes| Input { name, file, bytes }).map_err(failed)
    }

    /// The contents from the start, decompressed. `on_read` gets the number of stored bytes that each read took.
    pub(super) fn reader<'a>(&'a self, on_read: impl FnMut(u64) + 'a) -> io::Result<Box<dyn BufRead + 'a>> {
        (&self.file).rewind()?;
        let mut reader =
            BufReader::with_capacity(BUFFER_BYTES, Observed((&self.file).take(self.bytes), on_read));
        if reader.fill_buf()?.starts_with(&GZIP_SIGNATURE) {
            return Ok(Box::new(BufReader::with_capacity(BUFFER_BYTES, MultiGzDecoder::new(reader))));
        }
        Ok(Box::new(reader))
    }
}

/// `path` is a file, a manifest, a directory with either, or `-` for standard input.
pub(super) fn locate(path: &Path) -> io::Result<Located> {
    let alone = |input| Located { inputs: vec![input], has_manifest: false };
    if path == "-" {
        let name = "standard input";
        return Input::store(name.to_owned(), &mut io::stdin()).map(alone).map_err(about(name));
    }
    let find = || if path.is_dir() { find_in(path) } else { Ok(path.to_owned()) };
    let path = &find().map_err(about(path.display()))?;
    if is_manifest(path) {
        return open_listed(path, &read_manifest(path)?);
    }
    let input = Input::open(path).map_err(about(path.display()))?;
    match open_whole(path)? {
        Some(whole) => Ok(whole),
        None => Ok(alone(input)),
    }
}

/// The paths in a directory, in order.
fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(directory)?.map(|entry| Ok(entry?.path()));
    let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
    paths.compact_sort();
    Ok(paths)
}

fn name_of(path: &Path) -> &[u8] {
    let name = path.file_name().unwrap_or_default().as_bytes();
    name.strip_suffix(b".gz").unwrap_or(name)
}

fn is_manifest(path: &Path) -> bool {
    name_of(path).ends_with(b".manifest")
}

/// A server writes a new file under such a name first.
fn is_temporary(path: &Path) -> bool {
    name_of(path).starts_with(b"temp-")
}

/// The part of a name before `.N.base.rdb`, `.N.base.aof` or `.N.incr.aof`.
pub(super) fn multi_part_stem(path: &Path) -> Option<&[u8]> {
    let suffixes = [b".base.rdb", b".base.aof", b".incr.aof"];
    let numbered = suffixes.iter().find_map(|suffix| name_of(path).strip_suffix(*suffix))?;
    Some(&numbered[..numbered.iter().rposition(|byte| *byte == b'.')?])
}

/// What a server with `appendonly yes` would load from its data directory, or else its RDB file.
fn find_in(directory: &Path) -> io::Result<PathBuf> {
    let paths = entries(directory)?;
    let nested: Vec<_> = paths.iter().flat_map(|path| entries(path).unwrap_or_default()).collect();
    for (paths, suffix) in [(&paths, ".manifest"), (&nested, ".manifest"), (&paths, ".aof"), (&paths, ".rdb")]
    {
        let matches = |path: &&PathBuf| name_of(path).ends_with(suffix.as_bytes()) && !is_temporary(path);
        match paths.iter().filter(matches).collect::<Vec<_>>()[..] {
            [] => {}
            [path] => return Ok(path.clone()),
            [first, second, ..] => {
                let (first, second) = (first.display(), second.display());
                return Err(io::Error::other(format!(
                    "it holds both {first} and {second}; name the file to import"
                )));
            }
        }
    }
    Err(io::Error::other("it holds no manifest, append-only file or RDB file"))
}

fn read_manifest(path: &Path) -> io::Result<Manifest> {
    let read = || {
        let mut text = Vec::new();
        Input::open(path)?.reader(drop)?.take(MAX_MANIFEST_BYTES).read_to_end(&mut text)?;
        parse_manifest(&text)
    };
    read().map_err(about(path.display()))
}

fn open_listed(manifest_path: &Path, manifest: &Manifest) -> io::Result<Located> {
    let open = |name: &Vec<u8>| {
        let path = manifest_path.with_file_name(OsStr::from_bytes(name));
        let missing = about(format!("{}, which the manifest lists", path.display()));
        Input::open(&path)
            .or_else(|error| Input::open(&path.with_added_extension("gz")).map_err(|_| missing(error)))
    };
    Ok(Located { inputs: manifest.files.iter().map(open).collect::<io::Result<_>>()?, has_manifest: true })
}

/// If the file is one part of an append-only file whose other parts lie beside it, opens them all.
fn open_whole(path: &Path) -> io::Result<Option<Located>> {
    let (name, stem) = (name_of(path).to_vec(), multi_part_stem(path));
    let siblings = entries(&path.with_file_name(".")).unwrap_or_default();
    let refuse = |reason: String| Err(about(path.display())(io::Error::other(reason)));
    for manifest_path in siblings.iter().filter(|path| is_manifest(path) && !is_temporary(path)) {
        match read_manifest(manifest_path) {
            Ok(manifest) if manifest.files.contains(&name) => {
                note(format!(
                    "{} is one part of an append-only file; importing all that {} lists",
                    path.display(),
                    manifest_path.display()
                ));
                return open_listed(manifest_path, &manifest).map(Some);
            }
            Ok(manifest) if manifest.history.contains(&name) => {
                return refuse(format!("a rewrite has replaced it; import {}", manifest_path.display()));
            }
            Err(error) if stem.is_some() => return Err(error),
            _ => {}
        }
    }
    match siblings
        .iter()
        .find(|other| stem.is_some() && multi_part_stem(other) == stem && name_of(other) != name)
    {
        Some(other) => refuse(format!(
            "it is one part of an append-only file, as is {}, but no manifest lists it; restore the manifest, or copy the file \
             to another directory to import it alone",
            other.display()
        )),
        None => Ok(None),
    }
}
