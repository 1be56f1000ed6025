//! Redis's files: RDB files, append-only files and dumps of functions. The public items are shared with `keypact import`.

pub mod aof;
pub(crate) mod file;
mod functions;

pub use self::functions::{dump_libraries, read_libraries};
pub use crate::values::rdb::{
    Detail, Listpack, MAX_PAYLOAD_BYTES, crc64_update, decode, decompress_lzf, tag,
};
