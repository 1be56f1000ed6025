//! Reads the periodic copies of a full backup's keyspaces without a feed. `follow/copies.rs` takes them.
//!
//! Each is stored like a backup, in the subdirectory `copies` of its full backup, and holds the keys and tokens of all those keyspaces.

use bytes::Bytes;
use keypact_backup::internal::{Keys, Series};
use keypact_backup::{Error, Keyspace, Reader};
use keypact_node::backup::FORMAT;

/// The follower deletes a small copy soon, perhaps during a restore. One up to this size is therefore read only once.
const KEPT_BYTES_MAX: u64 = 256 << 20;

/// Differs from that of a backup, so that no copy is restored as if it held the whole cluster.
pub fn format() -> String {
    format!("{FORMAT}-without-feeds")
}

/// A copy whose files are intact.
pub struct PeriodicCopy {
    backup: Reader,
    kept: Option<Vec<Bytes>>,
    /// It has no later write, except that the last copy before a stop may have those made while it began.
    pub time_ms: u64,
}

impl PeriodicCopy {
    /// The newest intact copy up to the moment, and a warning for each damaged one that is newer. Without `keys`, only checksums count.
    pub fn choose(
        full: &Reader,
        at_ms: Option<u64>,
        keys: Option<&Keys>,
    ) -> Result<(Option<PeriodicCopy>, Vec<String>), Error> {
        let mut warnings = Vec::new();
        let Some(series) = Series::copies_of(full)? else { return Ok((None, warnings)) };
        for number in series.numbers()?.into_iter().rev() {
            match PeriodicCopy::open(&series, number, at_ms, keys) {
                Ok(None) => {}
                Ok(copy) => return Ok((copy, warnings)),
                Err(error @ (Error::Damaged { .. } | Error::Location(_))) => warnings.push(error.to_string()),
                Err(error) => return Err(error),
            }
        }
        Ok((None, warnings))
    }

    /// `None` if it is unfinished, or later than the moment.
    fn open(
        series: &Series,
        number: u64,
        at_ms: Option<u64>,
        keys: Option<&Keys>,
    ) -> Result<Option<PeriodicCopy>, Error> {
        let Some(mut backup) = series.open(number)? else { return Ok(None) };
        let manifest = backup.manifest();
        let (time_ms, is_small) = (
            manifest.feed().map_or(manifest.created_ms, |feed| feed.time_ms),
            manifest.bytes <= KEPT_BYTES_MAX,
        );
        if at_ms.is_some_and(|at_ms| at_ms < time_ms) {
            return Ok(None);
        }
        if manifest.format != format() {
            return Err(Error::Location(format!(
                "{} has a format that this release does not know",
                backup.name()
            )));
        }
        keys.map(|keys| backup.unlock(keys)).transpose()?;
        let kept = match keys {
            Some(_) if is_small => Some(backup.files().collect::<Result<_, _>>()?),
            Some(_) => backup.files().try_for_each(|file| file.map(drop)).map(|()| None)?,
            None => backup.stored_files().try_for_each(|file| file.map(drop)).map(|()| None)?,
        };
        Ok(Some(PeriodicCopy { backup, kept, time_ms }))
    }

    /// All keyspaces of the cluster at its time.
    pub fn keyspaces(&self) -> &[Keyspace] {
        &self.backup.manifest().keyspaces
    }

    pub fn files(&self) -> Box<dyn Iterator<Item = Result<Bytes, Error>> + '_> {
        match &self.kept {
            Some(files) => Box::new(files.iter().cloned().map(Ok)),
            None => Box::new(self.backup.files()),
        }
    }
}
