//! The payload of `FUNCTION DUMP` and `FUNCTION RESTORE`: the source of each library, a version and a checksum.

use keypact_resp::ErrorReply;

use crate::script::parse_library;
use crate::values::rdb::codec::put_string;
use crate::values::rdb::decode::{FUNCTION, Input, Rules};
use crate::values::rdb::restore::ORIGINAL_MAX_BYTES;
use crate::values::rdb::{VERSION, seal, unseal};

/// The payload for these sources, which Redis 7.0 and all later servers restore.
pub fn dump_libraries<'a>(sources: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    for source in sources {
        out.push(FUNCTION);
        put_string(&mut out, source);
    }
    seal(out, VERSION)
}

/// The sources in a payload. The errors are Redis's.
pub fn read_libraries(payload: &[u8]) -> Result<Vec<Vec<u8>>, ErrorReply> {
    let (mut body, _) =
        unseal(payload).ok_or(ErrorReply::err("DUMP payload version or checksum are wrong"))?;
    let rules =
        Rules { max_decompressed_bytes: ORIGINAL_MAX_BYTES as u64, has_checksum: false, ..Rules::IMPORT };
    let (mut input, mut sources) = (Input::new(&mut body, rules), Vec::new());
    // Reading a byte fails only at the end.
    while let Ok(tag) = input.byte() {
        if tag != FUNCTION {
            return Err(ErrorReply::err("given type is not a function"));
        }
        let source = input.name().map_err(|_| ErrorReply::err("Failed loading library payload"))?;
        parse_library(&source)?;
        sources.push(source);
    }
    Ok(sources)
}
