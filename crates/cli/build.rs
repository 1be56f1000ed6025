//! Sets `cfg(unoptimized)`, because the compiler has no condition for the level of optimization.

use std::env;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(unoptimized)");
    // A profile that derives from `release` may leave this crate unoptimized, and still optimize the server.
    let is_dev_profile = env::var("PROFILE").is_ok_and(|profile| profile == "debug");
    if is_dev_profile && env::var("OPT_LEVEL").is_ok_and(|level| level == "0") {
        println!("cargo::rustc-cfg=unoptimized");
    }
}
