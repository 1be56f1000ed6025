//! The spill area, its cache, and the blocks and spools in it. They hold bytes of any kind, and the host provides the files.

pub(crate) mod area;
pub(crate) mod blocks;
pub(crate) mod cache;
pub(crate) mod damage;
pub(crate) mod file;
pub(crate) mod linked;
pub(crate) mod lock;
mod spool;

pub use self::area::{SpillArea, SpillCounts, SpillDisk};
pub use self::blocks::{Block, BlockStream, BlockUse, PinnedBlock};
pub(crate) use self::file::ReadFailed;
pub use self::linked::{FoundFiles, LinkedFiles, NamedFiles};
pub use self::spool::Spool;
