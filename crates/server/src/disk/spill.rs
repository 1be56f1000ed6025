//! Gives the node its spill files. Workers read and write them, and a thread of their own deletes them.

use std::io::ErrorKind;
use std::sync::OnceLock;
use std::sync::mpsc::{Sender, channel};

use keypact_data::internal::spill::{FoundFiles, SpillArea, SpillDisk};
use keypact_node::NodeOptions;
use keypact_storage::{FileDisk, SpillFiles, StorageError};

use crate::platform::random;

/// Tests set it to a number of bytes, which replaces the memory for the values of disk keyspaces. Values of any size are then spilled.
const RESIDENT_BYTES: &str = "KEYPACT_RESIDENT_VALUE_BYTES";

#[derive(Debug)]
struct Files {
    files: SpillFiles<FileDisk>,
    removals: OnceLock<Sender<u32>>,
}

/// Deletes the temporary files of earlier runs, and returns the others.
pub(super) fn configure(options: &mut NodeOptions, disk: &FileDisk) -> Result<FoundFiles, StorageError> {
    let (files, kept) = SpillFiles::open(disk.without_lock()?, random::number())?;
    let files = Files { files, removals: OnceLock::new() };
    options.resident_value_bytes = std::env::var(RESIDENT_BYTES).ok().and_then(|text| text.parse().ok());
    options.resident_buffer_bytes = options.resident_value_bytes;
    let area = SpillArea::new(Box::new(files), options.resident_value_bytes.is_some());
    Ok(options.spill_area.insert(area).begin_start(kept, random::number() as u32))
}

fn remove(files: &SpillFiles<FileDisk>, file: u32) {
    if let Some(error) = files.remove(file).err().filter(|error| error.kind() != ErrorKind::NotFound) {
        tracing::warn!(file, %error, "cannot delete a spill file; the next start deletes it");
    }
}

impl SpillDisk for Files {
    fn write(&self, file: u32, offset: u64, bytes: &[u8]) -> Result<(), String> {
        self.files.write(file, offset, bytes).map_err(|error| error.to_string())
    }

    fn read(&self, file: u32, offset: u64, into: &mut [u8]) -> Result<(), String> {
        self.files.read(file, offset, into).map_err(|error| error.to_string())
    }

    fn sync(&self, file: u32, length: u64) -> Result<u64, String> {
        self.files.sync(file, length).map_err(|error| error.to_string())
    }

    fn keep(&self, files: &[u32]) -> Result<(), String> {
        self.files.keep(files).map_err(|error| error.to_string())
    }

    fn is_shorter(&self, file: u32, length: u64) -> bool {
        self.files.is_shorter(file, length)
    }

    fn remove(&self, file: u32) {
        let removals = self.removals.get_or_init(|| {
            let ((sender, queue), files) = (channel(), self.files.clone());
            // Without the thread, every send fails.
            let _ = std::thread::Builder::new()
                .name("spill".to_owned())
                .spawn(move || queue.iter().for_each(|file| remove(&files, file)));
            sender
        });
        if removals.send(file).is_err() {
            remove(&self.files, file);
        }
    }
}
