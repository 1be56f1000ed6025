//! Frees the blocks of removed files at a limited rate.
//!
//! Closing a removed file frees all its blocks at once. A file system that is mounted with `discard` then blocks the
//! log's syncs for as long as the device takes to trim them. So a thread truncates the file in steps first. The file
//! has no name by then, and the kernel frees the rest however the process ends.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::sync::LazyLock;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

/// Smaller files are freed at once.
const MIN_FILE_BYTES: u64 = 16 << 20;
/// A step frees this much, or this fraction of the backlog if that is more.
const STEP_BYTES: u64 = 4 << 20;
const BACKLOG_DIVISOR: u64 = 1_024;
/// The pause after a step is this multiple of its duration, within the two bounds.
const PAUSE_FACTOR: u32 = 3;
const MIN_PAUSE: Duration = Duration::from_millis(4);
const MAX_PAUSE: Duration = Duration::from_millis(50);
/// The most files that the thread holds, and the most that wait for it. Further ones are freed at once.
const MAX_FILES: usize = 16;

/// A file and its length.
type Removed = (File, u64);

static QUEUE: LazyLock<SyncSender<Removed>> = LazyLock::new(|| {
    let (sender, receiver) = sync_channel(MAX_FILES);
    // Without the thread, every send fails.
    let _ = std::thread::Builder::new().name("deletion".to_owned()).spawn(move || run(&receiver));
    sender
});

/// Takes over a file that is about to be closed, if it is large and has no hard link left.
pub(crate) fn free_gradually(file: &File) {
    if let Ok(metadata) = file.metadata()
        && metadata.nlink() == 0
        && metadata.len() >= MIN_FILE_BYTES
        && let Ok(file) = file.try_clone()
    {
        // On failure, closing the file frees it.
        let _ = QUEUE.try_send((file, metadata.len()));
    }
}

fn run(queue: &Receiver<Removed>) {
    while let Ok(first) = queue.recv() {
        let mut files = vec![first];
        while !files.is_empty() {
            files.extend(queue.try_iter().take(MAX_FILES - files.len()));
            let began = Instant::now();
            truncate_oldest(&mut files);
            std::thread::sleep((began.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE));
        }
    }
}

fn truncate_oldest(files: &mut Vec<Removed>) {
    let backlog: u64 = files.iter().map(|(_, len)| len).sum();
    let (file, len) = &mut files[0];
    *len = len.saturating_sub(STEP_BYTES.max(backlog / BACKLOG_DIVISOR));
    if file.set_len(*len).is_err() || *len == 0 {
        files.remove(0);
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{Disk, File as _, FileDisk};

    #[test]
    fn only_a_retired_and_closed_file_without_links_is_truncated() {
        let path = std::env::temp_dir().join(format!("keypact-deletion-{}", std::process::id()));
        let disk = FileDisk::open(&path).unwrap();
        let names = ["linked", "open", "unretired", "freed"];
        let files = names.map(|name| disk.create(name).unwrap());
        files.iter().for_each(|file| file.write_at(MIN_FILE_BYTES - 1, b"x").unwrap());
        let observers = names.map(|name| disk.open(name).unwrap());
        fs::hard_link(path.join("linked"), path.join("link")).unwrap();
        names.iter().for_each(|name| disk.remove(name).unwrap());

        let [linked, open, unretired, freed] = files;
        [&linked, &open, &freed].iter().for_each(|file| file.retire());
        // Files are freed in order, so the others would be empty before the last one.
        drop([linked, unretired, freed]);
        let deadline = Instant::now() + Duration::from_secs(60);
        while observers[3].len().unwrap() > 0 {
            assert!(Instant::now() < deadline, "the file is not freed");
            std::thread::sleep(MIN_PAUSE);
        }
        assert!(observers[..3].iter().all(|file| file.len().unwrap() == MIN_FILE_BYTES));
        fs::remove_dir_all(path).unwrap();
    }
}
