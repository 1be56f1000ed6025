//! Any bytes as an RDB file. The result must not depend on how the bytes arrive.

#![no_main]

use std::io::{self, BufRead, BufReader};

use keypact_data::rdb::decode::{Detail, File, Part, Record};

/// The number of parts, and the file's length.
fn read(source: &mut dyn BufRead) -> io::Result<(usize, u64)> {
    let (mut file, mut parts) = (File::open(source)?, 0);
    loop {
        match file.record()? {
            Record::End { .. } => return Ok((parts, file.offset())),
            Record::Key(key) => file.value(&key, &mut |part| {
                parts += match part {
                    Part::Entry { fields, .. } => fields.count(),
                    Part::StreamState(state) => state.payload_without_entries(Detail::All, 0, 0).len(),
                    _ => 1,
                };
                Ok(())
            })?,
            Record::Library(_) | Record::ModuleData(_) => parts += 1,
        }
    }
}

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let mut rest = bytes;
    let whole = read(&mut rest).map_err(|error| error.to_string());
    if let Ok((_, length)) = whole {
        assert_eq!(length as usize + rest.len(), bytes.len());
    }
    assert_eq!(read(&mut BufReader::with_capacity(7, bytes)).map_err(|error| error.to_string()), whole);
});
