//! Installation from Git and from packaged crates.

use super::Context;
use crate::e2e;
use crate::process::{Failure, Task};

/// Packages every crate. A long run also installs the binary both ways and starts it outside the checkout.
pub(super) fn check(context: &Context) -> Result<String, Failure> {
    let repository = context.repository;
    Task::cargo(repository, ["package", "--quiet", "--workspace", "--no-verify", "--allow-dirty"]).run()?;
    if !context.long {
        return Ok("packaged; --long also installs".to_owned());
    }
    e2e::tool(repository, "pytest")?
        .argument("tests/install")
        .variable("KEYPACT_TARGET_DIR", &repository.target)
        .run()?;
    Ok("packaged, installed and started".to_owned())
}
