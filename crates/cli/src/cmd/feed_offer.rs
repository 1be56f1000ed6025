//! The flags of the commands that follow change feeds.

use std::time::Duration;

use keypact_migrate::feeds::{DEFAULT_SIZE, FeedOffer};

use crate::input::{duration, size};

const MIN_SIZE_BYTES: u64 = 4 << 10;

// The flags of a command that has `--follow`.
#[derive(clap::Args, Clone)]
pub(super) struct FeedFlags {
    /// With --follow, turn on missing feeds without asking; each partition keeps SIZE of changes [default: 64mb]
    #[arg(long, value_name = "SIZE", requires = "follow", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = DEFAULT_SIZE, value_parser = size)]
    enable_feed: Option<String>,
    /// With --follow, copy the keyspaces without a feed this often, but at most a tenth of the time; 0 for only the start and the end
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration::parse, requires = "follow")]
    copy_every: Duration,
}

fn size(text: &str) -> Result<String, String> {
    let bytes = Some(size::parse(text)?).filter(|bytes| *bytes >= MIN_SIZE_BYTES);
    bytes.map(size::for_node).ok_or_else(|| "expected a size of at least 4kb, such as 64mb".into())
}

impl FeedFlags {
    pub(super) fn offer(&self) -> FeedOffer {
        FeedOffer { size: self.enable_feed.clone(), copy_every: self.copy_every }
    }
}
