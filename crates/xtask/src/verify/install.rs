//! Installation from Git, from packaged crates, and from the packages of `cargo xtask dist`.

use std::path::PathBuf;

use super::Context;
use super::sources::Inputs;
use super::unit::Unit;
use crate::dist;
use crate::process::{Failure, Task, read_file, write_file};
use crate::repository::Build;

/// Packages every crate, installs the binary in every way, and starts it outside the checkout.
pub(super) fn units(_: &Context) -> Result<Vec<Unit>, Failure> {
    Ok(vec![
        Unit::new("install/package", package),
        Unit::new("install/serve", serve),
        Unit::new("install/training", |context| train(context).map(|()| "trained".to_owned())),
        Unit::new("install/dist", distribute),
        Unit::new("install/speed", compare_speed),
    ])
}

fn package(context: &Context) -> Result<String, Failure> {
    let names = context.repository.published().flat_map(|package| ["-p", &package.name]);
    Task::cargo(context.repository, ["package", "--quiet", "--no-verify", "--allow-dirty"])
        .arguments(names)
        .run()?;
    Ok("packaged".to_owned())
}

fn serve(context: &Context) -> Result<String, Failure> {
    package(context)?;
    let pytest = context.python()?.tool(context.repository, "pytest");
    pytest.argument("tests/install").variable("KEYPACT_TARGET_DIR", &context.repository.target).run()?;
    Ok("installed and started".to_owned())
}

/// Makes the profile for the packages' binary, unless it was made from these sources. Together, both builds would overrun a part.
fn train(context: &Context) -> Result<(), Failure> {
    let stamp_path = dist::pgo::directory(context.repository).join("sources");
    let stamp = context.sources.fingerprint(Inputs::Server).to_string();
    if !read_file(&stamp_path).is_ok_and(|written| written == stamp) {
        dist::pgo::train(context.repository)?;
        write_file(&stamp_path, &stamp)?;
    }
    Ok(())
}

/// The packages' binary. A new training deletes it, so one that exists is from these sources.
fn optimized_binary(context: &Context) -> Result<PathBuf, Failure> {
    train(context)?;
    let binary = dist::pgo::binary(context.repository);
    if binary.exists() { Ok(binary) } else { dist::pgo::optimize(context.repository) }
}

/// Fails with the names of the workloads on which the packages' binary is slower than that of `cargo install`.
fn compare_speed(context: &Context) -> Result<String, Failure> {
    let packaged = optimized_binary(context)?;
    let plain = context.repository.keypact(Build::Server)?;
    let comparison = Task::new(context.repository, "python3").argument("benches/builds.py");
    comparison.arguments([packaged, plain]).run()?;
    Ok("slower on no workload".to_owned())
}

/// Builds the packages of a release. The step `e2e` runs the same tests on packages of its own binary.
fn distribute(context: &Context) -> Result<String, Failure> {
    let pytest = context.python()?.tool(context.repository, "pytest");
    let binary = optimized_binary(context)?;
    let packages = dist::build(context.repository, &dist::Options::for_binary(binary.clone()))?;
    pytest
        .arguments(["tests/e2e/test_packages.py", "-m", "long"])
        .variable("KEYPACT_PACKAGES", packages)
        .variable("KEYPACT_BIN", binary)
        .variable("KEYPACT_XTASK", context.repository.xtask())
        .run()?;
    Ok("built and installed".to_owned())
}
