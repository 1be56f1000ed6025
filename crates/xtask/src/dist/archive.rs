//! The archive for any Linux: one directory, laid out like `/usr/local`.

use super::prefix::Prefix;
use super::{Job, VERSION};
use crate::process::Failure;

/// Writes the archive and returns its name.
pub(super) fn build(job: &Job) -> Result<String, Failure> {
    let base = format!("keypact-{VERSION}-{}-linux", job.platform.architecture.linux);
    let tree = job.tree("archive")?;
    Prefix { path: "/usr/local", zsh_functions: "share/zsh/site-functions" }.fill(job, &tree, &base)?;
    let archive = job.path(&format!("{base}.tar"));
    job.tar(&tree, &archive, 0).arguments(["--create", &base]).run()?;
    job.gzip(&[archive])?;
    Ok(format!("{base}.tar.gz"))
}
