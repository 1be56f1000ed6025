//! Installation from Git and from packaged crates.

use super::Context;
use super::unit::Unit;
use crate::process::{Failure, Task};

/// Packages every crate. A long run also installs the binary both ways and starts it outside the checkout.
pub(super) fn units(_: &Context) -> Result<Vec<Unit>, Failure> {
    Ok(vec![Unit::new("install/package", package), Unit::new("install/serve", serve).long_only_if(true)])
}

fn package(context: &Context) -> Result<String, Failure> {
    let arguments = ["package", "--quiet", "--workspace", "--no-verify", "--allow-dirty"];
    Task::cargo(context.repository, arguments).run()?;
    Ok("packaged".to_owned())
}

fn serve(context: &Context) -> Result<String, Failure> {
    package(context)?;
    let pytest = context.python()?.tool(context.repository, "pytest");
    pytest.argument("tests/install").variable("KEYPACT_TARGET_DIR", &context.repository.target).run()?;
    Ok("installed and started".to_owned())
}
